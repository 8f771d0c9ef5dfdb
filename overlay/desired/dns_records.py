"""DNS records of one network. Pure; updated peer by peer.

For a service `web` of stack `shop` (service name `shop_web`, alias `web`), the names resolve as follows:

    shop_web, web, web.shop           its virtual address, or its ready tasks when it has none (dnsrr)
    tasks.shop_web, tasks.web         its ready tasks
    shop_web.3, web.3                 the ready task in slot 3, or else the starting task in that slot
    node-3 (the task's hostname)      the ready tasks with that hostname, or else the starting ones; the names above
                                      take precedence while they have a virtual address or a ready task
    shop_web.3.ID (the task's name)   that task, ready or not; a standalone container only while it is ready
    each of these with .NETWORK       the same, for a name that exists on several of the client's networks

SRV records give the ports, with the ready tasks' names as targets. `web` lists all published ports, and
`_http._tcp.web` lists the port named `http`. An unnamed port uses its number as its name.

Several stacks may use the same name. `claims` lists them, and a query can be limited to some stacks (resolver.py).
Names are compared in lower case. A known name without ready tasks gets an empty answer, and an unknown name gets
NXDOMAIN.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import cache, lru_cache
from typing import NamedTuple

from flota.specs.ids import container_id
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import EndpointSpec, PortConfig

# Peer changes are applied on the next query, or once this many are pending. Applying them takes a few milliseconds.
_MAX_CHANGED = 256
# The claim time of a task whose service no longer has the name. It sorts after all real claims.
_GIVEN_UP = 1 << 64
# The stacks whose DNS records are visible; None means all.
type Stacks = Container[str] | None


class ServicePort(NamedTuple):
    """A service's port. `protocol` is tcp, udp or sctp, as in SRV names. `target` is the port that tasks listen on."""

    name: str
    protocol: str
    target: int


class NameTable:
    """The names of one network."""

    def __init__(self) -> None:
        self._tasks: dict[str, dict[str, tuple[str, ...]]] = {}
        self._virtual: dict[str, dict[str, tuple[str, ...]]] = {}
        self._reverse: dict[str, dict[str, str]] = {}
        # `_ports` holds the ports of each service name. `_ready` holds the names of the ready tasks behind each DNS
        # name.
        self._ports: dict[str, dict[str, Callable[[], tuple[ServicePort, ...]]]] = {}
        self._ready: dict[str, dict[str, str]] = {}
        # Task addresses by hostname, starting tasks by slot name, and starting tasks by hostname.
        self._hosts: dict[str, dict[str, tuple[str, ...]]] = {}
        self._starting: dict[str, dict[str, tuple[str, ...]]] = {}
        self._starting_hosts: dict[str, dict[str, tuple[str, ...]]] = {}
        # Pending changes by task ID: (peer in the tables, current peer). None means that the peer is absent.
        self._changed: dict[str, tuple[NetworkPeer | None, NetworkPeer | None]] = {}
        # `_owners` maps a task or service ID to (stack, service). `_claims` has each service's `name_claims`.
        self._owners: dict[str, tuple[str, str]] = {}
        self._claims: dict[str, Mapping[str, int]] = {}

    def claims(self, name: str, *, as_hostname: bool = False) -> Iterator[tuple[int, str]]:
        """Yield (claim time, stack) for each service and task that uses a name. A lower number is earlier."""
        self._take_changes()
        tables = (self._hosts,) if as_hostname else (self._virtual, self._tasks)
        keys = ("",) if as_hostname else (name, name.removeprefix("tasks."), name.rpartition(".")[0] or name)
        for stack, service_id in {self._owners[owner] for table in tables for owner in table.get(name, ())}:
            # Standalone containers get the earliest claim, because only admins can attach them.
            since = self._claims.get(service_id, {}) if service_id else dict.fromkeys(keys, 0)
            yield next((since[key] for key in keys if key in since), _GIVEN_UP), stack

    def _of[T](self, table: dict[str, dict[str, T]], name: str, stacks: Stacks) -> dict[str, T] | None:
        """A name's entries by owner, limited to `stacks`; None if there are none."""
        found = table.get(name)
        if found is None or stacks is None:
            return found
        return {owner: value for owner, value in found.items() if self._owners[owner][0] in stacks} or None

    def lookup(self, name: str, stacks: Stacks = None) -> tuple[str, ...] | None:
        """Return the addresses of a lower-case name: () if it has no ready task, None if the name is unknown."""
        self._take_changes()
        virtual, tasks = self._of(self._virtual, name, stacks), self._of(self._tasks, name, stacks)
        if virtual:
            addresses = tuple(sorted({address for of in virtual.values() for address in of}))
            if addresses:
                # A service created before IPv6 virtual addresses existed resolves to its tasks' IPv6 addresses.
                alone = all(":" not in address for address in addresses)
                return (*addresses, *(one for of in (tasks or {}).values() for one in of if alone and ":" in one))
        if tasks is None:
            return None if virtual is None else ()
        starting = self._of(self._starting_hosts, name, stacks) or self._of(self._starting, name, stacks)
        return _all(tasks) or _all(starting or {})

    def host(self, name: str, stacks: Stacks = None) -> tuple[str, ...] | None:
        """Like `lookup`, but for a task's hostname."""
        self._take_changes()
        tasks = self._of(self._hosts, name, stacks)
        return None if tasks is None else _all(tasks) or _all(self._of(self._starting_hosts, name, stacks) or {})

    def starting_hosts(self, name: str) -> tuple[str, ...]:
        """Return the starting tasks with this hostname, if it also names a service without a ready task."""
        self._take_changes()
        if name not in self._starting_hosts or name not in self._virtual:
            return ()
        ready = {self._owners[task_id] for task_id in self._ready.get(name, ())}
        hosts = self._starting_hosts[name]
        return _all({task_id: hosts[task_id] for task_id in hosts if self._owners[task_id] not in ready})

    def service(self, name: str, stacks: Stacks = None) -> list[tuple[str, int]] | None:
        """Return the SRV targets (task name, port) for a lower-case name or for `_PORT._PROTOCOL.NAME`.

        Returns None if the name is unknown, and [] if the service has no ready task or publishes no such port.
        """
        self._take_changes()
        asked, protocol = "", ""
        if name.startswith("_"):
            asked, _, rest = name.partition(".")
            protocol, _, name = rest.partition(".")
            if not protocol.startswith("_"):
                return None
        if not (self._of(self._tasks, name, stacks) or self._of(self._virtual, name, stacks)):
            return None
        numbers = {
            port.target
            for ports in (self._of(self._ports, name, stacks) or {}).values()
            for port in ports()
            if not asked or (f"_{port.name}", f"_{port.protocol}") == (asked, protocol)
        }
        ready = self._of(self._ready, name, stacks) or {}
        return [(task, number) for task in ready.values() for number in sorted(numbers)]

    def reverse(self, address: str) -> str | None:
        """The name of the task or service that has an address."""
        self._take_changes()
        owners = self._reverse.get(address)
        return next(iter(owners.values())) if owners else None

    def change_peer(self, old: NetworkPeer | None, new: NetworkPeer | None) -> None:
        """Record that a peer was added (`old` is None), changed, or removed (`new` is None).

        The tables are updated lazily on the next query, because in a burst most peers change again before that.
        """
        peer = old or new
        assert peer is not None
        added, _ = self._changed.get(peer.task_id, (old, None))
        self._changed[peer.task_id] = added, new
        if len(self._changed) >= _MAX_CHANGED:
            self._take_changes()

    def _take_changes(self) -> None:
        for old, new in self._changed.values():
            if old is not None:
                self._remove_peer(old)
            if new is not None:
                self._add_peer(new)
        self._changed.clear()

    def _add_peer(self, peer: NetworkPeer) -> None:
        self._owners[peer.task_id] = peer.stack, peer.service_id
        addresses = tuple(address.partition("/")[0] for address in peer.addresses)
        for name, needs_ready in _peer_names(peer):
            self._tasks.setdefault(name, {})[peer.task_id] = addresses if peer.ready or not needs_ready else ()
            if peer.ready:
                self._ready.setdefault(name, {})[peer.task_id] = (peer.task_name or peer.task_id).lower()
        hostname = _hostname(peer)
        self._hosts.setdefault(hostname, {})[peer.task_id] = addresses if peer.ready else ()
        if peer.starting:
            self._starting_hosts.setdefault(hostname, {})[peer.task_id] = addresses
            for name in _slot_names(peer):
                self._starting.setdefault(name, {})[peer.task_id] = addresses
        for address in addresses:
            self._reverse.setdefault(address, {})[peer.task_id] = peer.task_name or peer.task_id

    def _remove_peer(self, peer: NetworkPeer) -> None:
        """Remove a peer's records. `peer` must be the version that was added."""
        self._owners.pop(peer.task_id, None)
        for name, _needs_ready in _peer_names(peer):
            _drop(self._tasks, name, peer.task_id)
            _drop(self._ready, name, peer.task_id)
        for table in (self._hosts, self._starting_hosts):
            _drop(table, _hostname(peer), peer.task_id)
        for name in _slot_names(peer) if peer.starting else ():
            _drop(self._starting, name, peer.task_id)
        for address in peer.addresses:
            _drop(self._reverse, address.partition("/")[0], peer.task_id)

    def add_service(self, service: NetworkService) -> None:
        """Add a service's virtual addresses and ports."""
        self._owners[service.service_id] = service.stack, service.service_id
        self._claims[service.service_id] = service.name_claims
        addresses = virtual_addresses(service)
        # A service may have thousands of ports, and only SRV queries need them.
        ports = cache(lambda: tuple(map(_port, service.ports)))
        for name in _service_names(service.service_name, service.aliases):
            self._virtual.setdefault(name, {})[service.service_id] = addresses
            self._ports.setdefault(name, {})[service.service_id] = ports
        for address in addresses:
            self._reverse.setdefault(address, {})[service.service_id] = service.service_name

    def remove_service(self, service: NetworkService) -> None:
        """Remove a service's records. `service` must be the version that was added."""
        self._owners.pop(service.service_id, None)
        self._claims.pop(service.service_id, None)
        for name in _service_names(service.service_name, service.aliases):
            _drop(self._virtual, name, service.service_id)
            _drop(self._ports, name, service.service_id)
        for address in virtual_addresses(service):
            _drop(self._reverse, address, service.service_id)


def _port(config: PortConfig) -> ServicePort:
    return ServicePort(config.name.lower() or str(config.target_port), _protocol(config.protocol), config.target_port)


@cache
def _protocol(protocol: PortConfig.Protocol.ValueType) -> str:
    return PortConfig.Protocol.Name(protocol).removeprefix("PROTOCOL_").lower()


def virtual_addresses(service: NetworkService) -> tuple[str, ...]:
    """Return a service's virtual addresses without prefix length, IPv4 first. A dnsrr service has none."""
    if service.mode == EndpointSpec.MODE_DNSRR:
        return ()
    return tuple(one.partition("/")[0] for one in (service.virtual_ip, service.virtual_ipv6) if one)


def _service_names(name: str, aliases: Iterable[str]) -> frozenset[str]:
    return _names_of(name, tuple(aliases))


@lru_cache(maxsize=1024)
def _names_of(name: str, aliases: tuple[str, ...]) -> frozenset[str]:
    service = name.lower()
    names = {service} if service else set()
    for alias in map(str.lower, aliases):
        names.add(alias)
        # Stacks name their services STACK_NAME and give NAME as an alias.
        if service.endswith(f"_{alias}"):
            names.add(f"{alias}.{service[: -len(alias) - 1]}")
    return frozenset(names)


def _peer_names(peer: NetworkPeer) -> Iterable[tuple[str, bool]]:
    """Yield (name, whether the name resolves only while the task is ready) for each of a task's names."""
    for name in _service_names(peer.service_name, peer.aliases):
        yield name, True
        yield f"tasks.{name}", True
    for name in _slot_names(peer):
        yield name, True
    if peer.task_name:
        # Clients find a standalone container by this name, so it must resolve only while the container is ready.
        yield peer.task_name.lower(), not peer.service_id


def names_of_all_tasks(peer: NetworkPeer, service: NetworkService | None) -> set[str]:
    """Return the DNS names that resolve to the task addresses of the peer's service."""
    names = _service_names(peer.service_name, peer.aliases)
    has_address = service is not None and virtual_addresses(service)
    return {f"tasks.{name}" for name in names}.union(() if has_address else names)


def starts_under_service_name(peer: NetworkPeer) -> bool:
    """Whether the task is starting, and its hostname is a name of its service."""
    return peer.starting and peer.hostname.lower() in _service_names(peer.service_name, peer.aliases)


def _slot_names(peer: NetworkPeer) -> list[str]:
    return [f"{name}.{peer.slot}" for name in _service_names(peer.service_name, peer.aliases)] if peer.slot else []


def _hostname(peer: NetworkPeer) -> str:
    return peer.hostname.lower() or container_id(peer.task_id)[:12]


def _all(tasks: dict[str, tuple[str, ...]]) -> tuple[str, ...]:
    return tuple(address for addresses in tasks.values() for address in addresses)


def _drop[T](table: dict[str, dict[str, T]], key: str, owner: str) -> None:
    owners = table.get(key)
    if owners is not None:
        owners.pop(owner, None)
        if not owners:
            del table[key]
