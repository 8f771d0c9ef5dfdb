"""The facts in a task's status."""

from flota.manager.control.tasks import shown_with_node
from flota.manager.orchestrator.moves.enforcer import _evict
from flota.manager.recovery.interrupted_runs import _end_task
from flota.manager.store import LocalProposer, Store
from flota.specs.messages import status_phrases as phrases
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import TaskStatus
from tests.simulation.virtual_time import run


def test_only_the_codes_say_what_has_caused_an_error():
    error, causes = "task: non-zero exit (1)", [TaskStatus.CAUSE_LEASE_EXPIRED]
    assert phrases.causes_of(TaskStatus(error=error, causes=causes)) == causes
    assert not phrases.causes_of(TaskStatus(error=error))


def test_a_wait_for_the_move_of_a_volume_is_recognized():
    assert phrases.awaits_volume_move(TaskStatus(error="garbled", causes=[TaskStatus.CAUSE_VOLUME_MOVES]))
    assert not phrases.awaits_volume_move(TaskStatus(error="no suitable node (insufficient resources on 2 nodes)"))


def test_a_manager_that_replaces_or_clears_an_error_leaves_no_cause():
    status = TaskStatus(state="TASK_STATE_RUNNING", error="any text", causes=[TaskStatus.CAUSE_OOM_AT_LIMIT])
    task, store = Task(id="t", service_id="s", node_id="n", slot=1, status=status), Store()
    task.desired_state = status.state
    LocalProposer(store)
    node = Node(id="n", status={"state": "NODE_STATE_DISCONNECTED", "back_by": {}})
    run(store.update(lambda tx: (tx.create(node), tx.create(Service(id="s")))))
    shown, [evicted] = shown_with_node(task, store), _evict(None, task, "evicted", 0)[0].update
    _end_task(task, 0)
    status.error = ""
    for changed in (shown.status, evicted.status, task.status, status):
        assert not phrases.causes_of(changed)
