"""Chooses the seeds for the randomized simulations in this folder."""

import os

import pytest
from _pytest.mark import ParameterSet

# Each simulation takes seconds, so run only a tenth of the requested seeds.
EXPLORED = int(os.environ.get("FLOTA_SEEDS", "0")) // 10


def seeds(always: int) -> list[int | ParameterSet]:
    """Return the seeds to test.

    The first `always` run in `make test`, and the rest up to N/10 in `make soak SEEDS=N`.
    """
    return [*range(always), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(always, EXPLORED))]
