"""Answers queries for the cluster's own names; others go to an upstream server. Pure except for the shuffle.

A container sees the names on its own networks. If several stacks use a name there, the container's own stack wins, or
else the stack that had the name first. The answer comes from the container's first network on which that stack has the
name.
"""

import ipaddress
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from random import Random

from flota.overlay.desired.assignments import Model
from flota.overlay.desired.dns_records import NameTable, Stacks, names_of_all_tasks, virtual_addresses
from flota.overlay.dns import wire
from flota.specs.containers.links import parse_link
from flota.specs.networks.network_options import CEDED_CLAIM, DNS_CACHE_TIMEOUT, DNS_TTL
from flota.v1.objects_pb2 import Task

# A container's link aliases: alias → (network ID, target name on that network).
type Links = Mapping[str, Sequence[tuple[str, str]]]

# Size of the record cache, in names; when it is full, it is cleared.
_MAX_CACHED_NAMES = 4096
# The record types that say where a name leads. For its own names, the swarm alone answers them.
_ADDRESS_KINDS = frozenset((wire.A, wire.AAAA, wire.ANY, wire.PTR, wire.CNAME, wire.SVCB, wire.HTTPS))


@lru_cache(maxsize=65536)
def _record(address: str) -> bytes:
    return wire.address_record(address, DNS_TTL)


def _records(kind: int, addresses: Iterable[str]) -> list[bytes]:
    if kind == wire.A:
        return [_record(address) for address in addresses if ":" not in address]
    if kind == wire.AAAA:
        return [_record(address) for address in addresses if ":" in address]
    if kind == wire.ANY:
        return [_record(address) for address in addresses]
    return []


def may_be_public(question: wire.Question, answer: bytes) -> bool:
    """Whether upstream servers may have records that the swarm's `answer` lacks: an alias can be a real domain."""
    if question.kind in _ADDRESS_KINDS or wire.has_records(answer):
        return False
    return "." in _service_name(question.name).removeprefix("tasks.")


def _service_name(name: str) -> str:
    """Return NAME of `_PORT._PROTOCOL.NAME`, or else the whole name."""
    return name.split(".", 2)[-1] if name.startswith("_") else name


def links_of(task: Task) -> Links:
    """Return the link aliases of all of a task's networks, in lower case."""
    links: dict[str, list[tuple[str, str]]] = {}
    for place in task.networks:
        for name, alias in map(parse_link, place.links):
            links.setdefault(alias.lower(), []).append((place.network_id, name.lower()))
    return links


class Resolver:
    """Names as seen by tasks on this node. `random` shuffles the answers."""

    def __init__(self, model: Model, random: Random) -> None:
        self.model = model
        self._shuffle: Callable[[list[bytes]], None] = random.shuffle
        # The record cache, valid for this revision of the model.
        self._revision = -1
        self._records: dict[tuple[int, str, tuple[str, ...], str], list[bytes] | None] = {}
        self._seeing_starting_tasks: set[str] = set()
        # By task id: the task, and whether it has a health check.
        self._replicas: dict[str, tuple[Task, bool]] = {}
        # When each address record was last part of an answer.
        self._answered_at: dict[bytes, float] = {}

    def use(self, model: Model) -> None:
        """Answer from another model."""
        self.model, self._revision = model, -1

    def cached_tasks(self) -> list[str]:
        """The ids of the tasks that get no traffic, but whose addresses a client may still have in its cache."""
        expired = time.monotonic() - DNS_CACHE_TIMEOUT
        self._answered_at = {record: at for record, at in self._answered_at.items() if at > expired}
        if not self._answered_at:
            return []
        return [
            peer.task_id
            for network_id in self.model.networks
            for peer in self.model.peers(network_id)
            if not peer.ready
            and any(_record(address.partition("/")[0]) in self._answered_at for address in peer.addresses)
        ]

    def add_own_name(self, task: Task, *, is_checked: bool) -> None:
        """Resolve the task's service name to the task's own address if needed, as Compose does.

        A service's only replica may bind to that name. A health check may connect to the name before the task is ready.
        """
        self._replicas[task.id] = task, is_checked

    def remove_own_name(self, task_id: str) -> None:
        self._replicas.pop(task_id, None)

    @contextmanager
    def with_own_name(self, task: Task, *, is_checked: bool) -> Iterator[None]:
        """Like `add_own_name`, until the block completes. A stopping worker cancels it, and must answer as before."""
        self.add_own_name(task, is_checked=is_checked)
        yield
        self.remove_own_name(task.id)

    @contextmanager
    def with_starting_tasks(self, task_id: str) -> Iterator[None]:
        """During the block, answers to this task include the starting tasks of its own service.

        A task counts as starting until it listens, and its program may look up itself and its peers before then.
        """
        self._seeing_starting_tasks.add(task_id)
        try:
            yield
        finally:
            self._seeing_starting_tasks.discard(task_id)

    def answer(
        self,
        question: wire.Question,
        networks: Sequence[str],
        limit: int | None,
        links: Links | None = None,
        task_id: str = "",
    ) -> bytes | None:
        """Return the answer for a task on `networks`, or None if the query must go upstream.

        `limit` is the maximum size in bytes; None means TCP.
        """
        if question.record_class not in (wire.IN, wire.ANY):
            return None
        if question.kind == wire.PTR:
            return self._reverse(question, networks, limit)
        stack = self._stack_of(task_id, networks)
        if question.kind == wire.SRV:
            service = _service_name(question.name)
            places = self._find(question.name, networks, NameTable.service, self._holders(service, networks, stack))
            if places is None:
                return None
            records = [wire.service_record(target, port, DNS_TTL) for target, port in places]
            self._shuffle(records)
            return wire.reply(question, wire.NOERROR, records, limit)
        known = self._linked(question, links, stack) if links else None
        if known is None:
            known = self._known(question.kind, question.name, networks, stack)
        if known is None:
            # With neither saved names nor a full assignment, an unknown name may still exist: avoid NXDOMAIN.
            if not self.model.complete and "." not in question.name:
                return wire.reply(question, wire.SERVFAIL)
            return None
        self._answered_at.update(dict.fromkeys(known, time.monotonic()))
        if task_id in self._seeing_starting_tasks:
            known = [*known, *_records(question.kind, self._starting_tasks(question.name, networks, task_id))]
        if len(known) > 1:
            known = known.copy()
            self._shuffle(known)
        if (replica := self._replicas.get(task_id)) is not None:
            known = self._with_itself(question, known, *replica)
        return wire.reply(question, wire.NOERROR, known, limit)

    def starting_hosts(self, name: str, networks: Sequence[str], links: Links) -> frozenset[str]:
        """Return the addresses of the starting tasks whose hostname `name` resolves to a virtual address."""
        places = list(self._places(name, networks))
        for network_id, target in links.get(name, ()):
            places += self._places(target, [network_id])
        return frozenset(address for table, local_name in places for address in table.starting_hosts(local_name))

    def is_declared(self, name: str, networks: Sequence[str], links: Links) -> bool:
        """Whether a user has written this name out, unlike a generated one such as `web.NETWORK` or `web.1`."""
        declared = set(links)
        for network_id in networks:
            for service in self.model.services(network_id):
                declared.update(service.aliases)
            for peer in self.model.peers(network_id):
                declared.update(peer.aliases, (peer.hostname, peer.service_name or peer.task_name))
        return _service_name(name) in map(str.lower, declared)

    def _with_itself(self, question: wire.Question, known: list[bytes], task: Task, is_checked: bool) -> list[bytes]:
        """If the query is for the task's own service, put the task's address first and drop the virtual address."""
        for place in task.networks:
            peers, services = self.model.by_id(place.network_id)
            own, service = peers.get(task.id), services.get(task.service_id)
            if service is None or not (service.single_replica or (is_checked and not (own and own.ready))):
                continue
            virtual = _records(question.kind, virtual_addresses(service))
            if virtual or own is None:
                is_own = any(record in known for record in virtual)
            else:
                names = {name for name in names_of_all_tasks(own, service) if not name.startswith("tasks.")}
                is_own = any(local_name in names for _, local_name in self._places(question.name, [place.network_id]))
            if is_own and (itself := _records(question.kind, (one.partition("/")[0] for one in place.addresses))):
                return [*itself, *(record for record in known if record not in virtual and record not in itself)]
        return known

    def _starting_tasks(self, name: str, networks: Sequence[str], task_id: str) -> list[str]:
        """If `name` resolves to the tasks of the client's own service, return the addresses of its starting tasks."""
        for network_id in networks:
            peers, services = self.model.by_id(network_id)
            if (own := peers.get(task_id)) is None:
                continue
            names = names_of_all_tasks(own, services.get(own.service_id))
            if any(local_name in names for _, local_name in self._places(name, [network_id])):
                starting = (peer for peer in peers.values() if peer.starting and peer.service_id == own.service_id)
                return [address.partition("/")[0] for peer in starting if not peer.ready for address in peer.addresses]
        return []

    def _stack_of(self, task_id: str, networks: Sequence[str]) -> str:
        # A plain loop for speed, because every query runs this code.
        for network_id in networks:
            if (peer := self.model.by_id(network_id)[0].get(task_id)) is not None:
                return peer.stack
        return ""

    def _holders(self, name: str, networks: Sequence[str], own: str) -> set[str]:
        """Return the stacks whose records answer a query from stack `own`.

        That is `own` if it uses the name, or else the stack that claimed the name first. A tie returns several stacks.
        """
        places = list(self._places(name, networks))
        services = [claim for table, local_name in places for claim in table.claims(local_name)]
        hosts = [claim for table, local_name in places for claim in table.claims(local_name, as_hostname=True)]
        if any(stack == own for _, stack in services + hosts):
            return {own}
        first = min((since for since, _ in services + hosts), default=0)
        return {stack for since, stack in services + hosts if since == first != CEDED_CLAIM}

    def _linked(self, question: wire.Question, links: Links, stack: str) -> list[bytes] | None:
        """Return the records of the containers that are linked under this alias, or None if none of them exists."""
        found = (self._known(question.kind, name, [network], stack) for network, name in links.get(question.name, ()))
        answers = [records for records in found if records is not None]
        return [*dict.fromkeys(record for records in answers for record in records)] if answers else None

    def _known(self, kind: int, name: str, networks: Sequence[str], stack: str) -> list[bytes] | None:
        """Return a name's address records, or None if it is not a cluster name.

        The result is cached until the model changes, so callers must not modify it.
        """
        if self._revision != self.model.revision or len(self._records) >= _MAX_CACHED_NAMES:
            self._records.clear()
            self._revision = self.model.revision
        key = (kind, name, tuple(networks), stack)
        try:
            return self._records[key]
        except KeyError:
            holders = self._holders(name, networks, stack)
            addresses = self._find(name, networks, NameTable.lookup, holders)
            if addresses is None:
                # Try hostnames last, so that they never hide a service on any of the networks.
                addresses = self._find(name, networks, NameTable.host, holders)
            records = None if addresses is None else _records(kind, addresses)
            self._records[key] = records
            return records

    def _find[T](
        self, name: str, networks: Sequence[str], look_up: Callable[[NameTable, str, Stacks], T | None], stacks: Stacks
    ) -> T | None:
        found = (look_up(table, local_name, stacks) for table, local_name in self._places(name, networks))
        return next((one for one in found if one is not None), None)

    def _places(self, name: str, networks: Sequence[str]) -> Iterator[tuple[NameTable, str]]:
        """Yield (table, name) for each network, and also the name without its `.NETWORK` suffix if it has one."""
        for network_id in networks:
            table = self.model.names(network_id)
            if table is None:
                continue
            yield table, name
            network = self.model.networks.get(network_id)
            suffix = f".{network.spec.annotations.name.lower()}" if network else ""
            if len(suffix) > 1 and name.endswith(suffix):
                yield table, name[: -len(suffix)]

    def _reverse(self, question: wire.Question, networks: Sequence[str], limit: int | None) -> bytes | None:
        address = wire.reverse_address(question.name)
        if address is None:
            return None
        for network_id in networks:
            table = self.model.names(network_id)
            network = self.model.networks.get(network_id)
            name = table.reverse(address) if table else None
            if name is not None:
                full = f"{name}.{network.spec.annotations.name}" if network else name
                return wire.reply(question, wire.NOERROR, [wire.name_record(full, DNS_TTL)], limit)
            if network is not None and self._within(address, [ipam.subnet for ipam in network.ipam]):
                return wire.reply(question, wire.NXDOMAIN)
        return None

    @staticmethod
    def _within(address: str, subnets: Iterable[str]) -> bool:
        parsed = ipaddress.ip_address(address)
        return any(parsed in ipaddress.ip_network(subnet, strict=False) for subnet in subnets if subnet)
