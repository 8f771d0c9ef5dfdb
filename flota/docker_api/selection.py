"""The filters that each list, prune and events endpoint supports, with their predicates. Pure.

filters.py rejects a filter that is not in the endpoint's table. Endpoints resolve values first: `before=CONTAINER` to
the container's creation time, `ancestor=IMAGE` to the ids of derived images, and an id prefix to the full id.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from flota.docker_api import re2
from flota.docker_api.filters import Filters
from flota.docker_api.translation import container
from flota.docker_api.translation.events import Event
from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api import responses
from flota.v1.container_labels import container_labels
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import GetBuildCacheResponse, Image
from flota.v1.network_options import PREDEFINED
from flota.v1.objects_pb2 import Network, Node, Service, Task
from flota.v1.task_states import is_terminal, short_name, slot_name, task_name
from flota.v1.types_pb2 import Volume
from flota.v1.volume_labels import ANONYMOUS
from flota.v1.volume_use import is_dangling

T = TypeVar("T")
# Filter name → a predicate that tests whether an object matches that filter's values.
Table = Mapping[str, Callable[[Filters, T], bool]]
_HEALTH = ("none", "starting", "healthy", "unhealthy")


def passes(table: Table[T], wanted: Filters, obj: T) -> bool:
    """Whether an object matches all filters."""
    return all(test(wanted, obj) for key, test in table.items() if key in wanted)


def check(table: Table[T], wanted: Filters, blank: T) -> None:
    """Run each filter on the empty object `blank`, so that invalid values are rejected even with nothing to list.

    Raises InvalidArgument.
    """
    for key, test in table.items():
        if key in wanted:
            test(wanted, blank)


def select(table: Table[T], wanted: Filters, objects: Iterable[T], blank: T) -> list[T]:
    """The objects that match all filters. `blank` is an empty object. Raises InvalidArgument."""
    check(table, wanted, blank)
    return [obj for obj in objects if passes(table, wanted, obj)]


def _older(wanted: Filters, key: str, made: int) -> bool:
    return all(made < int(moment) for moment in wanted.get(key))


def _newer(wanted: Filters, key: str, made: int) -> bool:
    return all(made > int(moment) for moment in wanted.get(key))


def _until(wanted: Filters, made: int) -> bool:
    moment = wanted.moment("until")
    return moment is None or made <= moment


# GET /containers/json, POST /containers/prune


@dataclass(frozen=True)
class Container:
    """A container of this machine, with the names of the networks it is on."""

    local: container.Local
    networks: tuple[str, ...] = ()

    @property
    def task(self) -> Task:
        """The container's task."""
        return self.local.task

    @property
    def made(self) -> int:
        """The creation time in Unix nanoseconds."""
        return self.task.meta.created_at.ToNanoseconds()


def _exited(wanted: Filters, one: Container) -> bool:
    has_ended = is_terminal(one.task) and container.status(one.local) != "created"
    return wanted.equals("exited", str(one.task.status.container.exit_code) if has_ended else "")


def _volume(wanted: Filters, one: Container) -> bool:
    return wanted.equals(
        "volume", *(text for each in one.task.spec.container.mounts for text in (each.source, each.target))
    )


def _port(wanted: Filters, one: Container) -> bool:
    """As in Docker, match a published port against `publish`, or a container port against `expose`."""
    return any(
        (port.get("PublicPort") and f"{port['PublicPort']}/{port['Type']}" in wanted.get("publish"))
        or f"{port['PrivatePort']}/{port['Type']}" in wanted.get("expose")
        for port in container.ports(one.local)
    )


CONTAINERS: Table[Container] = {
    "ancestor": lambda wanted, one: one.local.image_id in wanted.get("ancestor"),
    "before": lambda wanted, one: _older(wanted, "before", one.made),
    "exited": _exited,
    "expose": _port,
    "health": lambda wanted, one: wanted.equals("health", container.health(one.local)),
    "id": lambda wanted, one: wanted.equals("id", container.container_id(one.task)),
    "is-task": lambda wanted, one: wanted.flag("is-task") == (one.local.plain is None),
    # Isolation modes exist only on Windows. Every container here has "default".
    "isolation": lambda wanted, one: wanted.equals("isolation", "default", ""),
    "label": lambda wanted, one: wanted.labels("label", container_labels(one.task)),
    "name": lambda wanted, one: wanted.matches("name", f"/{task_name(one.task)}", task_name(one.task)),
    "network": lambda wanted, one: (
        wanted.equals("network", *one.networks)
        or wanted.starts("network", *(id for each in one.task.networks if (id := each.network_id) not in PREDEFINED))
    ),
    "publish": _port,
    "since": lambda wanted, one: _newer(wanted, "since", one.made),
    "status": lambda wanted, one: wanted.equals("status", container.status(one.local)),
    "volume": _volume,
}
CONTAINERS_PRUNE: Table[Container] = {
    "label": CONTAINERS["label"],
    "label!": lambda wanted, one: wanted.unlabelled("label!", container_labels(one.task)),
    "until": lambda wanted, one: _until(wanted, one.made),
}


def check_containers(wanted: Filters) -> None:
    """Refuse impossible values, and expand port ranges. Raises InvalidArgument."""
    wanted.one_of("status", container.STATUSES)
    wanted.one_of("health", _HEALTH)
    wanted.flag("is-task")
    for code in wanted.get("exited"):
        if not (code.isascii() and code.lstrip("-").isdigit()):
            raise InvalidArgument.of("filter exited", code, "a whole number is needed")
    for key in ("publish", "expose"):
        if key in wanted:
            wanted.put(key, [port for value in wanted.get(key) for port in _ports(key, value)])


def _ports(key: str, value: str) -> list[str]:
    """PORT[-PORT][/PROTOCOL], expanded to single ports."""
    numbers, _, protocol = value.partition("/")
    first, dash, last = numbers.partition("-")
    last = last if dash else first
    is_known = protocol.lower() in ("", "tcp", "udp", "sctp")
    is_number = all(each.isascii() and each.isdigit() and len(each) < 6 for each in (first, last))
    if is_known and is_number and int(first) <= int(last) < 1 << 16:
        return [f"{number}/{protocol.lower() or 'tcp'}" for number in range(int(first), int(last) + 1)]
    raise InvalidArgument.of(f"filter {key}", value, "PORT or PORT-PORT is needed, with /tcp, /udp or /sctp or without")


# GET /images/json, POST /images/prune


def _image_labels(wanted: Filters, image: Image) -> bool:
    """Match an image's labels. `label=KEY!=VALUE` is equivalent to `label!=KEY=VALUE`."""
    for text in wanted.get("label"):
        name, equals, value = text.partition("=")
        is_there = name.removesuffix("!") in image.labels
        is_so = is_there and (not equals or image.labels[name.removesuffix("!")] == value)
        if is_so == name.endswith("!"):
            return False
    return True


def references(wanted: Filters, names: Iterable[str]) -> list[str]:
    """The image's names that match, with or without their tag or registry. Raises InvalidArgument."""
    if "reference" not in wanted:
        return list(names)
    asked = []
    for value in wanted.get("reference"):
        try:
            asked.append(re2.of_path(value))
        except ValueError as error:
            raise InvalidArgument.of("filter reference", value, f"a pattern with * and ? is needed: {error}") from None
    return [name for name in names if any(each.is_in(form) for each in asked for form in _forms(name))]


def _forms(name: str) -> tuple[str, ...]:
    try:
        known = ImageReference.parse(name)
    except ValueError:
        return (name,)
    return known.familiar, known.familiar_name, str(known), known.name


def _image_made(image: Image) -> int:
    return image.created_at.ToNanoseconds()


IMAGES: Table[Image] = {
    "before": lambda wanted, image: _older(wanted, "before", _image_made(image)),
    "dangling": lambda wanted, image: wanted.flag("dangling") == (not image.references),
    "label": _image_labels,
    "label!": lambda wanted, image: wanted.unlabelled("label!", image.labels),
    "reference": lambda wanted, image: bool(references(wanted, [*image.references, *image.digests])),
    "since": lambda wanted, image: _newer(wanted, "since", _image_made(image)),
    "until": lambda wanted, image: _until(wanted, _image_made(image)),
}
IMAGES_PRUNE: Table[Image] = {
    # `dangling=false` includes images that have names.
    "dangling": lambda wanted, image: wanted.flag("dangling") is False or not image.references,
    "label": _image_labels,
    "label!": IMAGES["label!"],
    "until": IMAGES["until"],
}


# POST /build/prune

BUILD_CACHE: Table[GetBuildCacheResponse] = {
    "until": lambda wanted, cache: _until(wanted, cache.used_at.ToNanoseconds()),
}


# GET /volumes, POST /volumes/prune

VOLUMES: Table[Volume] = {
    "dangling": lambda wanted, volume: wanted.flag("dangling") == is_dangling(volume),
    "driver": lambda wanted, volume: wanted.equals("driver", volume.driver or "local"),
    "label": lambda wanted, volume: wanted.labels("label", volume.labels),
    "name": lambda wanted, volume: wanted.matches("name", volume.name),
}
VOLUMES_PRUNE: Table[Volume] = {
    "all": lambda wanted, volume: bool(wanted.flag("all")) or ANONYMOUS in volume.labels,
    "label": VOLUMES["label"],
    "label!": lambda wanted, volume: wanted.unlabelled("label!", volume.labels),
}


# GET /networks, POST /networks/prune


@dataclass(frozen=True)
class AnyNetwork:
    """A network, and whether it is in use."""

    network: Network
    is_used: bool = False

    @property
    def labels(self) -> Mapping[str, str]:
        """The network's labels."""
        return self.network.spec.annotations.labels


def _is_predefined(network: Network) -> bool:
    return network.spec.ingress or network.id in PREDEFINED


def _scope(wanted: Filters, one: AnyNetwork) -> bool:
    scope = responses.network_scope(one.network)
    return wanted.equals("scope", *(("swarm", "global") if scope == "swarm" else (scope,)))


NETWORKS: Table[AnyNetwork] = {
    "dangling": lambda wanted, one: wanted.flag("dangling") == (not one.is_used and not _is_predefined(one.network)),
    "driver": lambda wanted, one: wanted.equals("driver", one.network.spec.driver.name or "overlay"),
    "id": lambda wanted, one: wanted.matches("id", one.network.id),
    "label": lambda wanted, one: wanted.labels("label", one.labels),
    "name": lambda wanted, one: wanted.matches("name", one.network.spec.annotations.name),
    "scope": _scope,
    "type": lambda wanted, one: wanted.equals("type", "builtin" if _is_predefined(one.network) else "custom"),
}
NETWORKS_PRUNE: Table[AnyNetwork] = {
    "label": NETWORKS["label"],
    "label!": lambda wanted, one: wanted.unlabelled("label!", one.labels),
    "until": lambda wanted, one: _until(wanted, one.network.meta.created_at.ToNanoseconds()),
}


# Objects of the swarm.


def _service_mode(service: Service) -> str:
    return (service.spec.WhichOneof("mode") or "replicated").replace("_", "-")


SERVICES: Table[Service] = {
    "id": lambda wanted, service: wanted.starts("id", service.id),
    "label": lambda wanted, service: wanted.labels("label", service.spec.annotations.labels),
    "mode": lambda wanted, service: wanted.equals("mode", _service_mode(service)),
    "name": lambda wanted, service: wanted.starts("name", service.spec.annotations.name),
    "runtime": lambda wanted, service: wanted.equals("runtime", "container"),
}
NODES: Table[Node] = {
    "id": lambda wanted, node: wanted.starts("id", node.id),
    "label": lambda wanted, node: wanted.labels("label", node.description.engine.labels),
    "membership": lambda wanted, node: wanted.equals("membership", "accepted"),
    "name": lambda wanted, node: wanted.starts("name", node.description.hostname),
    "node.label": lambda wanted, node: wanted.labels("node.label", node.spec.annotations.labels),
    "role": lambda wanted, node: wanted.equals("role", responses.role(node.spec.desired_role)),
}


@dataclass(frozen=True)
class ServiceTask:
    """A task, and whether it matches its service's current spec."""

    task: Task
    is_up_to_date: bool = True


def _task_name(wanted: Filters, one: ServiceTask) -> bool:
    place = f"{one.task.service_annotations.name}.{slot_name(one.task.slot) or one.task.node_id}"
    return wanted.starts("name", place, task_name(one.task))


TASKS: Table[ServiceTask] = {
    "_up-to-date": lambda wanted, one: wanted.flag("_up-to-date") == one.is_up_to_date,
    "desired-state": lambda wanted, one: wanted.equals("desired-state", short_name(one.task.desired_state).lower()),
    "id": lambda wanted, one: wanted.starts("id", one.task.id),
    "label": lambda wanted, one: wanted.labels("label", one.task.service_annotations.labels),
    "name": _task_name,
    "node": lambda wanted, one: wanted.equals("node", one.task.node_id),
    "runtime": lambda wanted, one: wanted.equals("runtime", "container"),
    "service": lambda wanted, one: wanted.equals("service", one.task.service_id),
}
# Secrets and configs.
FILES: Table[Any] = {
    "id": lambda wanted, obj: wanted.starts("id", obj.id),
    "label": lambda wanted, obj: wanted.labels("label", obj.spec.annotations.labels),
    "name": lambda wanted, obj: wanted.starts("name", obj.spec.annotations.name),
    "names": lambda wanted, obj: wanted.equals("names", obj.spec.annotations.name),
}


# GET /events


def _of(kind: str) -> Callable[[Filters, Event], bool]:
    return lambda wanted, event: event.type == kind and wanted.starts(kind, event.id, event.attributes.get("name", ""))


def _event_image(wanted: Filters, event: Event) -> bool:
    """Match the `image` filter: by image name, with or without its tag, and for image events also by id."""
    if event.type == "image":
        return wanted.equals("image", event.id, *_forms(event.attributes.get("name", "")))
    name = event.attributes.get("image", "")
    return event.type == "container" and bool(name) and wanted.equals("image", name, *_forms(name))


EVENTS: Table[Event] = {
    "config": _of("config"),
    "container": _of("container"),
    # flota emits no daemon or plugin events.
    "daemon": _of("daemon"),
    "event": lambda wanted, event: wanted.equals("event", event.action, event.action.partition(":")[0]),
    "image": _event_image,
    "label": lambda wanted, event: wanted.labels("label", event.attributes),
    "network": _of("network"),
    "node": _of("node"),
    "plugin": _of("plugin"),
    "scope": lambda wanted, event: wanted.equals("scope", event.scope),
    "secret": _of("secret"),
    "service": _of("service"),
    "type": lambda wanted, event: wanted.equals("type", event.type),
    "volume": _of("volume"),
}
