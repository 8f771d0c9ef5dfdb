"""The filters of the list, prune and events endpoints, with their predicates. Pure.

The tables that the command line shares are in flota.specs.docker_api. Endpoints resolve values first:
`before=CONTAINER` to the container's creation time, `ancestor=IMAGE` to the ids of derived images, and an id prefix to
the full id.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from flota.base.wall_time import wall_time_ns
from flota.docker_api.translation import container
from flota.docker_api.translation.events import Event
from flota.rpc.errors import InvalidArgument
from flota.specs.containers.container_labels import container_labels
from flota.specs.docker_api import image_filters
from flota.specs.docker_api.filters import FilterValues, Table
from flota.specs.docker_api.swarm_filters import NETWORKS, VOLUMES, AnyNetwork
from flota.specs.docker_api.values import parse_moment
from flota.specs.networks.network_options import PREDEFINED
from flota.specs.syntax.patterns import Pattern
from flota.specs.task_states import is_terminal, task_name
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.local_pb2 import GetBuildCacheResponse, Image
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Volume

_HEALTH = ("none", "starting", "healthy", "unhealthy")


def _older(wanted: FilterValues, key: str, made: int) -> bool:
    return all(made < int(moment) for moment in wanted.get(key))


def _newer(wanted: FilterValues, key: str, made: int) -> bool:
    return all(made > int(moment) for moment in wanted.get(key))


def until_of(wanted: FilterValues) -> int | None:
    """Return the time of the filter `until` in Unix nanoseconds, or None without one. Raises InvalidArgument."""
    values = wanted.get("until")
    if len(values) > 1:
        raise wanted.invalid("until", ", ".join(values), "one moment is needed")
    try:
        return parse_moment(values[0], wall_time_ns()) if values else None
    except ValueError:
        needed = "a duration (24h), a date (2026-01-31T12:00:00Z) or Unix seconds are needed"
        raise wanted.invalid("until", values[0], needed) from None


def _until(wanted: FilterValues, made: int) -> bool:
    moment = until_of(wanted)
    return moment is None or made <= moment


# GET /containers/json, POST /containers/prune


@dataclass(frozen=True)
class Container:
    """A container of this machine, with the names of the networks it is on."""

    local: container.Local
    networks: tuple[str, ...] = ()

    @property
    def task(self) -> Task:
        return self.local.task

    @property
    def made(self) -> int:
        """The creation time in Unix nanoseconds."""
        return self.task.meta.created_at.ToNanoseconds()


def _exited(wanted: FilterValues, one: Container) -> bool:
    has_ended = is_terminal(one.task) and container.status(one.local) != "created"
    return wanted.equals("exited", str(one.task.status.container.exit_code) if has_ended else "")


def _volume(wanted: FilterValues, one: Container) -> bool:
    return wanted.equals(
        "volume", *(text for each in one.task.spec.container.mounts for text in (each.source, each.target))
    )


def _port(wanted: FilterValues, one: Container) -> bool:
    """As in Docker, match a published port against `publish`, or a container port against `expose`."""
    return any(
        (port.get("PublicPort") and f"{port['PublicPort']}/{port['Type']}" in wanted.get("publish"))
        or f"{port['PrivatePort']}/{port['Type']}" in wanted.get("expose")
        for port in container.ports(one.local)
    )


CONTAINERS: Table[Container] = {
    "ancestor": lambda wanted, one: one.local.image_id in wanted.get("ancestor"),
    "annotation": lambda wanted, one: wanted.labels("annotation", container.annotations(one.local)),
    "before": lambda wanted, one: _older(wanted, "before", one.made),
    "exited": _exited,
    "expose": _port,
    "health": lambda wanted, one: wanted.is_word("health", container.health(one.local)),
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
    "status": lambda wanted, one: wanted.is_word("status", container.status(one.local)),
    "volume": _volume,
}
CONTAINERS_PRUNE: Table[Container] = {
    "label": CONTAINERS["label"],
    "label!": lambda wanted, one: wanted.unlabelled("label!", container_labels(one.task)),
    "until": lambda wanted, one: _until(wanted, one.made),
}


def check_containers(wanted: FilterValues) -> None:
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


def references(wanted: FilterValues, names: Iterable[str]) -> list[str]:
    """The image's names that match, with or without their tag or registry. Raises InvalidArgument."""
    if "reference" not in wanted:
        return list(names)
    asked = []
    for value in wanted.get("reference"):
        try:
            asked.append(glob_pattern(value))
        except ValueError as error:
            raise InvalidArgument.of("filter reference", value, f"a pattern with * and ? is needed: {error}") from None
    return [
        name for name in names if any(each.is_in(form) for each in asked for form in image_filters.name_forms(name))
    ]


def _image_made(image: Image) -> int:
    return image.created_at.ToNanoseconds()


IMAGES: Table[Image] = {
    "before": lambda wanted, image: _older(wanted, "before", _image_made(image)),
    **image_filters.IMAGE_PROPERTIES,
    "label!": lambda wanted, image: wanted.unlabelled("label!", image.labels),
    "reference": lambda wanted, image: bool(references(wanted, [*image.references, *image.digests])),
    "since": lambda wanted, image: _newer(wanted, "since", _image_made(image)),
    "until": lambda wanted, image: _until(wanted, _image_made(image)),
}
IMAGES_PRUNE: Table[Image] = {
    # `dangling=false` includes images that have names.
    "dangling": lambda wanted, image: wanted.flag("dangling") is False or not image.references,
    "label": IMAGES["label"],
    "label!": IMAGES["label!"],
    "until": IMAGES["until"],
}


# POST /build/prune

BUILD_CACHE: Table[GetBuildCacheResponse] = {
    "until": lambda wanted, cache: _until(wanted, cache.used_at.ToNanoseconds()),
}


# POST /volumes/prune

VOLUMES_PRUNE: Table[Volume] = {
    "all": lambda wanted, volume: bool(wanted.flag("all")) or ANONYMOUS in volume.labels,
    "label": VOLUMES["label"],
    "label!": lambda wanted, volume: wanted.unlabelled("label!", volume.labels),
}


# POST /networks/prune

NETWORKS_PRUNE: Table[AnyNetwork] = {
    "label": NETWORKS["label"],
    "label!": lambda wanted, one: wanted.unlabelled("label!", one.labels),
    "until": lambda wanted, one: _until(wanted, one.network.meta.created_at.ToNanoseconds()),
}


# GET /events


def _of(kind: str) -> Callable[[FilterValues, Event], bool]:
    return lambda wanted, event: event.type == kind and wanted.starts(kind, event.id, event.attributes.get("name", ""))


def _event_image(wanted: FilterValues, event: Event) -> bool:
    """Match the `image` filter: by image name, with or without its tag, and for image events also by id."""
    if event.type == "image":
        return wanted.equals("image", event.id, *image_filters.name_forms(event.attributes.get("name", "")))
    name = event.attributes.get("image", "")
    return event.type == "container" and bool(name) and wanted.equals("image", name, *image_filters.name_forms(name))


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


def glob_pattern(text: str) -> Pattern:
    """Translate a glob for RE2. As in Go's path.Match, * and ? do not match a slash. Raises ValueError."""
    made, position = "", 0
    while position < len(text):
        letter = text[position]
        position += 1
        if letter in "*?":
            made += "[^/]" + ("*" if letter == "*" else "")
        elif letter == "[":
            end = text.find("]", position + 1)
            if end < 0:
                raise ValueError("a ] is missing")
            made += text[position - 1 : end + 1]
            position = end + 1
        elif letter == "\\":
            if position == len(text):
                raise ValueError("it ends too early")
            made += _escaped(text[position])
            position += 1
        else:
            made += _escaped(letter)
    return Pattern(f"^(?:{made})$")


def _escaped(letter: str) -> str:
    return letter if letter.isalnum() or not letter.isascii() else f"\\{letter}"
