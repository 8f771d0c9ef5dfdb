"""The host-mode ports that local tasks hold, and their entries in the maps of published ports.

Two tasks hold the same port when a slot's replacement task is created while the old task still runs. The older task
then receives the traffic.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import NamedTuple

from flota.overlay.addresses import version_of
from flota.overlay.desired.port_map import NodePort, PortMap
from flota.overlay.desired.published_ports import NodePorts, Ports, Target, inner, inner_number
from flota.overlay.tasks.segments import Uplinks


class Holder(NamedTuple):
    """A task that holds a host-mode port. `addresses` are (network ID, address), in the task's network order."""

    task_id: str
    addresses: tuple[tuple[str, str], ...]
    port: int
    allow: tuple[str, ...]
    # For a standalone container: its name, and Task.obeys_firewall.
    container: str = ""
    obeys_firewall: bool = False

    def leads_to(self, mesh: Mapping[str, Ports], ways: Uplinks) -> dict[str, Target]:
        """Return the port's targets on the networks that carry the task's default routes (see attachments.plan)."""
        found: dict[str, tuple[str, ...]] = {}
        for version in (4, 6):
            able = [(network_id, address) for network_id, address in self.addresses
                    if version_of(address) == version and _way(ways, network_id, version)]  # fmt: skip
            if able:
                network_id, address = min(able, key=lambda one: one[0] not in mesh)
                found[network_id] = (*found.get(network_id, ()), address)
        return {network_id: Target(addresses, self.port) for network_id, addresses in found.items()}


class HostPorts(PortMap[NodePort, tuple[Holder, ...]]):
    """The holders of each port, oldest first."""

    @staticmethod
    def shifted(value: tuple[Holder, ...], distance: int) -> tuple[Holder, ...]:
        return tuple(holder._replace(port=holder.port + distance) for holder in value)

    def hold(self, start: NodePort, length: int, holder: Holder) -> None:
        for first, count, earlier in list(self.within(start, length)):
            self.put(first, count, (earlier or ()) + self.shifted((holder,), first[1] - start[1]))

    def add_unbound(
        self, wanted: Mapping[str, Ports], node: NodePorts, mesh: Mapping[str, Ports], ways: Uplinks
    ) -> None:
        """Add the ports for all addresses to `wanted`, by network, and to `node`."""
        for first, length, holders in self.runs():
            if len(first) == 3:
                continue
            node.discard(first, length)
            for network_id, target in holders[0].leads_to(mesh, ways).items():
                wanted[network_id].put(first, length, target)
                by = (_way(ways, network_id, version_of(address)) for address in target.addresses)
                node.put(first, length, (*node.get(first, ()), *filter(None, by)))

    def add_bound(
        self, wanted: Mapping[str, Ports], known: NodePorts, mesh: Mapping[str, Ports], ways: Uplinks
    ) -> NodePorts:
        """Add the ports that are bound to one address to `wanted`, and return their entries for the node."""
        entries = NodePorts()
        for first, length, number in self._inner_numbers(wanted, known):
            version = version_of(first[2])
            for network_id, target in self[first][0].leads_to(mesh, ways).items():
                addresses = tuple(address for address in target.addresses if version_of(address) == version)
                way = _way(ways, network_id, version)
                if addresses and way:
                    wanted[network_id].put((first[0], number), length, Target(addresses, target.port))
                    entries.put(first, length, (inner(way, number),))
        return entries

    def _inner_numbers(
        self, wanted: Mapping[str, Ports], known: NodePorts
    ) -> Iterator[tuple[tuple[str, int, str], int, int]]:
        """Yield runs of bound ports with inner numbers that are free in `wanted`, which the caller fills meanwhile.

        A port keeps its number in `known` unless another port needs it.
        """

        def is_free(protocol: str, number: int, length: int = 1) -> bool:
            return not any(ports.overlaps((protocol, number), length) for ports in wanted.values())

        spare = defaultdict[str, Iterator[int]](lambda: iter(range(65535, 0, -1)))
        runs = (run for first, length, _ in self.runs() for run in known.within(first, length))
        # Ports that already have an inner number go first, so that they keep it.
        for first, length, entry in sorted(runs, key=lambda run: run[2] is None):
            if len(first) == 2:
                continue
            protocol, start, address = first
            preferred = inner_number(entry[0]) if entry else start
            if is_free(protocol, preferred, length):
                yield first, length, preferred
                continue
            for index in range(length):
                numbers = chain((preferred + index, start + index), spare[protocol])
                free = next(number for number in numbers if is_free(protocol, number))
                yield (protocol, start + index, address), 1, free


def _way(ways: Uplinks, network_id: str, version: int) -> str | None:
    """Return the uplink address through which the node reaches a network over an IP version, or None."""
    way_in = ways.networks.get(network_id)
    by = way_in.addresses if way_in is not None else ()
    return next((address for address in by if version_of(address) == version), None)
