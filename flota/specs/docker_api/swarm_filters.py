"""What each filter means for services, tasks, nodes, networks, volumes, secrets and configs. Pure.

The command line and the Docker API server both list with these tables. The caller first resolves the values of a task's
`node` and `service` filters to ids.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from flota.specs.defaults import mode_of
from flota.specs.docker_api import responses
from flota.specs.docker_api.filters import FilterValues, Table
from flota.specs.networks.network_options import PREDEFINED
from flota.specs.task_states import short_name, slot_name, task_name
from flota.v1.objects_pb2 import Network, Node, Service, Task
from flota.v1.types_pb2 import Volume

_MODES = ("replicated", "global", "replicated-job", "global-job")
_DESIRED_STATES = ("accepted", "ready", "running", "complete", "shutdown", "remove")

SERVICES: Table[Service] = {
    "id": lambda wanted, service: wanted.starts("id", service.id),
    "label": lambda wanted, service: wanted.labels("label", service.spec.annotations.labels),
    "mode": lambda wanted, service: wanted.is_word("mode", mode_of(service.spec).replace("_", "-"), allowed=_MODES),
    "name": lambda wanted, service: wanted.starts("name", service.spec.annotations.name),
    "runtime": lambda wanted, service: wanted.equals("runtime", "container"),
}
NODES: Table[Node] = {
    "id": lambda wanted, node: wanted.starts("id", node.id),
    "label": lambda wanted, node: wanted.labels("label", node.description.engine.labels),
    "membership": lambda wanted, node: wanted.is_word("membership", "accepted", allowed=("accepted", "pending")),
    "name": lambda wanted, node: wanted.starts("name", node.description.hostname),
    "node.label": lambda wanted, node: wanted.labels("node.label", node.spec.annotations.labels),
    "role": lambda wanted, node: wanted.is_word("role", responses.role(node.role), allowed=("worker", "manager")),
}
# Secrets and configs.
FILES: Table[Any] = {
    "id": lambda wanted, obj: wanted.starts("id", obj.id),
    "label": lambda wanted, obj: wanted.labels("label", obj.spec.annotations.labels),
    "name": lambda wanted, obj: wanted.starts("name", obj.spec.annotations.name),
    "names": lambda wanted, obj: wanted.equals("names", obj.spec.annotations.name),
}
VOLUMES: Table[Volume] = {
    "dangling": lambda wanted, volume: wanted.is_flag("dangling", _is_dangling(volume)),
    "driver": lambda wanted, volume: wanted.is_word("driver", volume.driver or "local"),
    "label": lambda wanted, volume: wanted.labels("label", volume.labels),
    "name": lambda wanted, volume: wanted.matches("name", volume.name),
}


def _task_name(wanted: FilterValues, task: Task) -> bool:
    place = f"{task.service_annotations.name}.{slot_name(task.slot) or task.node_id}"
    return wanted.starts("name", f"{place}.{task.id}", task_name(task))


def _desired_state(wanted: FilterValues, task: Task) -> bool:
    return wanted.is_word("desired-state", short_name(task.desired_state), allowed=_DESIRED_STATES)


TASKS: Table[Task] = {
    "desired-state": _desired_state,
    "id": lambda wanted, task: wanted.starts("id", task.id),
    "label": lambda wanted, task: wanted.labels("label", task.service_annotations.labels),
    "name": _task_name,
    "node": lambda wanted, task: bool(task.node_id) and wanted.equals("node", task.node_id),
    "runtime": lambda wanted, task: wanted.equals("runtime", "container"),
    "service": lambda wanted, task: wanted.equals("service", task.service_id),
}


class AnyNetwork(NamedTuple):
    """A network, and whether it is in use."""

    network: Network
    is_used: bool = False

    @property
    def name(self) -> str:
        return self.network.spec.annotations.name

    @property
    def labels(self) -> Mapping[str, str]:
        return self.network.spec.annotations.labels

    @property
    def is_predefined(self) -> bool:
        """Whether Docker would call the network built in."""
        return self.network.spec.ingress or self.network.id in PREDEFINED


def networks_of(services: Iterable[Service]) -> set[str]:
    """Return the ids of the networks that services use. A dnsrr service has no virtual IP, so specs count too."""
    used: set[str] = set()
    for service in services:
        used.update(attachment.target for attachment in service.spec.task.networks)
        used.update(address.network_id for address in service.endpoint.virtual_ips)
    return used


def _scope(wanted: FilterValues, listed: AnyNetwork) -> bool:
    scope = responses.network_scope(listed.network)
    return wanted.is_word("scope", *(("swarm", "global") if scope == "swarm" else (scope,)))


def _type(wanted: FilterValues, listed: AnyNetwork) -> bool:
    return wanted.is_word("type", "builtin" if listed.is_predefined else "custom", allowed=("custom", "builtin"))


NETWORKS: Table[AnyNetwork] = {
    "dangling": lambda wanted, listed: wanted.is_flag("dangling", not listed.is_used and not listed.is_predefined),
    "driver": lambda wanted, listed: wanted.is_word("driver", listed.network.spec.driver.name or "overlay"),
    "id": lambda wanted, listed: wanted.matches("id", listed.network.id),
    "label": lambda wanted, listed: wanted.labels("label", listed.labels),
    "name": lambda wanted, listed: wanted.matches("name", listed.name),
    "scope": _scope,
    "type": _type,
}


def _is_dangling(volume: Volume) -> bool:
    """Whether it is certain that no container uses the volume, and no service names it."""
    return not (volume.task_ids or volume.services or volume.services_unknown)
