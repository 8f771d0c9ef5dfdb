"""Seeded: updates, drains and nodes that come, in any order, on a cluster without faults.

At every step a service has as many running slots as its configuration promises: all of them when it starts first, all
but `parallelism` when it stops first; and never more wanted tasks than slots, but for those that take over.
"""

import pytest

from tests.simulation.orchestration.budget import drains_and_updates
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run

SEEDS = seeds(8)


@pytest.mark.parametrize("seed", SEEDS)
def test_what_the_configuration_promises_runs_at_every_step(seed: int) -> None:
    run(drains_and_updates(seed))
