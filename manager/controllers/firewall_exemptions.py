"""Keeps Cluster.firewall_exemptions: the ports from before 0.11.0, which still bypass the nodes' firewalls.

A migration records them. An exemption ends when a user ends it, when another stack publishes the port, or when its own
stack has not published the port for a while.
"""

import asyncio
import copy
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple

from flota.manager.clocks.time_slicing import result_of
from flota.manager.store import Store, Transaction, WatchClosed, tasks_of
from flota.specs.access.dashboard import as_service
from flota.specs.networks.firewall_exemptions import PROXY, owner_of
from flota.specs.networks.node_ports import TCP
from flota.specs.networks.port_ranges import host_mode_ports, port_ranges
from flota.specs.routing.reverse_proxy import PORTS
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import FirewallExemptions, Service
from flota.v1.types_pb2 import PortConfig

# Seconds for which an unpublished port keeps its exemption. A deploy may move it to another service, or roll back.
GRACE = 600.0
_EVERY = 60.0
# Seconds between two passes, each of which reads all services.
_PAUSE = 0.2


class OwnedPort(NamedTuple):
    """See FirewallExemptions.Ports."""

    owner: str
    protocol: PortConfig.Protocol.ValueType
    number: int


class ExemptionExpiry:
    """The control loop that ends the exemptions of ports that are no longer published. Runs on the leader."""

    name = "firewall exemptions"

    def __init__(self, store: Store) -> None:
        self._store = store
        self._unpublished_since: dict[OwnedPort, float] = {}

    async def run(self) -> None:
        """Runs until cancelled. Exemptions are never added while a leader leads."""
        while self._store.cluster is None or self._store.cluster.firewall_exemptions.ports:
            with suppress(WatchClosed, TimeoutError), self._store.watch("service") as changes:
                await self._expire()
                await asyncio.sleep(_PAUSE)
                async with asyncio.timeout(_EVERY):
                    await changes.next()
        await asyncio.Event().wait()

    async def _expire(self) -> None:
        published = await result_of(published_ports(self._store))
        if self._store.cluster is None:
            return
        now, since = asyncio.get_running_loop().time(), self._unpublished_since
        unpublished = set(_single(self._store.cluster.firewall_exemptions.ports)) - published
        since = self._unpublished_since = {port: since.get(port, now) for port in unpublished}
        taken = {(port.protocol, port.number) for port in published} if since else set()
        if ended := {port for port in since if (port.protocol, port.number) in taken or now - since[port] >= GRACE}:
            await self._store.update(partial(_remove, ended))


def _remove(ended: set[OwnedPort], tx: Transaction) -> None:
    set_exemptions(set(_single(next(iter(tx.clusters)).firewall_exemptions.ports)) - ended, tx)


def set_exemptions(ports: set[OwnedPort], tx: Transaction) -> None:
    """Replace the cluster's list."""
    changed = copy.deepcopy(next(iter(tx.clusters)))
    changed.ClearField("firewall_exemptions")
    changed.firewall_exemptions.SetInParent()
    ranges = changed.firewall_exemptions.ports
    for owner, protocol, number in sorted(ports):
        if ranges and (ranges[-1].owner, ranges[-1].protocol, ranges[-1].last + 1) == (owner, protocol, number):
            ranges[-1].last = number
        else:
            ranges.add(owner=owner, protocol=protocol, first=number, last=number)
    tx.update(changed)


def _single(ranges: Iterable[FirewallExemptions.Ports]) -> Iterator[OwnedPort]:
    return (OwnedPort(one.owner, one.protocol, number) for one in ranges for number in range(one.first, one.last + 1))


def published_ports(store: Store) -> Generator[None, None, set[OwnedPort]]:
    """Return the ports that outside clients can reach. Yields after each service."""
    found: set[OwnedPort] = set()
    for service in [*store.services, as_service(store.cluster)]:
        found.update(_of_service(store, service))
        yield
    return found


def _of_service(store: Store, service: Service) -> Iterator[OwnedPort]:
    owner = owner_of(service.spec)
    ranges = [*port_ranges(service.spec.endpoint), *port_ranges(service.endpoint)]
    # Nodes choose the missing numbers of host-mode ports.
    if any(not port.published_port for port in host_mode_ports(service.spec.endpoint)):
        ranges += (ports for task in tasks_of(store, service.id, REPLICAS) for ports in port_ranges(task.status.ports))
    # A port on loopback has no outside clients to lose, and must obey the firewall once it moves to another address.
    ranges = [ports for ports in ranges if not ip_address(ports.first.host_address or "::").is_loopback]
    yield from (OwnedPort(owner, ports.first.protocol, number) for ports in ranges for number in ports.published)
    if service.spec.routes:
        yield from (OwnedPort(PROXY, TCP, number) for number in PORTS)
