"""Orphaning the tasks of down and removed nodes."""

from flota.manager.orchestrator.supervision.lost_nodes.orphans import ORPHAN_AFTER, orphaned
from flota.v1.types_pb2 import NodeState, TaskState
from tests.unit.manager.orchestrator.tables import FAILED, RUNNING, Tables

ASSIGNED, PENDING = TaskState.TASK_STATE_ASSIGNED, TaskState.TASK_STATE_PENDING


def given_up(tables: Tables, node: str) -> set[str]:
    changed = [task for group in orphaned(node, tables, tables.now) for task in group.update]
    assert all(task.status.state == TaskState.TASK_STATE_ORPHANED for task in changed)
    return {task.id for task in changed}


def test_tasks_are_orphaned_after_a_day_on_a_down_node_and_at_once_on_a_removed_one() -> None:
    tables = Tables()
    tables.now = 10 * ORPHAN_AFTER
    tables.service(replicas=4)
    for name, away in (("away", ORPHAN_AFTER - 1), ("lost", ORPHAN_AFTER), ("here", None), ("gone", None)):
        if name != "gone":
            node = tables.node(name, NodeState.NODE_STATE_DOWN if away else NodeState.NODE_STATE_READY)
            node.status.since.FromSeconds(int(tables.now - (away or 5 * ORPHAN_AFTER)))
        for state in (PENDING, ASSIGNED, RUNNING, FAILED):
            tables.task(1, state, node=name, id=f"{name}-{state}")
    assert given_up(tables, "away") == given_up(tables, "here") == set()
    for name in ("lost", "gone"):
        assert given_up(tables, name) == {f"{name}-{ASSIGNED}", f"{name}-{RUNNING}"}
