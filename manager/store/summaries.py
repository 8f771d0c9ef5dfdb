"""The summary function of each kind that has events: `service web was scaled from 2 to 3`, not two whole objects.

Pure. A function returns None for a change that users do not need, such as a heartbeat. Actions and attributes are those
of Docker's swarm events where it has them (name, replicas.old/new, updatestate.old/new, state.old/new, …). Events of
tasks take the place of container events, which Docker reports only for the local machine.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from flota.manager.store import volume_summaries
from flota.specs.access.ownership import STACK
from flota.specs.messages.notifications import is_heartbeat
from flota.specs.nodes.reboots import phase_word
from flota.specs.services.replicas import replicas_of
from flota.specs.services.schedules import run_name, state_word
from flota.specs.stacks.git_sync import state_of
from flota.specs.task_states import slot_name
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.following_pb2 import FollowedStack
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Task, VolumeHome
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState, TaskState, UpdateStatus

# An event's action and its attributes.
type Summary = tuple[str, dict[str, str]] | None
# Configs with this label hold a client's internal records (stack revisions and locks), and cause no events.
_RECORD = "flota.stack.record"
_REPORTED_STATES = {
    TaskState.TASK_STATE_RUNNING: "running",
    TaskState.TASK_STATE_COMPLETE: "complete",
    TaskState.TASK_STATE_SHUTDOWN: "shutdown",
    TaskState.TASK_STATE_FAILED: "failed",
    TaskState.TASK_STATE_REJECTED: "rejected",
    TaskState.TASK_STATE_ORPHANED: "orphaned",
}


class Change(NamedTuple):
    """The context that a summary function gets in addition to the object's new state."""

    # create, update or remove.
    action: str
    # The object before an update; otherwise None.
    old: object
    node: Callable[[str], Node | None]
    service: Callable[[str], Service | None]


def of_named(obj: Network | Secret | Config, change: Change) -> Summary:
    labels = obj.spec.annotations.labels
    if _RECORD in labels:
        return None
    made = {"name": obj.spec.annotations.name, "stack": labels.get(STACK, "")}
    return change.action, made | ({"type": obj.spec.driver.name or "overlay"} if isinstance(obj, Network) else {})


def of_volume(home: VolumeHome, change: Change) -> Summary:
    def hostname(node_id: str) -> str:
        node = change.node(node_id)
        return node.description.hostname if node is not None else node_id

    return volume_summaries.of_move(home, change.old, hostname) or volume_summaries.of_copies(home, change.old)


def of_backup(status: BackupStatus, change: Change) -> Summary:
    if change.action == "remove":
        return None
    before = change.old if isinstance(change.old, BackupStatus) else BackupStatus()
    made = {"name": status.volume or "(swarm)", "target": status.target, "service": status.service}
    if status.failures > before.failures:
        return "failed", made | {"error": status.error}
    test = status.restore_test
    if test.error and test.failed_at != before.restore_test.failed_at:
        return "verify-failed", made | {"error": test.error}
    if test.passed_at != before.restore_test.passed_at:
        return "verified", made | {"node": test.node, "warning": test.warning}
    if status.last.id != before.last.id:
        return "complete", made | {"backup": status.last.id, "node": status.last.node, "warning": status.warning}
    return ("overdue", made | {"due": status.due_at.ToJsonString()}) if status.overdue and not before.overdue else None


def of_task(task: Task, change: Change) -> Summary:
    before = change.old.status.state if isinstance(change.old, Task) else None
    if change.action == "remove" or before == task.status.state or task.status.state not in _REPORTED_STATES:
        return None
    service, node = change.service(task.service_id), change.node(task.node_id)
    name = service.spec.annotations.name if service is not None else task.service_annotations.name
    hostname = node.description.hostname if node is not None else ""
    ended = task.status.state > TaskState.TASK_STATE_RUNNING
    exit_code = task.status.container.exit_code if ended else 0
    return _REPORTED_STATES[task.status.state], {
        "name": f"{name}.{slot_name(task.slot) or hostname or task.node_id}",
        "service": name,
        "service.id": task.service_id,
        "node": hostname,
        "node.id": task.node_id,
        "image": task.spec.container.image,
        "error": task.status.error,
        "exitCode": str(exit_code) if exit_code else "",
        "stack": task.service_annotations.labels.get(STACK, ""),
    }


def of_followed_stack(stack: FollowedStack, change: Change) -> Summary:
    (state, problem), old = state_of(stack.status), change.old
    commit = stack.status.run.commit or stack.status.failed_commit or stack.status.commit
    before = (state_of(old.status)[0], old.status.failed_commit, old.spec) if isinstance(old, FollowedStack) else None
    if before == (state, stack.status.failed_commit, stack.spec):
        return None
    return change.action, {"name": stack.name, "stack": stack.name, "state": state, "commit": commit, "error": problem}


def of_service(service: Service, change: Change) -> Summary:
    made = {"name": service.spec.annotations.name, "stack": service.spec.annotations.labels.get(STACK, "")}
    if not isinstance(old := change.old, Service):
        return change.action, made | {"image": service.spec.task.container.image}
    changes = dict(
        _changed(
            old,
            service,
            {
                "replicas": lambda each: _number(replicas_of(each), each.spec.HasField("replicated")),
                "image": lambda each: each.spec.task.container.image,
                "canary": lambda each: f"{each.gate.percent}%",
                "verdict": lambda each: each.gate.verdict,
                "updatestate": lambda each: _word(UpdateStatus.State.Name(each.update_status.state), "STATE_"),
            },
        )
    )
    changes |= _runs(service, old)
    return (change.action, made | changes) if changes or old.spec != service.spec else None


def _runs(service: Service, old: Service) -> dict[str, str]:
    """Return event attributes for runs that started or ended, such as run.started=NAME, and any run.reason."""
    new, before = service.schedule_status, old.schedule_status
    new_runs = [run for run in new.history if run not in before.history] if new.history != before.history else []
    attributes = {f"run.{state_word(run).replace(' ', '_')}": run_name(run) for run in new_runs}
    if reasons := "; ".join(run.message for run in new_runs if run.message):
        attributes["run.reason"] = reasons
    if new.HasField("active") and new.active != before.active:
        attributes["run.started"] = run_name(new.active)
    return attributes


def of_node(node: Node, change: Change) -> Summary:
    made = {"name": node.description.hostname or node.spec.annotations.name}
    if not isinstance(old := change.old, Node):
        return change.action, made
    changes = dict(
        _changed(
            old,
            node,
            {
                "state": lambda each: _word(NodeState.Name(each.status.state), "NODE_STATE_"),
                "availability": lambda each: _word(NodeAvailability.Name(each.spec.availability), "NODE_AVAILABILITY_"),
                "role": lambda each: _word(NodeRole.Name(each.role), "NODE_ROLE_"),
                "reboot": lambda each: phase_word(each.reboot),
            },
        )
    )
    if "state.new" in changes and (node.status.HasField("silent_since") or node.status.HasField("back_by")):
        changes["reason"] = node.status.message
    if node.removed_images.count > old.removed_images.count:
        changes["images.removed"] = " ".join(node.removed_images.latest)
        changes["reason"] = "its disk was full, and only rollbacks to old revisions needed these images"
    return (change.action, made | changes) if changes or old.spec != node.spec else None


def of_notifier(notifier: Notifier, change: Change) -> Summary:
    """Summarize a notifier's change. The error text is omitted, because users with the viewer role can read events."""
    made = {"name": notifier.name}
    if not isinstance(old := change.old, Notifier):
        return change.action, made
    if notifier.sent_at != old.sent_at and (old.failures or not is_heartbeat(notifier)):
        return change.action, made | {"delivery": "sent"}
    return (change.action, made | {"delivery": "failed"}) if notifier.failures > old.failures else None


def of_cluster(cluster: Cluster, change: Change) -> Summary:
    if isinstance(change.old, Cluster) and change.old.spec == cluster.spec:
        return None
    return change.action, {"name": cluster.spec.annotations.name}


def _changed[T](old: T, new: T, fields: dict[str, Callable[[T], str]]) -> Iterator[tuple[str, str]]:
    for key, read in fields.items():
        before, after = read(old), read(new)
        if before != after:
            yield from ((f"{key}.old", before), (f"{key}.new", after))


def _number(value: int, known: bool) -> str:
    return str(value) if known else ""


def _word(name: str, prefix: str) -> str:
    word = name.removeprefix(prefix).lower()
    return "" if word == "unspecified" else word
