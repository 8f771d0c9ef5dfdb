"""Reboot checks: whether the swarm can spare a node, whether its tasks have left, and whether it is back. Pure."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from flota.manager.operations.updates.update_status import is_under_way
from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.orchestrator.supervision import disruption
from flota.manager.orchestrator.supervision.relocation_policy import moves_before_reboot
from flota.manager.raft.interface import MemberStatus
from flota.manager.store import ReadTables, tasks_of
from flota.specs.constraints import placement_selects
from flota.specs.defaults import mode_of
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.rollout.monitoring import ran_since
from flota.specs.services.replicas import replicas_of
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import is_idle, is_job
from flota.specs.task_states import (
    REPLICAS,
    is_one_off,
    is_terminal,
    is_wanted,
    slot_name,
)
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState, RestartPolicy

# Log entries that a manager may lack and still count as caught up, as some are always in flight.
_MAX_BEHIND = 100
_BACKUP_CALLS = ("/flota.v1.NodeBackups/", "/flota.v1.NodeRestoreTests/")


@dataclass(frozen=True)
class Facts:
    """The inputs of the checks that exist only in the leader's memory."""

    members: Sequence[MemberStatus] = ()
    # Returns the RPC methods that a node is currently serving for the leader, given the node's id.
    open_calls: Callable[[str], Iterable[str]] = lambda _: ()


@dataclass(frozen=True)
class Quorum:
    """The state of the Raft quorum if one manager is taken out."""

    # `left` counts the other voters that are reachable and caught up. `voters` counts all voters.
    left: int
    voters: int

    @property
    def needed(self) -> int:
        return self.voters // 2 + 1

    @property
    def holds(self) -> bool:
        return self.left >= self.needed

    def __str__(self) -> str:
        verdict = "holds" if self.holds else "would be lost"
        return (
            f"the quorum {verdict}: without it {self.left} of {self.voters} managers remain, and it takes {self.needed}"
        )


def quorum_without(node: Node, tables: ReadTables, facts: Facts) -> Quorum | None:
    """Return the quorum without the node, or None if the node is not a manager."""
    if not any(member.node_id == node.id for member in facts.members):
        return None
    voters = [member for member in facts.members if member.voter]
    others = ((member, tables.nodes.get(member.node_id)) for member in voters if member.node_id != node.id)
    staying = (member for member, other in others if other is not None and not other.description.shutting_down)
    return Quorum(sum(map(_takes_part, staying)), len(voters))


def _takes_part(member: MemberStatus) -> bool:
    return member.leader or (member.reachable and member.behind <= _MAX_BEHIND)


def refusal(node: Node, tables: ReadTables, facts: Facts) -> str:
    """Return an obstacle to rebooting the node that waiting would not resolve; empty if there is none."""
    if node.status.state == NodeState.NODE_STATE_DOWN:
        return "it is down"
    if not node.description.can_reboot:
        return "its daemon has no reboot command: run it under systemd, or set flota daemon --reboot-command"
    if (quorum := quorum_without(node, tables, facts)) is None:
        return ""
    if quorum.voters - 1 < quorum.needed:
        count = "the only manager" if quorum.voters == 1 else "one of two managers"
        return f"it is {count}, so the swarm would lose its quorum: have three managers, or reboot it by hand"
    if any(cluster.spec.encryption.auto_lock_managers for cluster in tables.clusters):
        return "with autolock a manager comes back locked: reboot it by hand, and run flota swarm unlock there"
    return ""


def waits(node: Node, tables: ReadTables, facts: Facts, now: float) -> Iterator[str]:
    """Yield the temporary reasons that delay the node's reboot, other than a lack of capacity for its tasks."""
    if not is_node_ready(node):
        yield "it is not ready"
    if node.role != node.spec.desired_role:
        yield "its role is changing"
    if (quorum := quorum_without(node, tables, facts)) is not None and not quorum.holds:
        yield str(quorum)
    for other in tables.nodes:
        if other.description.shutting_down and is_node_ready(other):
            yield f"{node_name(other)} is shutting down"
        elif other.description.installs_packages and is_node_ready(other) and _is_needed_by(other, node):
            yield f"packages are being installed on {node_name(other)}"
        elif _went_before(other, node) and not is_node_ready(other):
            yield f"{node_name(other)}, which was rebooted before it, is not ready any longer"
    yield from _work_in_progress(node, tables, facts)
    yield from _needed_replicas(node, tables, now)


def _needed_replicas(node: Node, tables: ReadTables, now: float) -> Iterator[str]:
    """Yield the reasons why services cannot spare the replicas that go down with the node."""
    staying = [
        task
        for service, task in tasks_on(node, tables)
        if not is_job(service) and is_wanted(task) and not moves_before_reboot(service, task, node, tables)
    ]
    if cause := disruption.waits_for(staying, tables, now):
        yield f"it waits for {cause}"


def _is_needed_by(other: Node, node: Node) -> bool:
    """Whether a package installation on `other` delays the reboot of `node`.

    It does if both are the same node, or both are managers: the installation may restart a manager that the quorum
    needs.
    """
    return other.id == node.id or other.role == node.role == NodeRole.NODE_ROLE_MANAGER


def _went_before(other: Node, node: Node) -> bool:
    is_same_request = node.reboot.phase < NodeReboot.PHASE_DONE and other.reboot.request == node.reboot.request
    return other.reboot.phase == NodeReboot.PHASE_DONE and is_same_request


def _work_in_progress(node: Node, tables: ReadTables, facts: Facts) -> Iterator[str]:
    for _, task in tasks_on(node, tables):
        if is_one_off(task):
            yield f"task {short_name(task)} is running there"
    for service in _services_on(node, tables):
        if is_job(service):
            yield f"job {service.spec.annotations.name} is running there"
        elif is_under_way(service):
            yield f"service {service.spec.annotations.name} is being updated"
    for home in tables.volume_homes.by("moving", True):
        if is_unfinished(home.move) and node.id in (home.move.source_id, home.move.target_id):
            yield f"volume {home.name} is being moved"
    for home in tables.volume_homes.by("node", node.id):
        if home.restore.active:
            yield f"volume {home.name} is being restored"
    if any(method.startswith(_BACKUP_CALLS) for method in facts.open_calls(node.id)):
        yield "a backup or restore is running there"


def tasks_on(node: Node, tables: ReadTables) -> list[tuple[Service, Task]]:
    """The node's tasks that have not ended, by name."""
    tasks = sorted(tables.tasks.by("node", node.id), key=lambda task: (task.service_annotations.name, task.slot))
    found = ((tables.services.get(task.service_id), task) for task in tasks if not is_terminal(task))
    return [(service, task) for service, task in found if service is not None]


def _services_on(node: Node, tables: ReadTables) -> Iterable[Service]:
    return {service.id: service for service, task in tasks_on(node, tables) if not is_one_off(task)}.values()


def short_name(task: Task) -> str:
    """web.2, or the service's name for a task of a global service."""
    return ".".join(filter(None, (task.service_annotations.name, slot_name(task.slot))))


def yet_to_leave(node: Node, tables: ReadTables) -> list[Task]:
    """The tasks that have to move or to stop before the reboot."""
    return [
        task
        for service, task in tasks_on(node, tables)
        if not is_wanted(task) or moves_before_reboot(service, task, node, tables)
    ]


def ready_tasks(service: Service, tables: ReadTables) -> list[Task]:
    """Return one ready, serving task per slot, counting only tasks on ready nodes."""
    tasks = (task for task in tasks_of(tables, service.id, REPLICAS) if classify(task) is Phase.READY)
    ready = (task for task in tasks if is_node_ready(tables.nodes.get(task.node_id)))
    return list({task.slot or task.node_id: task for task in ready}.values())


def ready_counts(node: Node, tables: ReadTables, now: float) -> dict[str, int]:
    """Return, for each service on the node, how many tasks must be ready again after the reboot.

    For a global service, only the task on this node counts.
    """
    counts = {}
    for service in _services_on(node, tables):
        if not is_job(service) and service.spec.task.restart.condition != RestartPolicy.CONDITION_NONE:
            # Do not count a task in a crash loop, even if it happens to be running now.
            tasks = _counted(service, node, tables)
            counts[service.id] = sum(
                not task.restarts.short_runs or now - ran_since(task) >= STABLE_AFTER for task in tasks
            )
    return counts


def _counted(service: Service, node: Node, tables: ReadTables) -> list[Task]:
    return [task for task in ready_tasks(service, tables) if task.slot or task.node_id == node.id]


def missing_tasks(node: Node, tables: ReadTables) -> str:
    """Describe a service that has fewer ready tasks than before the reboot, or return "".

    Tasks that are no longer desired, as after a scale-down, do not count as missing.
    """
    for service_id, before in sorted(node.reboot.ready_before.items()):
        service = tables.services.get(service_id)
        if service is None or is_idle(service):
            continue
        if mode_of(service.spec) == "replicated":
            wanted = replicas_of(service)
        else:
            is_active = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
            wanted = int(is_active and placement_selects(service.spec, node))
        ready, expected = len(_counted(service, node, tables)), min(before, wanted)
        if ready < expected:
            return f"service {service.spec.annotations.name} has {ready} of {expected} ready tasks"
    return ""


def not_back(node: Node, tables: ReadTables, facts: Facts) -> str:
    """Return why a node that has booted does not yet count as back, or an empty string if it does."""
    if not is_node_ready(node) or node.description.shutting_down:
        return "it has booted, but is not ready"
    if node.role == NodeRole.NODE_ROLE_MANAGER:
        member = next((member for member in facts.members if member.node_id == node.id), None)
        if member is None or not (member.leader or member.reachable):
            return "its manager is not reachable"
        if not member.leader and (member.match < node.reboot.booted_index or not _takes_part(member)):
            return "its manager has not caught up"
    return missing_tasks(node, tables)
