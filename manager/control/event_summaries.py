"""Summarizes a change of the store for users: `service web was scaled from 2 to 3`, not two whole objects.

Pure. Most changes are of no interest to users (a heartbeat's status, an address), and have no summary. Kinds, actions
and attributes are those of Docker's swarm events where it has them (service, node, network, secret, config; name,
replicas.old/new, updatestate.old/new, state.old/new, availability.old/new, role.old/new, leader.old/new); events of
tasks stand for the events of containers, which Docker tells only of one's own machine.
"""

from collections.abc import Callable, Iterator
from typing import TypeVar

from flota.manager.store import Event, Store
from flota.manager.store.schema import BackupObject, StackObject, StoreObject
from flota.manager.volumes import events
from flota.specs.git_sync import state_of
from flota.specs.schedules import run_name, state_word
from flota.specs.services.replicas import replicas_of
from flota.v1.audit_pb2 import AuditPage
from flota.v1.backups_pb2 import BackupStatus, BackupTarget
from flota.v1.following_pb2 import FollowedStack
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Cluster, Network, Node, Service, ServiceHistory, Task, VolumeHome
from flota.v1.problems_pb2 import Problem
from flota.v1.stack_pb2 import Stack, StackBatch, StackRun, StoredRevision
from flota.v1.store_pb2 import StoreAction, SwarmEvent
from flota.v1.task_states import slot_name
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState, TaskState, UpdateStatus

T = TypeVar("T")
KINDS = (
    "service",
    "task",
    "followed_stack",
    "node",
    "network",
    "secret",
    "config",
    "cluster",
    "notifier",
    "volume_home",
    "backup_status",
)
# What the command line keeps for itself in configs is no news.
_RECORD = "flota.stack.record"
_STACK = "com.docker.stack.namespace"
_REPORTED_STATES = {
    TaskState.TASK_STATE_RUNNING: "running",
    TaskState.TASK_STATE_COMPLETE: "complete",
    TaskState.TASK_STATE_SHUTDOWN: "shutdown",
    TaskState.TASK_STATE_FAILED: "failed",
    TaskState.TASK_STATE_REJECTED: "rejected",
    TaskState.TASK_STATE_ORPHANED: "orphaned",
}
_ACTIONS = {
    StoreAction.KIND_CREATE: "create",
    StoreAction.KIND_UPDATE: "update",
    StoreAction.KIND_REMOVE: "remove",
}


def summarize(event: Event, store: Store) -> SwarmEvent | None:
    """What to tell of a change; None = nothing. `store` gives names to ids."""
    old = event.old if event.kind == StoreAction.KIND_UPDATE else None
    action = _ACTIONS[event.kind]
    attributes: dict[str, str] | None
    match event.object:
        case FollowedStack() as followed:
            attributes = _followed(followed, old)
        case Task() as task:
            action, attributes = _task(task, old, store)
        case Service() as service:
            attributes = _service(service, old)
        case Node() as node:
            attributes = _node(node, old)
        case Cluster() as cluster:
            attributes = _cluster(cluster, old)
        case Notifier() as notifier:
            attributes = _notifier(notifier, old)
        case ServiceHistory() | AuditPage():
            # The service's own event says it.
            return None
        case VolumeHome() as home:
            moved = events.of_move(home, old, lambda id: _hostname(id, store))
            action, attributes = moved or events.of_copies(home, old)
        case Stack() | StoredRevision() | StackRun() | StackBatch() | BackupTarget() | Problem():
            return None
        case BackupStatus() as status:
            action, attributes = _backup(status, old) if event.kind != StoreAction.KIND_REMOVE else ("", None)
        case _:
            attributes = _named(event.object)
    if not action or attributes is None or (event.kind == StoreAction.KIND_REMOVE and isinstance(event.object, Task)):
        return None
    made = SwarmEvent(
        at=event.at,
        kind="volume" if isinstance(event.object, VolumeHome) else event.word.removesuffix("_status"),
        action=action,
        id=event.object.id,
        attributes={key: value for key, value in attributes.items() if value},
    )
    made.version.index = event.index
    return made


def _hostname(node_id: str, store: Store) -> str:
    node = store.nodes.get(node_id)
    return node.description.hostname if node is not None else node_id


def _named(thing: StoreObject) -> dict[str, str] | None:
    """Networks, secrets and configs."""
    assert not isinstance(
        thing, Task | Notifier | ServiceHistory | AuditPage | StackObject | VolumeHome | BackupObject | Problem
    )
    labels = thing.spec.annotations.labels
    if _RECORD in labels:
        return None
    made = {"name": thing.spec.annotations.name, "stack": labels.get(_STACK, "")}
    return made | ({"type": thing.spec.driver.name or "overlay"} if isinstance(thing, Network) else {})


def _backup(status: BackupStatus, old: StoreObject | None) -> tuple[str, dict[str, str]]:
    before = old if isinstance(old, BackupStatus) else BackupStatus()
    made = {"name": status.volume or "(swarm)", "target": status.target, "service": status.service}
    if status.failures > before.failures:
        return "failed", made | {"error": status.error}
    if status.last.id != before.last.id:
        return "complete", made | {"backup": status.last.id, "node": status.last.node, "warning": status.warning}
    return "overdue" if status.overdue and not before.overdue else "", made | {"due": status.due_at.ToJsonString()}


def _task(task: Task, old: StoreObject | None, store: Store) -> tuple[str, dict[str, str]]:
    before = old.status.state if isinstance(old, Task) else None
    if before == task.status.state:
        return "", {}
    service, node = store.services.get(task.service_id), store.nodes.get(task.node_id)
    name = service.spec.annotations.name if service is not None else task.service_annotations.name
    hostname = node.description.hostname if node is not None else ""
    ended = task.status.state > TaskState.TASK_STATE_RUNNING
    exit_code = task.status.container.exit_code if ended else 0
    return _REPORTED_STATES.get(task.status.state, ""), {
        "name": f"{name}.{slot_name(task.slot) or hostname or task.node_id}",
        "service": name,
        "service.id": task.service_id,
        "node": hostname,
        "node.id": task.node_id,
        "image": task.spec.container.image,
        "error": task.status.error,
        "exitCode": str(exit_code) if exit_code else "",
        "stack": task.service_annotations.labels.get(_STACK, ""),
    }


def _followed(stack: FollowedStack, old: StoreObject | None) -> dict[str, str] | None:
    state, problem = state_of(stack.status)
    commit = stack.status.run.commit or stack.status.failed_commit or stack.status.commit
    before = (state_of(old.status)[0], old.status.failed_commit, old.spec) if isinstance(old, FollowedStack) else None
    if before == (state, stack.status.failed_commit, stack.spec):
        return None
    return {"name": stack.name, "stack": stack.name, "state": state, "commit": commit, "error": problem}


def _service(service: Service, old: StoreObject | None) -> dict[str, str] | None:
    made = {
        "name": service.spec.annotations.name,
        "stack": service.spec.annotations.labels.get(_STACK, ""),
    }
    if not isinstance(old, Service):
        return made | {"image": service.spec.task.container.image}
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
    return made | changes if changes or old.spec != service.spec else None


def _runs(service: Service, old: Service) -> dict[str, str]:
    """run.started=NAME, run.succeeded=NAME, run.skipped=NAME and so on; run.reason for what did not succeed."""
    new, before = service.schedule_status, old.schedule_status
    news = [run for run in new.history if run not in before.history] if new.history != before.history else []
    told = {f"run.{state_word(run).replace(' ', '_')}": run_name(run) for run in news}
    if reasons := "; ".join(run.message for run in news if run.message):
        told["run.reason"] = reasons
    if new.HasField("active") and new.active != before.active:
        told["run.started"] = run_name(new.active)
    return told


def _node(node: Node, old: StoreObject | None) -> dict[str, str] | None:
    made = {"name": node.description.hostname or node.spec.annotations.name}
    if not isinstance(old, Node):
        return made
    changes = dict(
        _changed(
            old,
            node,
            {
                "state": lambda each: _word(NodeState.Name(each.status.state), "NODE_STATE_"),
                "availability": lambda each: _word(NodeAvailability.Name(each.spec.availability), "NODE_AVAILABILITY_"),
                "role": lambda each: _word(NodeRole.Name(each.role), "NODE_ROLE_"),
            },
        )
    )
    if "state.new" in changes and (node.status.HasField("silent_since") or node.status.HasField("back_by")):
        changes["reason"] = node.status.message
    return made | changes if changes or old.spec != node.spec else None


def _notifier(notifier: Notifier, old: StoreObject | None) -> dict[str, str] | None:
    """Without the reason of a failure: viewers see events."""
    if not isinstance(old, Notifier):
        return {"name": notifier.name}
    if notifier.sent_at != old.sent_at:
        return {"name": notifier.name, "delivery": "sent"}
    return {"name": notifier.name, "delivery": "failed"} if notifier.failures > old.failures else None


def _cluster(cluster: Cluster, old: StoreObject | None) -> dict[str, str] | None:
    if isinstance(old, Cluster) and old.spec == cluster.spec:
        return None
    return {"name": cluster.spec.annotations.name}


def _changed(old: T, new: T, fields: dict[str, Callable[[T], str]]) -> Iterator[tuple[str, str]]:
    for key, read in fields.items():
        before, after = read(old), read(new)
        if before != after:
            yield from ((f"{key}.old", before), (f"{key}.new", after))


def _number(value: int, known: bool) -> str:
    return str(value) if known else ""


def _word(name: str, prefix: str) -> str:
    word = name.removeprefix(prefix).lower()
    return "" if word == "unspecified" else word
