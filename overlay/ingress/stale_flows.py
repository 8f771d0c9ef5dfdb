"""Deletes the stale conntrack entries of published ports, by the rule of desired/flows.py.

Listing entries is slow, so a namespace is swept only after a change that can have made some of them stale.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

from flota.overlay.addresses import network_namespace
from flota.overlay.desired import flows
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.desired.port_map import Port, PortMap
from flota.overlay.desired.published_ports import NodePorts, Ports
from flota.overlay.kernel import conntrack
from flota.overlay.kernel.own_addresses import locality_test
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.tasks.segments import Uplinks
from flota.specs.networks.packed_addresses import packed_address
from flota.v1.objects_pb2 import Task


@dataclass
class _Swept:
    """What the entries of a network's namespace agree with."""

    # The service ID for each task address that entries may lead to.
    tasks: dict[bytes, str | None] = field(default_factory=dict)
    # For each UDP port: the distance to its target port, and its service. None if the entries are unknown.
    udp: PortMap[Port, tuple[int, str | None]] | None = field(default_factory=PortMap)


class PortFlows:
    """The flows through one node's published ports. Owned by the Publisher."""

    def __init__(self, run_directory: Path, threads: NamespaceThreads) -> None:
        self._run_directory = run_directory
        self._threads = threads
        self._networks: dict[str, _Swept] = {}
        self._serving: set[bytes] = set()
        self._exempt_nodes: set[bytes] = set()
        self._node_needs_sweep = False

    def is_idle(self) -> bool:
        """Whether no entry can become stale."""
        return not self._networks and not self._node_needs_sweep

    def may_lead_to(self, task: Task) -> bool:
        return any(attachment.network_id in self._networks for attachment in task.networks)

    def adopt(self, network_ids: Iterable[str]) -> None:
        """Note that a previous worker may have left entries for these networks."""
        for network_id in network_ids:
            self._networks[network_id] = _Swept(udp=None)
            self._node_needs_sweep = True

    def recheck(self, network_id: str) -> None:
        """Sweep a network again, if it has had ports."""
        if network_id in self._networks:
            self._networks[network_id].udp = None

    def note_node_change(self, old: NodePorts, new: NodePorts) -> None:
        self._node_needs_sweep |= any(first[0] == "udp" for first, _, _ in {*old.runs()} ^ {*new.runs()})

    def note_exempt_nodes(self, addresses: Iterable[str]) -> None:
        """Note the nodes whose traffic to flota's own ports is not translated."""
        nodes = set(map(packed_address, addresses))
        self._node_needs_sweep |= nodes != self._exempt_nodes
        self._exempt_nodes = nodes

    async def sweep(self, networks: Mapping[str, Ports], node: NodePorts, ways: Uplinks, desired: DesiredState) -> None:
        """Call it after loading the ports. Raises OverlayError, OSError; the next call resumes the work."""
        for network_id in self._networks.keys() - networks.keys():
            del self._networks[network_id]
        for network_id, ports in networks.items():
            if ports or network_id in self._networks:
                await self._follow_network(network_id, ports, desired)
        # The reverse proxy finishes its connections in the ingress network after its ports have closed.
        used = self._networks.keys() | (desired.ingress().keys() & networks.keys())
        serving = {packed_address(address) for network_id in used for address in ways.networks[network_id].addresses}
        self._node_needs_sweep |= not self._serving <= serving
        self._serving = serving
        if self._node_needs_sweep:
            sweep = partial(_sweep_node, node, serving, self._exempt_nodes, desired.underlay.port)
            await self._threads.inside(None, sweep)
            self._node_needs_sweep = False

    async def _follow_network(self, network_id: str, ports: Ports, desired: DesiredState) -> None:
        services = desired.living(network_id)
        living = {packed_address(address): service_id for address, service_id in services.items()}
        swept = self._networks.setdefault(network_id, _Swept())
        backend_lists = {target.addresses for _, _, target in ports.runs()}
        owners = {addresses: services.get(addresses[0]) for addresses in backend_lists if addresses}
        udp = PortMap[Port, tuple[int, str | None]].of_runs(
            (first, length, (target.port - first[1], owners.get(target.addresses)))
            for first, length, target in ports.runs()
            if first[0] == "udp"
        )
        tasks = set(swept.tasks)
        if swept.udp != udp or not swept.tasks.items() <= living.items():
            swept.udp = None
            namespace = network_namespace(self._run_directory, network_id)
            remaining = await self._threads.inside(namespace, partial(_sweep_network, ports, living))
            tasks = (tasks & living.keys()) | {backend for _, backend in remaining}
        backends = set[str]().union(*backend_lists)
        if udp and network_id in desired.ingress():
            # A task may send from its port without ever becoming ready.
            backends.update(desired.local_addresses(network_id))
        tasks.update(map(packed_address, backends))
        swept.tasks, swept.udp = {address: living.get(address) for address in tasks}, udp
        if not ports and not tasks:
            del self._networks[network_id]


def _sweep_network(ports: Ports, living: Mapping[bytes, str]) -> set[tuple[bytes, bytes]]:
    @cache
    def udp_backends(number: int) -> dict[bytes, int] | None:
        if (target := ports.get(("udp", number))) is None:
            return None
        return {packed_address(address): target.port_at(address) for address in target.addresses}

    return conntrack.sweep(partial(flows.is_stale_in_network, living, udp_backends))


def _sweep_node(node: NodePorts, serving: set[bytes], exempt_nodes: set[bytes], vxlan_port: int) -> None:
    bound = {packed_address(first[2]): first[2] for first, _, _ in node.runs() if len(first) == 3}

    @cache
    def udp_target(address: bytes, number: int) -> tuple[bytes, int] | None:
        target = None
        # The unspecified address stands for all addresses of its IP version.
        ports = [("udp", number, bound[at]) for at in (address, bytes(len(address))) if at in bound]
        for value in next((node[port] for port in ports if port in node), node.get(("udp", number), ())):
            way, _, inner = value.partition(" . ")
            if len(uplink := packed_address(way)) == len(address):
                target = uplink, int(inner or number)
        return None if target == (address, number) else target

    def is_stale(flow: conntrack.Flow) -> bool:
        is_diverted = flows.is_diverted_tunnel(exempt_nodes, vxlan_port, flow)
        return is_diverted or flows.is_stale_in_node(serving, udp_target, is_local, flow)

    is_local = locality_test()
    conntrack.sweep(is_stale)
