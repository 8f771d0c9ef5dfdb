"""Everything at once, seeded: nodes die, drain, come back and lose labels, tasks refuse and crash, leaders change,
users create, scale, update, roll back and remove. The rules of `world.check` hold after every transaction, and when
the faults stop, every service converges.

`make soak SEEDS=2000` runs more seeds (seeds.py).
"""

import pytest

from tests.simulation.orchestration.chaos import ALWAYS, storm
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(ALWAYS))
def test_invariants_hold_under_random_faults_and_services_converge_afterwards(seed: int) -> None:
    run(storm(seed))
