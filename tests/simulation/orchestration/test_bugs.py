"""Verifies that the simulation's invariants detect every seeded bug."""

from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from tests.simulation.orchestration.budget import drains_and_updates
from tests.simulation.orchestration.bugs import BUDGETS, NODE_FAULT_BUGS, STORMS
from tests.simulation.orchestration.chaos import ALWAYS, storm
from tests.simulation.orchestration.storms import random_faults
from tests.simulation.virtual_time import run

_MAX_SEEDS = 60
# The first seed to try for each bug, to keep the search short.
FIRST = {
    "ForgetsReservedCpu": 3,
    "ForgetsGenericResources": 7,
    "ForgetsConstraints": 4,
    "NeverEvicts": 59,
    "MovesAllAtOnce": 10,
    "ForgetsWhatConsensusRefused": 15,
    "AnUpdateForgetsTheOneBefore": 11,
}


def first_seed_that_fails(world: Callable[[int], Coroutine[Any, Any, None]], seeds: range) -> int | None:
    for seed in seeds:
        try:
            run(world(seed))
        except (AssertionError, ExceptionGroup):
            return seed
    return None


@pytest.mark.slow
@pytest.mark.parametrize("bug", STORMS)
def test_the_chaos_scenario_detects_the_seeded_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for where, name, other in STORMS[bug]():
        monkeypatch.setattr(where, name, other)
    first = FIRST.get(bug, 0)
    assert first_seed_that_fails(storm, range(first, first + _MAX_SEEDS)) is not None, f"no seed showed {bug}"


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUDGETS)
def test_the_disruption_budget_check_detects_the_seeded_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for where, name, other in BUDGETS[bug]():
        monkeypatch.setattr(where, name, other)
    first = FIRST.get(bug, 0)
    assert first_seed_that_fails(drains_and_updates, range(first, first + _MAX_SEEDS)) is not None, (
        f"no seed showed {bug}"
    )


@pytest.mark.slow
@pytest.mark.parametrize("bug", NODE_FAULT_BUGS)
def test_the_partition_scenario_detects_the_seeded_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for where, name, other in NODE_FAULT_BUGS[bug]():
        monkeypatch.setattr(where, name, other)
    assert first_seed_that_fails(random_faults, range(ALWAYS)) is not None, f"no seed showed {bug}"
