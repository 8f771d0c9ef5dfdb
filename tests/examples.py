"""How many seeds and examples tests try."""

import os
from collections.abc import Iterable

import pytest
from hypothesis import settings

# The number set by `make soak SEEDS=…`; otherwise 0.
EXPLORED = int(os.environ.get("FLOTA_SEEDS", "0"))


def fewer() -> settings:
    """Hypothesis settings for tests with expensive examples, such as whole files."""
    return settings(max_examples=EXPLORED or 40)


def slow(values: Iterable[object]) -> list[object]:
    """Mark values of a parameter as cases that `make test` and `make check` leave out."""
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


def soak(values: Iterable[object]) -> list[object]:
    """Mark values of a parameter as extra seeds or repetitions, which only `make soak` runs."""
    return [pytest.param(value, marks=pytest.mark.soak) for value in values]
