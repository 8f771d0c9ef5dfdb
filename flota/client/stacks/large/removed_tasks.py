"""Waits until the tasks of removed services are gone."""

from flota.client.watch import Selector, View, watch_until
from flota.specs.task_states import is_terminal
from flota.v1.types_pb2 import NodeState
lazy from flota.client.session import Session
lazy from flota.v1.objects_pb2 import Task


async def wait_until_gone(session: Session, service_ids: list[str], stopped_is_enough: bool) -> None:
    """Wait until all tasks of these services are removed, or with `stopped_is_enough` at least stopped.

    Tasks on nodes that are down are ignored, because those nodes may never return.
    """
    is_down: dict[str, bool] = {}

    def counts(task: Task) -> bool:
        return not (stopped_is_enough and is_terminal(task)) and not is_down.get(task.node_id)

    def are_gone(view: View) -> bool:
        for node in (change.object.node for change in view.changes if change.object.HasField("node")):
            is_down[node.id] = node.id not in view.nodes or node.status.state == NodeState.NODE_STATE_DOWN
        return not any(map(counts, view.tasks.values()))

    await watch_until(session, [Selector(kind="task", service_ids=service_ids), Selector(kind="node")], are_gone)
