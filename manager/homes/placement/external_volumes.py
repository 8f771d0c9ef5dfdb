"""Placement rules for the sole writer of a volume with driver options. Such a volume has no home node. Pure.

See docs/reference/volumes.md.
"""

from collections.abc import Iterator

from flota.manager.eligibility.demand import Binding
from flota.manager.reports.availability import is_given_up
from flota.manager.store import ReadTables
from flota.specs.constraints import constraints_hold
from flota.specs.nodes.node_names import node_name
from flota.specs.services.task_templates import expand
from flota.specs.task_states import task_name
from flota.specs.volumes.claims import Kind, volume_kind
from flota.specs.volumes.copies import is_leased
from flota.specs.volumes.writers import on_loss
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeState, OnLoss, TaskState


def bindings(
    task: Task, service: Service, name: str, mount: Mount, last: Task | None, tables: ReadTables
) -> Iterator[Binding]:
    """Yield the volume's bindings for the task. `last` is the service's most recent task that ran with the volume."""
    cluster = next(iter(tables.clusters), None)
    rule = on_loss(mount, cluster.spec if cluster is not None else None)
    waits = rule in (OnLoss.ON_LOSS_WAIT, OnLoss.ON_LOSS_COPY) and not service.spec.lost_after.ByteSize()
    holders = tables.nodes.by("volume", name)
    if last is None and rule != OnLoss.ON_LOSS_EMPTY:
        for node in holders:
            if _may_be_running(node, waits) and (other := _former_writer(name, node, tables)) is not None:
                obstacle = f"{task_name(other)} of a removed service may still write to it"
                yield Binding(name, (), (node_name(node),), obstacle=obstacle)
                return
    reported = (one.options for node in holders for one in node.description.volumes if one.name == name)
    if volume_kind(mount.volume_driver.options or next(reported, {})) is Kind.DEVICE:
        nodes = holders if last is None else filter(None, [tables.nodes.get(last.node_id)])
        if kept := [node for node in nodes if _keeps(task, node, waits and not is_leased(mount))]:
            yield Binding(name, tuple(sorted(node.id for node in kept)), tuple(sorted(map(node_name, kept))))


def _keeps(task: Task, node: Node, waits: bool) -> bool:
    """Whether the task must stay on the node.

    The task may leave a drained node. Without `waits`, it may also leave a node that is down, rebooting or paused.
    """
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN:
        return False
    is_active = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
    is_up = node.status.state != NodeState.NODE_STATE_DOWN and not node.description.shutting_down
    return (waits or (is_up and is_active)) and constraints_hold(task, node)


def _may_be_running(node: Node, waits: bool) -> bool:
    if node.status.state != NodeState.NODE_STATE_DOWN:
        return True
    return waits and node.status.HasField("silent_since") and not is_given_up(node)


def _former_writer(name: str, node: Node, tables: ReadTables) -> Task | None:
    """Return a task of a removed service that may still be writing to the volume on the node."""
    for task in tables.tasks.by("node", node.id):
        if not TaskState.TASK_STATE_ASSIGNED <= task.status.state <= TaskState.TASK_STATE_RUNNING:
            continue
        if task.service_id and tables.services.get(task.service_id) is None:
            mounts = (one for one in task.spec.container.mounts if one.type == Mount.TYPE_VOLUME and not one.read_only)
            if any(expand(mount.source, task, node) == name for mount in mounts):
                return task
    return None
