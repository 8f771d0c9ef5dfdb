"""Loads the published port rules of desired/published_ports.py into the node's namespace and the networks' namespaces.

A host-mode port belongs to a local task from `hold_ports` until `release_ports`.
"""

import asyncio
import copy
import errno
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from itertools import chain
from pathlib import Path
from random import Random

from flota.overlay.addresses import network_namespace, version_of
from flota.overlay.desired import published_ports as publish
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.desired.port_map import NodePort, Port, PortMap, with_number
from flota.overlay.desired.proxy_protocol import leads_to, with_consecutive_listeners
from flota.overlay.desired.published_ports import NodePorts, Ports, Target, port_of
from flota.overlay.errors import KernelRefused, PortTaken
from flota.overlay.firewall.admission import Admission
from flota.overlay.ingress import allow_lists, vital_ports
from flota.overlay.ingress.exempt_ports import Exempt, ExemptPorts, without_exempt
from flota.overlay.ingress.host_ports import Holder, HostPorts
from flota.overlay.ingress.node_listeners import NodeListeners
from flota.overlay.ingress.stale_flows import PortFlows
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.netlink import RouteSocket
from flota.overlay.kernel.refused_changes import applying
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.tasks.segments import Uplink, Uplinks
from flota.specs.networks.network_options import is_encrypted
from flota.specs.networks.node_ports import DYNAMIC_HOST_PORTS
from flota.specs.networks.port_ranges import PortRange, host_mode_ports, port_ranges
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig

_FIRST, _LAST = DYNAMIC_HOST_PORTS[0], DYNAMIC_HOST_PORTS[-1]
_SOCKETS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_ADMISSION = "its firewall to published ports"


@dataclass
class _Loaded:
    """The rules that are loaded in a network's namespace.

    `made` is the namespace's generation from Uplinks; a recreated namespace has no rules.
    """

    made: int
    ports: Ports = field(default_factory=Ports)


class Publisher:
    """The published ports of one node. `listening` says whether a program on the node listens on a port."""

    def __init__(
        self,
        run_directory: Path,
        threads: NamespaceThreads,
        random: Random,
        admission: Admission,
        listening: Callable[[Port], bool] | None = None,
    ) -> None:
        self._run_directory = run_directory
        self._threads = threads
        self._random = random
        self._admission = admission
        self.exemptions = ExemptPorts(run_directory)
        # The ports about which the firewall decides; None before the first update.
        self._covered: NodePorts | None = None
        self._listening = listening or in_use
        self.flows = PortFlows(run_directory, threads)
        self._lock = asyncio.Lock()
        self._node = NodePorts()
        self._node_made = 0
        # Whether the node's maps were filled by another process, which may have grouped the ports differently.
        self._needs_reload = False
        self.listeners = NodeListeners()
        # The ports of the last update before any exemption, those that listeners keep, and the exempted nodes.
        self._requested = NodePorts()
        self._kept: Set[NodePort] = frozenset()
        self._exempt_nodes: Set[str] = frozenset()
        # The addresses to which host-mode ports have been bound.
        self._held_addresses: set[str] = set()
        # The loaded allow lists; None if they are unknown.
        self._allowed: allow_lists.AllowLists | None = PortMap()
        self._networks: dict[str, _Loaded] = {}
        self._held = HostPorts()
        # Ports that tasks have released but that may still be in the rules.
        self._released = HostPorts()
        # The entries of the host-mode ports on a single node address, which have their inner port numbers.
        self._inner = NodePorts()
        # The addresses of the interfaces to which routing mesh ports are bound.
        self._interfaces: dict[str, tuple[str, ...]] = {}

    def is_idle(self) -> bool:
        """Whether nothing is published, and no flow remains."""
        return not self._held and not self._node and self._allowed == PortMap() and self.flows.is_idle()

    def exempt_ports(self) -> Exempt:
        """The ports that bypass the node's firewall once they are published."""
        return self.exemptions.with_containers(self._held)

    def backends(self, network_id: str, port: Port) -> tuple[str, ...]:
        """The addresses of the tasks to which the loaded rules send a port's connections."""
        loaded = self._networks.get(network_id)
        return loaded.ports[port].addresses if loaded is not None and port in loaded.ports else ()

    def is_inner(self, network_id: str, port: Port) -> bool:
        """Whether a node port is forwarded to a listener in the network's namespace, rather than to a task."""
        loaded = self._networks.get(network_id)
        return loaded is not None and loaded.ports.get(port) == Target((), 0) and port not in self._held

    def hold_ports(self, task: Task, reached: Set[int]) -> list[PortConfig]:
        """Reserve the task's host-mode ports, and choose missing port numbers. Raises PortTaken and reserves nothing.

        `reached` holds the IP versions over which the task is reachable from outside through its networks.
        """
        # A standalone container may repeat a port, or leave a choice of numbers, so its ports are held one by one.
        ranges = port_ranges(task.endpoint) if task.service_id else map(PortRange, task.endpoint.ports)
        requested = [ports for ports in ranges if ports.first.publish_mode == PortConfig.PUBLISH_MODE_HOST]
        held: dict[bytes, PortRange] = {}
        try:
            for config, length in _at_addresses(with_consecutive_listeners(requested), reached):
                if (version_of(config.host_address) if config.host_address else 4) not in reached:
                    by = " by IPv6" if config.host_address and reached else ""
                    why = f"the task is on no network with a way out{by} through this node"
                    raise PortTaken(config.published_port, why)
                chosen = copy.deepcopy(config)
                chosen.published_port = self._chosen_port(config)
                chosen.ClearField("last_published_port")
                if chosen.SerializeToString() in held:
                    # The port is listed twice: for all IPv4 addresses, and for all IPv6 addresses.
                    continue
                port, overlapping = port_of(chosen), self._overlapping(_key(chosen))
                if not task.service_id and (overlapping or (port in self._node and port not in self._released)):
                    # A service's task may share the port with the task that it replaces. A standalone container would
                    # wait forever.
                    raise PortTaken(chosen.published_port, "port is already allocated")
                self._check_listeners(_key(chosen), length)
                self._hold(task, chosen, length)
                held[chosen.SerializeToString()] = PortRange(chosen, length)
        except BaseException:
            self.release_ports(task.id)
            raise
        if list(held.values()) == requested:
            # Nothing was chosen, so the ports stay in the order of the spec.
            return host_mode_ports(task.endpoint)
        return [ports.port(index) for ports in held.values() for index in range(ports.length)]

    def _check_listeners(self, first: NodePort, length: int) -> None:
        """Raises PortTaken if a program of the node has one of these ports, unless a task already holds it."""
        address = first[2] if len(first) == 3 else ""
        for number in range(first[1], first[1] + length):
            if not self._overlapping(with_number(first, number)) and self._is_taken((first[0], number), address):
                raise PortTaken(number, "a program of this node listens there")

    def _overlapping(self, key: NodePort) -> bool:
        """Whether a task holds the same port on an address that overlaps with `key`."""
        if key in self._held or key[:2] in self._held:
            return True
        return len(key) == 2 and any((*key, address) in self._held for address in self._held_addresses)

    def hold_again(self, task: Task) -> None:
        """Reserve a task's existing ports again after a worker restart."""
        for config, length in with_consecutive_listeners(port_ranges(task.endpoint)):
            self._hold(task, config, length)

    def _hold(self, task: Task, config: PortConfig, length: int) -> None:
        container = "" if task.service_id else task.service_annotations.name or task.id
        allow = tuple(config.allow)
        holder = Holder(task.id, _addresses(task), leads_to(config), allow, container, task.obeys_firewall)
        self._held.hold(_key(config), length, holder)
        self._held_addresses.add(config.host_address)

    def follow(self, task: Task) -> None:
        """Point the task's ports at its current networks."""
        addresses = _addresses(task)
        for first, length, holders in list(self._held.runs()):
            moved = (
                holder._replace(addresses=addresses) if holder.task_id == task.id else holder for holder in holders
            )
            self._held.put(first, length, tuple(moved))

    def _is_taken(self, port: Port, at: str) -> bool:
        return in_use_at(port, at) if at else self._listening(port)

    def release_ports(self, task_id: str) -> None:
        """Release the task's host-mode ports."""
        for first, length, holders in list(self._held.runs()):
            if others := tuple(holder for holder in holders if holder.task_id != task_id):
                self._held.put(first, length, others)
            else:
                self._held.discard(first, length)
                self._released.put(first, length, holders)

    async def adopt(self, ways: Uplinks) -> None:
        """Read the rules that a previous worker loaded into the node's namespace and the networks' namespaces."""
        async with self._lock:
            if not ways.networks:
                await self._cover(NodePorts())
                return
            listing = await self._threads.inside(None, lambda: libnftables.load("list table inet flota"))
            self._node, self._node_made = publish.node_loaded(listing), ways.made
            self._needs_reload = True
            if not self._node:
                await self._cover(NodePorts())
            self._allowed = None if await self._has_allow_lists() else PortMap()
            self._inner = NodePorts.of_runs(run for run in self._node.runs() if len(run[0]) == 3)
            for network_id, (_, made) in ways.networks.items():
                namespace = network_namespace(self._run_directory, network_id)
                listing = await self._threads.inside(namespace, lambda: libnftables.load("list table inet flota"))
                self._networks[network_id] = _Loaded(made, publish.network_loaded(listing))
            self.flows.adopt(ways.networks)

    async def reread_rules(self) -> bool:
        """Reread the node's rules after another program changed the ruleset.

        Returns whether they differ from the loaded rules. The next `update` corrects the difference.
        """
        async with self._lock:
            try:
                listing = await self._threads.inside(None, lambda: libnftables.load("list table inet flota"))
            except KernelRefused:
                listing = ""
            loaded, known = publish.node_loaded(listing), self._node
            self._node = loaded
            lost_nodes = bool(self._exempt_nodes) and vital_ports.FROM_NODES not in listing
            differs = lost_nodes or bool(publish.node_change(loaded, known))
            self._needs_reload |= differs
            if self._allowed and not await self._has_allow_lists():
                self._allowed = PortMap()
                return True
            return differs

    async def _has_allow_lists(self) -> bool:
        tables = await self._threads.inside(None, lambda: libnftables.load("list tables inet"))
        return f"table inet {allow_lists.TABLE}\n" in tables

    async def addresses_changed(self) -> bool:
        """Whether an interface with published ports has changed its addresses since the last update."""
        known = self._interfaces
        return bool(known) and await self._threads.inside(None, lambda: _addresses_of(known)) != known

    async def listeners_changed(self) -> bool:
        """Read the node's listeners. Returns whether the published ports must be updated for them."""
        async with self._lock:
            before = vital_ports.kept_ports(self.listeners.current, "")
            await self._threads.inside(None, self.listeners.read)
            return bool(self._requested) and vital_ports.kept_ports(self.listeners.current, "") != before

    def is_requested(self, port: Port) -> bool:
        return port in self._requested

    async def update(self, mesh: Mapping[str, Ports], ways: Uplinks, desired: DesiredState) -> None:
        """Publish `mesh` (ingress network → its ports) and the host-mode ports, through the uplinks in `ways`.

        Ends the flows that have lost their path. Raises OverlayError; the next call resumes the work.
        """
        async with self._lock:
            named = {target.interface for ports in mesh.values() for _, _, target in ports.runs()} - {""}
            self._interfaces = await self._threads.inside(None, lambda: _addresses_of(named)) if named else {}
            wanted = {network_id: Ports(mesh.get(network_id)) for network_id in ways.networks}
            node = NodePorts()
            for network_id in mesh.keys() & wanted.keys():
                node |= publish.mesh_in_node(mesh[network_id], ways.networks[network_id].addresses, self._interfaces)
            closing = self._released - self._held
            self._held.add_unbound(wanted, node, mesh, ways)
            self._inner = self._held.add_bound(wanted, self._inner, mesh, ways)
            node |= self._inner
            await self._find_exemptions(NodePorts(node), desired)
            vital_ports.exempt(node, self._kept, vital_ports.to_itself)
            for network_id in self._networks.keys() - wanted.keys():
                del self._networks[network_id]
            if self._node_made != ways.made:
                self._node, self._node_made = NodePorts(), ways.made
                self._needs_reload |= bool(self._exempt_nodes)
                self._allowed = None if self._allowed else self._allowed
            # Load a port's allow list before the port opens, and keep it until the port has closed.
            allowed = self._wanted_allow_lists(mesh, ways)
            vital_ports.exempt(allowed, self._kept, vital_ports.for_all_clients)
            if self._allowed is not None or allowed:
                await self._load_allow_lists(self._allowed | allowed if self._allowed else allowed)
            loads = (
                self._load_network(network_id, ways.networks[network_id], ports) for network_id, ports in wanted.items()
            )
            results = await asyncio.gather(*loads, return_exceptions=True)
            covered = without_exempt(node, self.exempt_ports())
            if ways.networks:
                # The firewall decides about a port from before it opens until it has closed.
                closing_covered = (self._covered or NodePorts()) - node
                await self._cover(closing_covered | covered, is_forced=node != self._node)
                await self._load_node(node)
                self._released -= closing
            await self._cover(covered)
            errors = [result for result in results if result is not None]
            if not errors:
                await self._load_allow_lists(allowed)
            await self.flows.sweep(wanted, node, ways, desired)
            if errors:
                raise errors[0]

    async def _find_exemptions(self, requested: NodePorts, desired: DesiredState) -> None:
        if requested != self._requested and requested - self._requested:
            await self._threads.inside(None, self.listeners.read)
        self._requested = requested
        self._kept = vital_ports.kept_ports(self.listeners.current, desired.underlay.address)
        has_encryption = any(is_encrypted(network.spec) for network in desired.model.networks.values())
        is_shared = vital_ports.has_own_port(requested, desired.underlay.port, has_encryption=has_encryption)
        nodes = desired.other_nodes() if is_shared else set()
        self.flows.note_exempt_nodes(nodes)
        self._needs_reload |= nodes != self._exempt_nodes
        self._exempt_nodes = nodes

    def _wanted_allow_lists(self, mesh: Mapping[str, Ports], ways: Uplinks) -> allow_lists.AllowLists:
        lists: allow_lists.AllowLists = PortMap()
        for network_id in mesh.keys() & ways.networks.keys():
            uplinks = ways.networks[network_id].addresses
            for start, length, target in mesh[network_id].runs():
                if target.allow:
                    in_node = publish.mesh_in_node(Ports.of_runs([(start, length, target)]), uplinks, self._interfaces)
                    for first, _, _ in in_node.runs():
                        lists.put(first, length, target.allow)
        for first, length, holders in self._held.runs():
            if holders[0].allow:
                lists.put(first, length, holders[0].allow)
        return lists

    async def _load_allow_lists(self, lists: allow_lists.AllowLists) -> None:
        if lists != self._allowed or (lists and self._needs_reload):
            await self._load(None, allow_lists.rules(lists, self._exempt_nodes))
            self._allowed = lists

    async def withdraw(self, mesh: Mapping[str, Ports]) -> bool:
        """Remove the backends that are no longer in `mesh`. Returns False if a full `update` is needed.

        Raises OverlayError.
        """
        async with self._lock:
            # A host-mode port keeps its backend for as long as the task holds the port.
            held = [(first, length) for first, length, _ in self._held.runs() if len(first) == 2]
            held += (((first[0], publish.inner_number(way[0])), length) for first, length, way in self._inner.runs())
            for network_id, loaded in self._networks.items():
                runs = (run for ports in held for run in loaded.ports.within(*ports))
                stay = Ports.of_runs((first, length, target) for first, length, target in runs if target)
                rest = publish.without(loaded.ports, Ports(mesh.get(network_id)) | stay)
                if rest is None:
                    return False
                if rules := publish.network_change(loaded.ports, rest, self._random):
                    await self._load(network_namespace(self._run_directory, network_id), rules)
                    loaded.ports = rest
            return True

    async def _load_network(self, network_id: str, way_in: Uplink, ports: Ports) -> None:
        loaded = self._networks.get(network_id)
        if loaded is None or loaded.made != way_in.made:
            # Entries may have been created while the rules were missing or outdated.
            self.flows.recheck(network_id)
            loaded = self._networks[network_id] = _Loaded(way_in.made)
        namespace = network_namespace(self._run_directory, network_id)
        rules = publish.network_change(loaded.ports, ports, self._random)
        if rules:
            try:
                await self._load(namespace, rules)
            except KernelRefused:
                # Another program changed the table. The next update reloads everything.
                del self._networks[network_id]
                raise
        loaded.ports = ports

    async def _load_node(self, node: NodePorts) -> None:
        if self._needs_reload:
            rules = publish.node_reload(node) + vital_ports.node_elements(self._exempt_nodes)
        else:
            rules = publish.node_change(self._node, node)
        if rules:
            await self._load(None, rules)
            self.flows.note_node_change(self._node, node)
        self._node, self._needs_reload = node, False

    async def _cover(self, ports: NodePorts, *, is_forced: bool = False) -> None:
        """With `is_forced`, also notice a firewall that has just been loaded. `repair_admission` retries a failure."""
        if is_forced or ports != self._covered:
            self._covered = ports
            with applying(_ADMISSION):
                await self._threads.inside(None, partial(self._admission.cover, ports))

    async def repair_admission(self, *, rules: bool) -> None:
        """Follow the node's interfaces; with `rules`, also its firewalls."""
        with applying(_ADMISSION):
            await self._threads.inside(None, partial(self._admission.repair, rules=rules))

    async def _load(self, namespace: Path | None, rules: str) -> None:
        await self._threads.inside(namespace, lambda: libnftables.load(rules))

    def _chosen_port(self, config: PortConfig) -> int:
        """Return the requested port, the first free port of a range, or any free port. It may still be in use."""
        if not config.published_port:
            return self._free_port(config)
        one = copy.deepcopy(config)
        for one.published_port in range(config.published_port, config.last_published_port + 1):
            port = port_of(one)
            if (
                not self._overlapping(_key(one))
                and port not in self._node
                and not self._is_taken(port, one.host_address)
            ):
                return one.published_port
        return config.published_port

    def _free_port(self, config: PortConfig) -> int:
        start = self._random.randint(_FIRST, _LAST)
        for number in chain(range(start, _LAST + 1), range(_FIRST, start)):
            port = port_of(PortConfig(protocol=config.protocol, published_port=number))
            if not self._overlapping(port) and not self._listening(port):
                return number
        raise PortTaken(0, f"all ports from {_FIRST} to {_LAST} are in use")


def _at_addresses(ranges: Iterable[PortRange], reached: Set[int]) -> Iterator[PortRange]:
    """Yield the ranges, expanding an interface into its current addresses. Raises PortTaken."""
    for config, length in ranges:
        if not config.interface:
            yield PortRange(config, length)
            continue
        addresses = [one for one in _addresses_of([config.interface])[config.interface] if version_of(one) in reached]
        if not addresses:
            raise PortTaken(config.published_port, f"this node has no address on an interface {config.interface}")
        for address in addresses:
            one = copy.deepcopy(config)
            one.ClearField("interface")
            one.host_address = address
            yield PortRange(one, length)


def _addresses_of(interfaces: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return each interface's addresses in the calling thread's namespace, except link-local ones."""
    with RouteSocket() as routes:
        links, holders = routes.links(), routes.holders()
    return {
        name: tuple(
            sorted(at for at, index in holders.items() if index == links.get(name) and not ip_address(at).is_link_local)
        )
        for name in interfaces
    }


def _key(config: PortConfig) -> NodePort:
    return (*port_of(config), config.host_address) if config.host_address else port_of(config)


def _addresses(task: Task) -> tuple[tuple[str, str], ...]:
    """Return the task's (network ID, address) pairs, in the order of its networks."""
    return tuple((one.network_id, address.partition("/")[0]) for one in task.networks for address in one.addresses)


def in_use(port: Port) -> bool:
    """Whether a program on this node has bound a port."""
    kind = _SOCKETS.get(port[0])
    return kind is not None and any(
        _is_bound(family, kind, (address, port[1]))
        for family, address in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::"))
    )


def in_use_at(port: Port, address: str) -> bool:
    """Whether a program on this node has bound a port on `address`. Raises PortTaken if the address is not local."""
    kind = _SOCKETS.get(port[0])
    family = socket.AF_INET if version_of(address) == 4 else socket.AF_INET6
    if kind is None:
        return False
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        raise PortTaken(port[1], f"{address} is no address of this node") from None
    return _is_bound(family, kind, (address, port[1]))


def _is_bound(family: int, kind: int, address: tuple[str, int]) -> bool:
    try:
        with socket.socket(family, kind) as probe:
            if kind == socket.SOCK_STREAM:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind(address)
    except OSError as error:
        # A kernel without IPv6 has no IPv6 listeners.
        if error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
            return False
        if error.errno == errno.EADDRINUSE:
            return True
        raise
    return False
