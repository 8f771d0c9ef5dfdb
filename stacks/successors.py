"""Passes the entries that no file has named (see unnamed.py) to the service that takes another one's place. Pure."""

from collections.abc import Iterable, Set
from typing import NamedTuple

from flota.specs.volumes.claims import claims_of
from flota.stacks import unnamed
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import EndpointSpec, PortConfig


class Former(NamedTuple):
    """A service that a deploy prunes, or only the ports that it takes from one, with the entries that must not end."""

    id: str
    spec: ServiceSpec
    entries: Set[str]


def program_of(spec: ServiceSpec) -> tuple[object, ...]:
    """Return a key that is equal for services with the same command and image, in any version."""
    container = spec.task.container
    return _repository(container.image), *container.command, *container.args


def _repository(image: str) -> tuple[str, str]:
    folder, _, name = image.partition("@")[0].rpartition("/")
    return folder, name.partition(":")[0]


def vacated_ports(live: ServiceSpec, wanted: ServiceSpec) -> ServiceSpec:
    """Return a spec with only those restricted ports of `live` whose numbers `wanted` does not publish."""
    kept = set(map(_number, wanted.endpoint.ports))
    ports = (port for port in live.endpoint.ports if port.allow and _number(port) not in kept)
    return ServiceSpec(endpoint=EndpointSpec(ports=ports))


def inherit(spec: ServiceSpec, live: Service | None, formers: Iterable[Former]) -> list[str]:
    """Add the protections of the formers to `spec`, and return them. `live` is None if the deploy adds the service.

    A renamed service gets all of them, also if it has waited for its former self. Any other gets
    the `allow` of the published ports that it takes over.
    """
    kept = []
    for id, former, entries in formers:
        is_new = live is None or id in live.undeclared_writers
        if is_new and (program_of(spec) == program_of(former) or _sources(spec) & _sources(former)):
            kept += unnamed.keep(spec, former, unnamed.protections(entries) - unnamed.entries_of(spec))
            continue
        restricted = {_number(one): one for one in former.endpoint.ports if unnamed.port_entry(one) in entries}
        own = set(map(_number, live.spec.endpoint.ports)) if live is not None and restricted else set()
        for port in spec.endpoint.ports if restricted else ():
            if port.published_port and not port.allow and _number(port) in restricted and _number(port) not in own:
                port.allow[:] = restricted[_number(port)].allow
                kept.append(unnamed.port_entry(port))
    return kept


def _number(port: PortConfig) -> tuple[int, int]:
    return port.protocol, port.published_port


def _sources(spec: ServiceSpec) -> set[str]:
    return claims_of(spec).reusable.written.sources
