"""Changes in the store as events of `docker events`. Pure.

Docker's swarm events are about services, nodes, secrets, configs and networks (moby daemon/cluster and
daemon/events.go). Events of containers come from the node itself.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from flota.specs.containers.container_labels import container_labels
from flota.specs.docker_api import responses
from flota.specs.docker_api.values import word
from flota.specs.ids import container_id
from flota.specs.stacks.stack_records import is_record
from flota.specs.task_states import task_name
from flota.v1.containers_pb2 import ContainerEvent
from flota.v1.control_pb2 import WatchMessage
from flota.v1.objects_pb2 import Node, Service
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeState, UpdateStatus

KINDS = ("service", "node", "secret", "config", "network")
_ACTIONS = {
    StoreAction.KIND_CREATE: "create",
    StoreAction.KIND_UPDATE: "update",
    StoreAction.KIND_REMOVE: "remove",
}


@dataclass(frozen=True)
class Event:
    """An event, without its time."""

    type: str
    action: str
    id: str
    attributes: dict[str, str] = field(default_factory=dict)
    scope: str = "swarm"

    def shape(self, nanoseconds: int) -> dict[str, Any]:
        """Return the event as JSON, with the given timestamp."""
        shape: dict[str, Any] = {
            "Type": self.type,
            "Action": self.action,
            "Actor": {"ID": self.id, "Attributes": self.attributes},
            "scope": self.scope,
            "time": nanoseconds // 1_000_000_000,
            "timeNano": nanoseconds,
        }
        if self.type == "container":
            # Fields from before API 1.22, which some clients still read.
            shape |= {"status": self.action, "id": self.id, "from": self.attributes.get("image", "")}
        elif self.type == "image":
            shape |= {"status": self.action, "id": self.id}
        return shape


def events_of(message: WatchMessage) -> Iterator[Event]:
    """The events for a change in the store."""
    kind = message.object.WhichOneof("kind")
    if kind not in KINDS:
        return
    obj: Any = getattr(message.object, kind)
    old: Any = getattr(message.old, kind) if message.HasField("old") else None
    action = _ACTIONS.get(message.kind)
    if action is None or (kind == "config" and is_record(obj)):
        return
    attributes = {"name": obj.description.hostname if kind == "node" else obj.spec.annotations.name}
    if action == "update" and old is not None:
        changed = _node_changes(old, obj) if kind == "node" else {}
        changed |= _service_changes(old, obj) if kind == "service" else {}
        if not changed and obj.spec == old.spec:
            # Docker has no event for other changes, such as assigned addresses or a renewed certificate.
            return
        attributes |= changed
    if kind == "network":
        attributes["type"] = obj.spec.driver.name or "overlay"
    yield Event(kind, action, obj.id, attributes)


def _pair(key: str, old: str, new: str) -> dict[str, str]:
    return {f"{key}.old": old, f"{key}.new": new} if old != new else {}


def _node_changes(old: Node, new: Node) -> dict[str, str]:
    def state(node: Node) -> str:
        return word(NodeState.Name(node.status.state), "NODE_STATE_")

    return (
        _pair("state", state(old), state(new))
        | _pair(
            "availability", responses.availability(old.spec.availability), responses.availability(new.spec.availability)
        )
        | _pair("role", responses.role(old.spec.desired_role), responses.role(new.spec.desired_role))
    )


def _service_changes(old: Service, new: Service) -> dict[str, str]:
    def status(service: Service) -> str:
        state = service.update_status.state
        return word(UpdateStatus.State.Name(state), "STATE_", "_") if state else ""

    changed = _pair("image", old.spec.task.container.image, new.spec.task.container.image)
    if new.spec.WhichOneof("mode") == "replicated":
        changed |= _pair("replicas", str(old.spec.replicated.replicas), str(new.spec.replicated.replicas))
    return changed | _pair("updatestate", status(old), status(new))


def event_of(message: ContainerEvent) -> Event:
    """The event for a change of this node's containers, their networks, images or volumes."""
    if message.HasField("thing"):
        return Event(message.thing.kind, message.action, message.thing.id, dict(message.attributes), "local")
    task = message.container.task
    if message.HasField("network"):
        spec = message.network.spec
        about = {"container": container_id(task.id), "name": spec.annotations.name, "type": spec.driver.name}
        return Event("network", message.action, message.network.id, about, "local")
    attributes = container_labels(task) | {"image": task.spec.container.image, "name": task_name(task)}
    attributes |= dict(message.attributes)
    if message.action == "die":
        attributes["exitCode"] = str(task.status.container.exit_code)
    return Event("container", message.action, container_id(task.id), attributes, "local")
