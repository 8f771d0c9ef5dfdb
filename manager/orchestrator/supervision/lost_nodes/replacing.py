"""Decides when the tasks of an unreachable node are replaced. Pure.

A DOWN node may only be partitioned, so its tasks stay wanted until `lost_at`. They are then presumed lost
(`Task.set_aside`): the managers treat them as unwanted, but do not ask the worker to stop them. returned.py handles
these tasks when the node returns. docs/reference/failures.md lists the times.
"""

import math
from datetime import UTC, datetime

from flota.manager.clocks.clock import seconds
from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.reports.availability import is_given_up, is_refused, is_restarting
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_desired_to_run, is_down, occupies_node
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_job
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_presumed_lost
from flota.specs.volumes.copies import lease_of
from flota.specs.volumes.writers import awaited_bind, awaited_volume
from flota.v1.objects_pb2 import Cluster, Node, Service, Task
from flota.v1.types_pb2 import TaskState

# Seconds of unreachability before replacing tasks that often must not run twice: single replicas and jobs. The value is
# Swarm's. Other tasks are replaced as soon as their node is DOWN.
SINGLE_LOST_AFTER = 15.0


def has_several_replicas(service: Service) -> bool:
    """Whether the service normally runs several tasks at the same time."""
    return not is_job(service) and (service.spec.HasField("global") or replicas_of(service) > 1)


def _awaited_volume(service: Service, cluster: Cluster | None) -> str:
    """Return a volume or bind source that prevents replacing the service's tasks, or "" if there is none.

    A replacement would lack the volume's data or be a second writer. An explicit lost-after on the service allows
    replacement anyway, unless the task has a lease. controllers/leases terminates tasks with a lease.
    """
    swarm = cluster.spec if cluster is not None else None
    mount = awaited_volume(service, swarm) or awaited_bind(service.spec, swarm)
    is_leased = lease_of(service.spec.task.container.mounts) > 0
    return mount.source if mount is not None and (is_leased or not service.spec.lost_after.ByteSize()) else ""


def lost_after(service: Service, cluster: Cluster | None) -> float:
    """Seconds for which a node must be unreachable before the service's tasks are replaced; infinite for never."""
    if _awaited_volume(service, cluster):
        return math.inf
    for asked in (service.spec.lost_after, *((cluster.spec.lost_after,) if cluster is not None else ())):
        if asked.never:
            return math.inf
        if asked.HasField("duration"):
            return float(asked.duration.ToNanoseconds() / 1e9)
    return 0.0 if has_several_replicas(service) else SINGLE_LOST_AFTER


def is_away(node: Node | None) -> bool:
    """Whether the node is unreachable but its containers may still be running.

    False if the node has left the swarm or was drained since, because the operator then wants its tasks moved.
    """
    if node is None or is_node_ready(node):
        return False
    unreachable = is_down(node) and node.status.HasField("silent_since")
    return (unreachable or is_restarting(node)) and not is_given_up(node)


def may_have_started(task: Task) -> bool:
    """Whether the task's program may have been started, and is not known to have ended."""
    return occupies_node(task) and task.desired_state > TaskState.TASK_STATE_READY


def lost_at(service: Service, node: Node, cluster: Cluster | None) -> float:
    """The Unix time at which the service's tasks on an unreachable node are replaced; may be infinite."""
    status = node.status
    if not is_down(node):
        # Tasks are replaced only after the node is marked DOWN.
        return math.inf
    return max(seconds(status.silent_since) + lost_after(service, cluster), seconds(status.replace_after))


def set_aside(stopped: Task, before: Task) -> None:
    """Mark `stopped`, an unwanted copy of `before`, as presumed lost, so that its worker is not asked to stop it."""
    if may_have_started(before):
        stopped.set_aside.desired_state = before.desired_state


def waiting_in_words(task: Task, service: Service | None, node: Node | None, cluster: Cluster | None) -> str:
    """Return the status message for a task on an unreachable node. Empty for other tasks."""
    if node is None or service is None or not may_have_started(task):
        return ""
    name = node_name(node)
    if is_presumed_lost(task):
        if is_node_ready(node):
            return f"{name} is back: the task runs on or stops when its state is known"
        return f"{name} is unreachable: the task may still run, and is not stopped unless another serves in its place"
    if not is_away(node):
        return ""
    if is_refused(node):
        return f"{name} is refused for its release: waiting for its upgrade"
    if is_restarting(node):
        return f"flota on {name} is stopped or restarts: waiting for it until {_time(seconds(node.status.back_by))}"
    at = lost_at(service, node, cluster)
    if lease := lease_of(task.spec.container.mounts):
        return f"{name} is unreachable: the task is replaced when its lease of {lease:g} s has run out"
    if volume := _awaited_volume(service, cluster):
        source = expand(volume, task, node)
        kind = "bind source" if source.startswith("/") else "volume"
        return f"{name} is unreachable: waiting for it, as the task is the only writer of {kind} {source}"
    if at == math.inf:
        how = "removed, or made active and drained again" if node.status.drained_before else "drained or removed"
        return f"{name} is unreachable: no replacement task until the node is {how} (lost-after is never)"
    if not is_desired_to_run(task):
        return f"{name} is unreachable: the task counts as stopped from {_time(at)}"
    return f"{name} is unreachable: the task counts as lost from {_time(at)}"


def _time(at: float) -> str:
    return datetime.fromtimestamp(min(at, 2.0**37), UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
