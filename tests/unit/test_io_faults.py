"""Each operation ends with an exact result, or with an error and the earlier state intact, whichever call fails."""

import pytest

from tests.unit.io_faults import imports, others, volumes
from tests.unit.io_faults.disk import Fault, sweep
from tests.unit.worker.images.conftest import without_docker_hub
from tests.unit.worker.volumes.conftest import replay_in_process

__all__ = ["replay_in_process", "without_docker_hub"]

pytestmark = [pytest.mark.slow, pytest.mark.needs("root"), pytest.mark.usefixtures("replay_in_process")]

OPERATIONS = [
    volumes.sync_cycle,
    volumes.last_sync,
    volumes.promotion,
    volumes.move,
    volumes.backup,
    volumes.restore,
    volumes.filling,
    imports.repeated_import,
    others.cp_from_container,
    others.cp_to_container,
    others.layer,
    others.raft,
    others.swarm_backup,
    others.task_journal,
]
NEVER_SYNCED = (volumes.filling, others.cp_from_container, others.cp_to_container)


@pytest.mark.parametrize("fault", Fault, ids=lambda fault: fault.name)
@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.__name__)
async def test_a_failed_call_yields_no_wrong_data(operation, fault, tmp_path):
    runs = await sweep(operation, tmp_path, fault)
    print(f"\nruns: {operation.__name__} {fault.name} {runs}")
    assert bool(runs) != (fault is Fault.FAILED_SYNC and operation in NEVER_SYNCED)
