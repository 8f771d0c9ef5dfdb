"""A simulated day of automation and rollbacks upholds three invariants, and each invariant detects its seeded bug."""

import pytest

from flota.manager.controllers.stacks import admission
from flota.manager.operations.services import services, sleep
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.releases import unattended
from tests.simulation.releases.shop import Violation
from tests.simulation.virtual_time import run

pytestmark = pytest.mark.slow

# Each bug's patch, the invariant that detects it, and the first seed to try.
BUGS = {
    "forgets rollbacks": (
        (services, "record_rollback", lambda changed, stored: None),
        unattended.NO_REJECTED_DIGEST,
        1,
    ),
    "every commit is whole": ((admission, "left_by_commit", lambda *_, **__: []), unattended.DIFFERENCE_IS_SHOWN, 8),
    "sleeps in a pause": ((sleep, "is_paused", lambda service: False), unattended.WAKES_AS_IT_SLEPT, 0),
}


@pytest.mark.parametrize("seed", seeds(4))
def test_a_day_keeps_the_invariants(seed):
    run(unattended.unattended_day(seed))


def violated(seed):
    """The name of the first invariant that does not hold; empty if all do."""
    name = ""
    try:
        run(unattended.unattended_day(seed))
    except* Violation as group:
        name = str(group.exceptions[0]).partition(":")[0]
    return name


@pytest.mark.parametrize("bug", BUGS)
def test_an_invariant_finds_the_bug(bug, monkeypatch):
    patch, invariant, first = BUGS[bug]
    monkeypatch.setattr(*patch)
    assert any(violated(seed) == invariant for seed in range(first, first + 30))
