"""Finds the services that form a quorum together. Pure.

Only declared quorums affect tasks. Services that merely look like members get advice.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.services.quorums import declared_quorum
from flota.specs.services.replicas import has_one_replica
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Service

# Turns each byte that cannot be part of a name into a space. This is several times faster than a regular expression.
_SEPARATORS = bytes(byte if chr(byte).isalnum() or byte in b"_-" else ord(" ") for byte in range(256))
# Only the start of a config is searched for names, because the search runs on the leader's event loop.
_SEARCHED_BYTES = 8192


def peer_services(service: Service, tables: ReadTables) -> list[Service]:
    """Return the other services that declare the same quorum, by name."""
    quorum = declared_quorum(service.spec)
    if quorum is None:
        return []
    return _by_name(other for other in tables.services.by("quorum", quorum) if other.id != service.id)


async def apparent_quorums(services: Iterable[Service], tables: ReadTables) -> list[list[Service]]:
    """Return the groups of services that have one stack, one image, a volume each, and each other's names."""
    alike: dict[tuple[str, str], list[Service]] = {}
    for service in services:
        spec = service.spec
        if spec.task.container.mounts and has_one_replica(spec):
            image = spec.task.container.image.partition("@")[0]
            alike.setdefault((spec.annotations.labels.get(STACK, ""), image), []).append(service)
    quorums: list[list[Service]] = []
    for group in alike.values():
        if len(group) > 1:
            candidates = _with_own_storage(group)
            quorums += _naming_each_other(candidates, await _named_services(candidates, tables))
    return quorums


def _with_own_storage(services: Sequence[Service]) -> list[Service]:
    """Return the services that have a volume to themselves, or a bind mount, which differs from node to node."""
    writers = Counter(source for service in services for source in claims_of(service.spec).written.sources)
    return [
        service
        for service in services
        if claims_of(service).binds.written.mounts
        or any(writers[source] == 1 for source in claims_of(service.spec).written.sources)
    ]


async def _named_services(services: Sequence[Service], tables: ReadTables) -> dict[str, set[str]]:
    """Map the id of each service to the ids of the others that it names. Yields to the event loop in between."""
    owners = {name.encode(): service.id for service in services for name in _host_names(service)}
    named: dict[str, set[str]] = {}
    for service in services:
        named[service.id] = {owners[word] for word in _words(service, tables) if word in owners} - {service.id}
        await asyncio.sleep(0)
    return named


def _naming_each_other(services: Sequence[Service], named: Mapping[str, set[str]]) -> Iterator[list[Service]]:
    """Yield each service that is named by one that it names, together with all that it names."""
    ungrouped = {service.id: service for service in services}
    for service in _by_name(services):
        others = [other for other in named[service.id] if other in ungrouped]
        if service.id in ungrouped and any(service.id in named[other] for other in others):
            yield _by_name(map(ungrouped.pop, (service.id, *others)))


def _host_names(service: Service) -> set[str]:
    task = service.spec.task
    aliases = (alias for attachment in task.networks for alias in attachment.aliases)
    return {name.partition(".")[0] for name in (service.spec.annotations.name, task.container.hostname, *aliases)}


def _words(service: Service, tables: ReadTables) -> set[bytes]:
    """Return the words of the service's command, environment and configs."""
    container = service.spec.task.container
    texts = [text.encode() for text in (*container.command, *container.args, *container.env)]
    for reference in container.configs:
        if (config := tables.configs.get(reference.config_id)) is not None:
            texts.append(config.spec.data[:_SEARCHED_BYTES])
    return set(b" ".join(texts).translate(_SEPARATORS).split())


def _by_name(services: Iterable[Service]) -> list[Service]:
    return sorted(services, key=lambda service: service.spec.annotations.name)
