"""A simulated week of deploys upholds the five release invariants, and each invariant detects its seeded bug."""

import pytest

from tests.simulation.orchestration.seeds import seeds
from tests.simulation.releases.bugs import BUGS
from tests.simulation.releases.shop import Violation
from tests.simulation.releases.week import week
from tests.simulation.virtual_time import run


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
def test_a_week_keeps_the_invariants(seed):
    run(week(seed))


def violated(seed):
    """The name of the first invariant that does not hold; empty if all do."""
    name = ""
    try:
        run(week(seed))
    except* Violation as group:
        name = str(group.exceptions[0]).partition(":")[0]
    return name


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_an_invariant_finds_the_bug(bug, monkeypatch):
    replacements, invariant, first = BUGS[bug]
    for where, name, other in replacements():
        monkeypatch.setattr(where, name, other)
    assert any(violated(seed) == invariant for seed in range(first, first + 30))
