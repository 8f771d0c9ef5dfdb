"""A service with a mode from a newer release is left unchanged and shown as unknown."""

from random import Random

import pytest

from flota.client.text.summaries import mode_words
from flota.manager.operations.rules import check_service
from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.service_decision import decide
from flota.manager.store import LocalProposer, Store, Transaction
from flota.rpc.errors import Unsupported
from flota.specs.defaults import with_defaults
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState

RUNNING = TaskState.TASK_STATE_RUNNING


async def test_a_service_with_an_unknown_mode_keeps_its_tasks_and_rejects_spec_changes() -> None:
    service = Service(id="s")
    service.spec.annotations.name = "web"
    service.spec.task.container.image = "busybox"
    # An unknown field (number 2000, two bytes long) represents a mode from a future release.
    service.spec.MergeFromString(bytes([0x82, 0x7D, 2, 8, 5]))

    def fill(tx: Transaction) -> None:
        tx.create(service)
        for slot in range(1, 6):
            task = Task(id=f"t{slot}", service_id="s", slot=slot, node_id="n", desired_state=RUNNING)
            task.status.state = RUNNING
            tx.create(task)

    store = Store()
    LocalProposer(store)
    await store.update(fill)
    assert decide("s", World(store, 1000.0, Random(1))).groups == []
    assert mode_words(service) == "unknown"
    assert with_defaults(service.spec).WhichOneof("mode") is None
    with pytest.raises(Unsupported, match="web has a mode that this manager's release does not know"):
        check_service(service.spec)
