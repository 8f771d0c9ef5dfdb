"""Index keys that find the services that claim a given host or volume name, or an overlapping one."""

from collections.abc import Hashable, Iterable, Iterator
from typing import NamedTuple

from flota.specs.access.ownership import STACK
from flota.specs.routing.catalog import can_be_asked
from flota.specs.rules.mounts import TEMPLATE
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

# Only every fourth beginning of a name is indexed, which saves memory and finds a few candidates more.
_STEP = 4
# The index compares only this many characters, so that a very long name has no more keys.
_LONGEST = 256


class VolumeName(NamedTuple):
    """A volume's name, or the prefix before its first template, which may expand to anything."""

    text: str
    is_prefix: bool = False

    def overlaps(self, other: VolumeName) -> bool:
        return (
            self.text == other.text
            or (self.is_prefix and other.text.startswith(self.text))
            or (other.is_prefix and self.text.startswith(other.text))
        )


def volume_name(spec: ServiceSpec, mount: Mount) -> VolumeName:
    """Return as much of a volume's name as is known before a task exists."""
    text = TEMPLATE.sub(lambda found: spec.annotations.name if found[1] == "Service.Name" else found[0], mount.source)
    before, template, _ = text.partition("{{")
    return VolumeName(before.strip(), bool(template))


def volume_keys(service: Service) -> Iterable[Hashable]:
    """Return the service's keys in the index "volume_name"."""
    keys: set[Hashable] = set()
    for mount in service.spec.task.container.mounts:
        if mount.type == Mount.TYPE_VOLUME and (name := volume_name(service.spec, mount)).text:
            name = _shortened(name)
            keys.add(name)
            keys.update(name.text[:end] for end in range(0, len(name.text) + 1, _STEP))
    return keys or ()


def overlapping_volumes(name: VolumeName) -> Iterator[Hashable]:
    """Yield the keys under which "volume_name" has every name that overlaps `name`."""
    name = _shortened(name)
    yield name.text[: len(name.text) // _STEP * _STEP] if name.is_prefix else name
    for end in range(1, len(name.text) + 1):
        yield VolumeName(name.text[:end], True)


def _shortened(name: VolumeName) -> VolumeName:
    return name if len(name.text) <= _LONGEST else VolumeName(name.text[:_LONGEST], True)


def host_keys(service: Service) -> Iterable[Hashable]:
    """Return the service's keys in the index "route_host": its stack with each host, and with the host's domains."""
    stack = service.spec.annotations.labels.get(STACK, "")
    keys: set[Hashable] = set()
    for route in service.spec.routes:
        keys.add((stack, "is", route.host))
        keys.update((stack, "within", domain) for domain in ("", *_domains(route.host)))
    return keys or ()


def overlapping_hosts(stack: str, host: str) -> Iterator[Hashable]:
    """Yield the keys under which "route_host" has every route of `stack` that shares requests with `host`."""
    yield stack, "is", host
    if not host or host.startswith("*."):
        yield stack, "within", host[1:]
    for domain in _domains(host):
        yield stack, "is", f"*{domain}"


def auth_keys(service: Service) -> Iterable[Hashable]:
    """Return the service's keys in the index "auth_host"."""
    return auth_hosts(service.spec) or ()


def auth_hosts(spec: ServiceSpec) -> set[Hashable]:
    """Return the keys of the names under which forward auth can reach a service."""
    if not can_be_asked(spec):
        return set()
    stack = spec.annotations.labels.get(STACK, "")
    return {
        *(("alias", stack, alias.lower()) for network in spec.task.networks for alias in network.aliases),
        ("name", spec.annotations.name.lower()),
        *(("route", route.host) for route in spec.routes),
    }


def _domains(host: str) -> list[str]:
    return [host[start:] for start, character in enumerate(host) if character == "."]
