"""Random temporary node faults during updates, rollbacks, drains, jobs and rebalancing.

The faults are partitions (including one-way), stalls, restarts, slow starts, flapping links, quorum loss and failovers.
The guarantees in promises.py must hold throughout. Afterwards every slot must have one program, which gets traffic.

`make soak SEEDS=2000` runs more seeds (seeds.py).
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.orchestration.seeds import seeds
from tests.simulation.orchestration.storms import random_faults
from tests.simulation.virtual_time import run

ALWAYS = 4


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(ALWAYS))
def test_guarantees_hold_under_random_node_faults_and_the_swarm_recovers(seed: int) -> None:
    run(random_faults(seed))


_REPLAY = """
from tests.simulation.orchestration.storms import random_faults
from tests.simulation.virtual_time import run
world = run(random_faults(22))
for one in world.promises.programs:
    print("ran", one.task.id, one.machine.id, one.started, one.ended)
for one in world.store.tasks:
    print("ran", one.id, one.meta.version.index, one.status.timestamp.ToNanoseconds())
"""


@pytest.mark.slow
def test_a_seed_gives_the_same_storm_in_every_process() -> None:
    def replay(hash_seed: str) -> list[str]:
        environment, root = os.environ | {"PYTHONHASHSEED": hash_seed}, Path(__file__).parents[3]
        printed = subprocess.check_output([sys.executable, "-c", _REPLAY], env=environment, cwd=root, text=True)
        return [line for line in printed.splitlines() if line.startswith("ran ")]

    assert replay("1") == replay("2") != []
