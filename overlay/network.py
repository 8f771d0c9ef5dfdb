"""Network: the worker's interface to this node's networks. It assembles the overlay's parts and owns their tasks.

    apply ──► model (pure) ──► DNS answers change at once
                │
                └─► reconciler: the kernel follows the desired state, in the background

    attach, change, detach, adopt ──► task_lifecycle.py

A network exists on the node while a task is attached to it, and for a minute after that. The ingress network exists for
as long as the manager sends it. Containers outlive the worker, so `stop` leaves the kernel's state as it is and `adopt`
takes it over. This module never chooses addresses, and never talks to a manager.
"""

import asyncio
import os
import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random, SystemRandom

import structlog

from flota.base.background import cancel, essential, lasting
from flota.base.message_cache import MessageCache
from flota.overlay.addresses import task_namespace
from flota.overlay.desired.assignments import Model
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.desired.tunnel_keys import LIFE, SETTLE
from flota.overlay.desired.underlay import Underlay, versions
from flota.overlay.dns.task_servers import TaskServers
from flota.overlay.dns.upstream import HostConfiguration
from flota.overlay.errors import OverlayError
from flota.overlay.firewall import source_guard
from flota.overlay.ingress.exempt_ports import closed_and_bypassed
from flota.overlay.ingress.loader import Publisher
from flota.overlay.ingress.proxies import Proxies
from flota.overlay.kernel import dialing, namespaces, sock_diag
from flota.overlay.kernel.node_ranges import read_ranges
from flota.overlay.kernel.own_addresses import interface_of, source_toward
from flota.overlay.kernel.sock_diag import Reach
from flota.overlay.kernel.threads import KernelThread, NamespaceThreads, open_home
from flota.overlay.load_balancing.loader import Balancer
from flota.overlay.load_balancing.waiting_flows import WaitingFlows
from flota.overlay.policy.loader import Policies
from flota.overlay.probing.data_path.listeners import ListenerCheck
from flota.overlay.probing.data_path.prober import DataPathProber
from flota.overlay.probing.diagnostics.node_checks import View
from flota.overlay.probing.liveness.lost_tasks import LostTasks
from flota.overlay.probing.liveness.probes import Probes
from flota.overlay.reconciliation.ingress_namespace import Ingress
from flota.overlay.reconciliation.kernel_repair import KernelRepair
from flota.overlay.reconciliation.reconciler import Reconciler
from flota.overlay.task_lifecycle import AttachedTasks
from flota.overlay.tasks import egress
from flota.overlay.tasks.container_config import Sandbox, is_on_host
from flota.overlay.tasks.reachable_ports import is_reachable_by_ipv6
from flota.overlay.tasks.segments import Segments
from flota.overlay.wan.tunnels import Wan
from flota.overlay.wireguard.encryption import Encryption
from flota.specs.networks import node_ports
from flota.specs.networks.listening_ports import (
    UDP,
    exposed_ports,
)
from flota.specs.networks.node_ports import VXLAN_PORT
from flota.specs.networks.node_reach import is_lookalike
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import BypassedPorts, FirewallExemptions, NodeListener, Task
from flota.v1.objects_pb2 import Network as NetworkObject
from flota.v1.types_pb2 import NetworkAttachment

_log = structlog.get_logger("overlay")

# The VXLAN endpoint of a node outside a cluster, which has no peers.
NO_ENDPOINT = "127.0.0.1"
# Seconds for which a network without tasks stays on the node.
LINGER = 60.0
_INTERFACE_POLL_INTERVAL = 1.0


class Network:
    """The networks of one node. There is one instance per worker process; call all methods on the event loop."""

    def __init__(
        self,
        run_directory: Path,
        local_address: str = NO_ENDPOINT,
        vxlan_port: int = VXLAN_PORT,
        node_id: str = "",
        *,
        host_resolv_conf: Path = Path("/etc/resolv.conf"),
        linger: float = LINGER,
        key_life: float = LIFE,
        key_settle: float = SETTLE,
    ) -> None:
        """Namespaces are mounted in `run_directory`/netns. `local_address` is the node's VXLAN endpoint address.

        Without a `node_id`, the node is outside a cluster until `enroll` is called.
        """
        self._linger = linger
        self._run_directory = run_directory
        self._local_address = local_address
        self._vxlan_port = vxlan_port
        self._node_id = node_id
        self._host = HostConfiguration(host_resolv_conf)
        self._model = Model()
        self.encryption = Encryption(self._model, key_life, key_settle)
        self._tasks: dict[str, Task] = {}
        self._udp_ports = defaultdict[str, MessageCache[Task, set[int]]](lambda: MessageCache(_server_udp_ports))
        self._preparing: asyncio.Task[None] | None = None
        # The ports that the machine's firewalls deny: those that stay closed once published, and those that open.
        self.denied_ports: tuple[list[BypassedPorts], list[BypassedPorts]] = [], []
        self.on_denied_ports_change: Callable[[], None] = lambda: None

    async def start(self) -> None:
        """Start all parts. The kernel state of an earlier worker stays unchanged until `adopt`."""
        await self._assemble()
        self.set_local(())
        await self.wan.start(self._run_directory, self.encryption.implementation)
        self._awaiting = self._start_awaiting_interface()
        self._running = [
            essential(self._reconciler.run(), "the overlay's reconciler"),
            asyncio.create_task(lasting(self.wan.run, "tunnels between nodes")),
            asyncio.create_task(lasting(self._repair.run, "repair of the overlay's kernel state")),
            asyncio.create_task(lasting(self.lost_tasks.run, "probes of withdrawn tasks")),
            asyncio.create_task(lasting(self._remove_unused, "removal of unused networks")),
            asyncio.create_task(lasting(self._attached.create_spares, "namespaces for the next tasks")),
        ]

    async def _assemble(self) -> None:
        run = self._run_directory
        kernel = self._kernel = KernelThread()
        underlay = self._underlay = await kernel.call(self._find_underlay)
        tunnels = self._tunnels = await self.encryption.start(run, underlay, kernel)
        # Outside a cluster, the node gets no nftables rules until it has a container.
        segments = self._segments = Segments(run, underlay, tunnels, self._linger if self._node_id else 0.0)
        segments.networks = self._model.networks
        threads = self._threads = NamespaceThreads(underlay.home)
        balancer = Balancer(run, threads, Random())
        publisher = Publisher(run, threads, SystemRandom(), segments.admission)
        wanted = self._wanted = DesiredState(
            self._model, self._tasks, self.encryption.keys_with_session, underlay, self._node_id
        )
        policies = self.policies = Policies(run, threads, self._model, self._tasks)
        waiting_flows = WaitingFlows(run, threads, wanted)
        reconciler = Reconciler(wanted, self.encryption, kernel, segments, balancer, publisher, policies, waiting_flows)
        self._reconciler = reconciler
        self._repair = KernelRepair(
            kernel,
            segments,
            threads,
            publisher,
            lambda: filter(None, map(self._model.networks.get, wanted.in_use())),
            self._reconcile_all,
            self._follow_mtu,
        )
        self._repair.on_firewalls_read = self._note_denied_ports
        reconciler.on_refusal = self._repair.check_now
        self.wan = Wan(self._model, underlay, kernel, self._reconcile_all, self._repair.check_now)
        self.ingress = Ingress(run, wanted, reconciler, kernel, segments, threads)
        self.probes = Probes(run, wanted, self.ingress, threads)
        self.lost_tasks = LostTasks(wanted, self.probes.reachable, self._reconcile_all)
        self.data_path = DataPathProber(run, wanted, self.ingress, publisher, threads, Random(), self.probes.answers)
        self.listeners = ListenerCheck(run, wanted, threads)
        dns = TaskServers(run, self._model, threads, self._host)
        dns.route_to_starting = reconciler.route_to_starting
        self._attached = AttachedTasks(
            run_directory=run,
            tasks=self._tasks,
            wanted=wanted,
            encryption=self.encryption,
            reconciler=reconciler,
            kernel=kernel,
            segments=segments,
            threads=threads,
            balancer=balancer,
            publisher=publisher,
            policies=policies,
            proxies=Proxies(run, underlay.home),
            probes=self.probes,
            dns=dns,
        )

    async def stop(self) -> None:
        """Stop all parts. The namespaces and interfaces of attached tasks stay for the next worker."""
        await cancel(*self._running, self._preparing, self._awaiting)
        self.probes.close()
        await self.encryption.stop()
        await self._attached.stop()
        if not self._wanted.in_use():
            await self.wan.release()
        await self._kernel.call(self._segments.release)
        self._kernel.stop()
        self._threads.stop()
        os.close(self._underlay.home)

    # The desired state.

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """Apply changes to networks, peers and services, and skip other kinds. `complete` marks a full assignment.

        DNS names change at once. Interfaces and forwarding entries follow in the background.
        """
        is_first = complete and not self._model.complete
        changes = list(changes)
        touched = self._model.apply(changes, complete)
        self._attached.dns.follow(changes, complete)
        self._note_lookalikes(changes, complete)
        if self._model.apply_nodes(changes, complete) or is_first:
            self.wan.follow(self._node_id)
        if self._note_own_mac(changes) or is_first:
            # The reconciler does nothing before the first full assignment, not even for node-local networks.
            touched |= self._wanted.in_use()
        if touched:
            self._reconciler.touch(touched)
            self.lost_tasks.wake()

    def _note_own_mac(self, changes: Iterable[AssignmentChange]) -> bool:
        """Read this node's MAC suffix from the peer records of its own tasks. Returns whether the suffix changed."""
        before = self._underlay.mac_suffix
        for change in changes:
            if change.action != AssignmentChange.ACTION_REMOVE and change.peer.node_id == self._node_id != "":
                self._underlay.mac_suffix = change.peer.node_mac_suffix
        return self._underlay.mac_suffix != before

    def _note_lookalikes(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        found = frozenset(one.peer.vtep for one in changes if is_lookalike(one.peer.node_id, one.peer.vtep))
        if complete:
            self._underlay.lookalikes = found
        elif found and self._underlay.lookalikes is not None:
            self._underlay.lookalikes |= found

    def set_local(self, networks: Iterable[NetworkObject]) -> None:
        """Replace the node-local networks. If there are any, call this before `adopt`."""
        wanted = {network.id: network for network in (egress.NETWORK, *networks)}
        changes = [AssignmentChange(network=network) for network in wanted.values()]
        for network_id in self._model.local - wanted.keys():
            gone = NetworkObject(id=network_id)
            changes.append(AssignmentChange(action=AssignmentChange.ACTION_REMOVE, network=gone))
        self._model.local = self._segments.local = set(wanted)
        self.apply(changes, complete=False)

    def set_firewall_exemptions(self, exemptions: FirewallExemptions | None) -> None:
        """Replace `firewall_exemptions`."""
        if exemptions != self.firewall_exemptions:
            self._attached.publisher.exemptions.replace(exemptions)
            self._reconcile_all()
            self._repair.check_now()

    async def settled(self) -> None:
        """Wait until the kernel has accepted or refused all applied changes. For tests and benchmarks."""
        await self._reconciler.settled()

    async def withdrawn(self) -> None:
        """Wait until withdrawn tasks get no new connections, and network policies include new client tasks.

        Also returns if the kernel refuses the change.
        """
        await self._reconciler.withdrawn()

    async def discard(self, network_ids: Collection[str]) -> None:
        """Remove networks that no task will use again, and the tunnels that only they needed. Raises OverlayError."""
        await self._kernel.call(self._segments.discard, network_ids)
        await self.encryption.program(self._wanted.in_use())

    def _reconcile_all(self) -> None:
        self._reconciler.touch(self._wanted.in_use())

    async def _remove_unused(self) -> None:
        """Remove the networks that have had no task for a while. Runs until cancelled."""
        while self._linger:
            await asyncio.sleep(self._linger / 2)
            try:
                await self._kernel.call(self._segments.tidy)
            except (OverlayError, OSError) as error:
                _log.warning("cannot remove an unused network", reason=str(error))

    # Tasks: see AttachedTasks.

    async def attach(self, task: Task) -> Sandbox:
        """Create the task's namespace and interfaces, unless they exist. Raises OverlayError."""
        return await self._attached.attach(task)

    async def change(self, task_id: str, networks: Sequence[NetworkAttachment]) -> None:
        """Replace a running task's networks. Raises OverlayError, OSError."""
        await self._attached.change(task_id, networks)

    async def close(self, task_id: str) -> None:
        """Prepare to stop a task: drop new connections instead of refusing them, so that clients retry."""
        await self._attached.close(task_id)

    async def detach(self, task_id: str) -> None:
        """Remove the task's namespace and interfaces. An unknown id is no error."""
        try:
            await self._attached.detach(task_id)
        finally:
            self._udp_ports.pop(task_id, None)

    async def adopt(self, task_ids: set[str], known: Iterable[Task] = ()) -> None:
        """Take over these tasks after a worker restart, and remove the namespaces of all other tasks."""
        await self._attached.adopt(task_ids, known)

    async def connect(self, task: Task, address: str, port: int) -> socket.socket:
        """A TCP connection from inside the task's network namespace, for the caller to close. Raises OSError."""
        namespace = None if is_on_host(task) else task_namespace(self._run_directory, task.id)
        return await dialing.connect(namespace, self._underlay.home, address, port)

    async def listening_ports(self, task: Task, pids: Collection[int]) -> set[int]:
        """The ports on which a task listens where its clients can reach it. Raises OverlayError, OSError.

        A UDP port counts only if it is published or declared. On the network `host` only the sockets of `pids` count,
        which are the task's processes.
        """
        bound = await self.bound_ports(task, pids)
        return bound[Reach.IPV4] | self._reachable_by_ipv6(task, bound[Reach.IPV6_ONLY] - bound[Reach.IPV4])

    async def loopback_ports(self, task: Task, pids: Collection[int]) -> set[int]:
        """Like `listening_ports`, for the sockets on loopback, and the IPv6-only ones that its clients cannot reach."""
        bound = await self.bound_ports(task, pids)
        ipv6_only = bound[Reach.IPV6_ONLY] - bound[Reach.IPV4]
        return bound[Reach.LOOPBACK] | (ipv6_only - self._reachable_by_ipv6(task, ipv6_only))

    async def inner_connections(self, task: Task) -> set[int]:
        """The ports of the open and recently closed TCP connections within a task's network namespace."""
        namespace = None if is_on_host(task) else task_namespace(self._run_directory, task.id)
        return await self._threads.inside(namespace, sock_diag.inner_connections)

    async def waiting_inner_connections(self, task: Task) -> set[int]:
        """The ports of the TCP connections within a task's network namespace whose SYN has had no answer."""
        namespace = None if is_on_host(task) else task_namespace(self._run_directory, task.id)
        return await self._threads.inside(namespace, lambda: sock_diag.inner_connections(sock_diag.CONNECTING))

    async def bound_ports(self, task: Task, pids: Collection[int]) -> dict[Reach, set[int]]:
        """Like `listening_ports`, for all sockets, by who can connect to them."""
        # An unpublished UDP socket may be a client's.
        published = self._udp_ports[task.id].value(task) if task.id in self._tasks else _server_udp_ports(task)

        def ports() -> dict[Reach, set[int]]:
            sockets = sock_diag.listening_sockets()
            udp = sock_diag.bound_udp_sockets() if published else {}
            sockets |= {inode: (port + UDP, reach) for inode, (port, reach) in udp.items() if port in published}
            owned = sock_diag.socket_inodes(pids) if is_on_host(task) else sockets.keys()
            found: dict[Reach, set[int]] = {reach: set() for reach in Reach}
            for inode, (port, reach) in sockets.items():
                if inode in owned:
                    found[reach].add(port)
            return found

        if is_on_host(task):
            return await self._threads.inside(None, ports)
        return await self._threads.quickly_inside(task_namespace(self._run_directory, task.id), ports)

    def _reachable_by_ipv6(self, task: Task, ports: set[int]) -> set[int]:
        ingress = self._wanted.ingress() if ports else {}
        return {port for port in ports if is_reachable_by_ipv6(task, port, ingress)}

    def holds_connections(self, task: Task) -> bool:
        """Whether new connections to a virtual address or published port of the task's service wait now."""
        services = (self._model.by_id(place.network_id)[1].get(task.service_id) for place in task.networks)
        return any(
            service.holds_connections and (service.virtual_ip or service.ports) for service in services if service
        )

    async def hold_closed_ports(self, task: Task, is_held: bool) -> None:
        """See AttachedTasks.hold_closed_ports."""
        await self._attached.hold_closed_ports(task.id, is_held)

    async def hold_inner_connections(self, task: Task, ports: Collection[int], front_ports: Collection[int]) -> None:
        """See AttachedTasks.hold_inner_connections."""
        await self._attached.hold_inner_connections(task.id, ports, front_ports)

    def resolving_itself(self, task: Task, *, is_checked: bool) -> AbstractContextManager[None]:
        """See Resolver.with_own_name."""
        return self._attached.dns.resolver.with_own_name(task, is_checked=is_checked)

    def resolving_starting_tasks(self, task_id: str) -> AbstractContextManager[None]:
        """During the block, the task also finds the starting tasks of its own service in DNS."""
        return self._attached.dns.resolver.with_starting_tasks(task_id)

    # Queries.

    def cached_tasks(self) -> list[str]:
        """See Resolver.cached_tasks."""
        return self._attached.dns.resolver.cached_tasks()

    @property
    def enforces_policy(self) -> bool:
        """Whether this node can enforce network policies, which requires verifying the source of its tasks' packets."""
        return self._underlay.checks_sources

    @property
    def listen_address(self) -> str:
        """The listen address of this node's servers for other nodes: its VTEP, or the wildcard behind a 1:1 NAT."""
        return self._underlay.source

    @property
    def firewall_exemptions(self) -> FirewallExemptions | None:
        """The swarm's ports that bypass the node's firewall; None if all do."""
        return self._attached.publisher.exemptions.of_swarm

    def _note_denied_ports(self) -> None:
        denials = self._segments.firewall_exceptions.denials
        found = closed_and_bypassed(denials, self._attached.publisher.exempt_ports())
        if found != self.denied_ports:
            self.denied_ports = found
            self.on_denied_ports_change()

    def node_listeners(self) -> list[NodeListener]:
        """The machine's listeners that a published port could hide. flota's ports between nodes are not among them."""
        publisher, tcp, udp = self._attached.publisher, node_ports.TCP, node_ports.UDP
        own = {*node_ports.BETWEEN_NODES, (udp, self._vxlan_port)}
        own.update((tcp, port) for port in node_ports.METRICS_PORTS if not publisher.is_requested(("tcp", port)))
        if not self._tunnels.is_up:
            own.difference_update((udp, port) for port in node_ports.ENCRYPTED_PORTS)
        found = [listener for listener in publisher.listeners.current if (listener.protocol, listener.port) not in own]
        return found[: node_ports.MAX_LISTENERS]

    def occupied(self) -> list[str]:
        """The addresses and ranges that a new local network must avoid. Blocks for a few milliseconds.

        These are the node's own addresses and routes, and the swarm's networks and nodes as far as they are known.
        """
        shared = [network for network in self._model.networks.values() if network.id not in self._model.local]
        nodes = {peer.vtep for network in shared for peer in self._model.peers(network.id)}
        return [*read_ranges(), *nodes, *(config.subnet for network in shared for config in network.ipam)]

    def attached(self) -> list[Task]:
        """The records of the tasks that have a namespace, with their networks and addresses."""
        return list(map(egress.without, self._tasks.values()))

    def name_of(self, network_id: str) -> str:
        """A network's name; empty if this node does not know the network."""
        network = self._model.networks.get(network_id)
        return network.spec.annotations.name if network is not None else ""

    def view(self) -> View:
        """The state that diagnostics need."""
        tasks = tuple(self._tasks.values())
        networks = filter(None, map(self._model.networks.get, self._wanted.in_use() - self._model.local))
        ipv4_only = {one.id for one in networks if one.spec.ipv6_enabled and 6 not in versions(one, self._underlay)}
        return View(
            self._run_directory, self._node_id, self._vxlan_port, self._model, tasks, self.wan.way_to, ipv4_only
        )

    # Membership in a cluster.

    async def enroll(self, node_id: str, local_address: str, vxlan_port: int) -> None:
        """Join a cluster, or change the node's address in it. Attached tasks stay attached. Raises OverlayError."""
        await self._set_membership(node_id, local_address, vxlan_port, self._linger)
        self._reconcile_all()
        await cancel(self._preparing, self._awaiting)
        self._awaiting = self._start_awaiting_interface()
        if self._linger:
            # In the background, because only the first task needs the result.
            self._preparing = asyncio.create_task(lasting(self._prepare_for_tasks, "the node's nftables rules"))

    async def leave(self) -> None:
        """Leave the cluster, and remove all networks that have no task. Raises OverlayError."""
        # Otherwise the reconciler would create the ingress network again.
        self.apply((), complete=True)
        self.set_firewall_exemptions(None)
        self.ingress.reset()
        if self._preparing is not None:
            self._preparing.cancel()
        self.encryption.confirmed(())
        await self.wan.leave()
        await self._reconciler.release_ingress()
        await self._kernel.call(lambda: self._segments.tidy(at_once=True))
        await self._set_membership("", NO_ENDPOINT, VXLAN_PORT, 0.0)

    async def _prepare_for_tasks(self) -> None:
        await self._kernel.call(self._segments.make_ready)
        self._attached.expect_tasks()

    def _start_awaiting_interface(self) -> asyncio.Task[None]:
        return asyncio.create_task(lasting(self._await_interface, "the interface with the node's address"))

    async def _await_interface(self) -> None:
        """Adapt when an interface gets the node's address. A VPN often comes up late, and has a smaller MTU."""
        while self._underlay.is_translated:
            await asyncio.sleep(_INTERFACE_POLL_INTERVAL)
            if source_toward(self._local_address) == self._local_address:
                await self._set_membership(self._node_id, self._local_address, self._vxlan_port, self._segments.linger)
                self._reconcile_all()
                self.wan.reach_changed()

    async def _follow_mtu(self) -> None:
        """Adapt the networks to a new MTU of the interface that has the node's address."""
        underlay = self._underlay

        def update() -> bool:
            mtu, is_translated = interface_of(underlay.address)
            # An address that has just vanished says nothing about the MTU.
            if mtu == underlay.mtu or is_translated:
                return False
            underlay.mtu = mtu
            return True

        if await self._kernel.call(update):
            self._reconcile_all()
            self.wan.reach_changed()

    async def _set_membership(self, node_id: str, local_address: str, vxlan_port: int, linger: float) -> None:
        self._node_id = self._wanted.node_id = node_id
        self._local_address, self._vxlan_port = local_address, vxlan_port

        def move() -> None:
            self._underlay.mtu, self._underlay.is_translated = interface_of(local_address)
            self._underlay.address, self._underlay.port = local_address, vxlan_port
            self._segments.linger = linger
            self._segments.move()

        await self._kernel.call(move)

    def _find_underlay(self) -> Underlay:
        """Inspect the node's own network. Blocking: call it on the kernel thread."""
        mtu, is_translated = interface_of(self._local_address)
        home = open_home()
        checks = source_guard.is_supported(home)
        if not checks:
            _log.warning("the kernel lacks nftables' netdev family: this node enforces no network policy")
        return Underlay(home, self._local_address, self._vxlan_port, mtu, namespaces.has_ipv6(), is_translated, checks)


def _server_udp_ports(task: Task) -> set[int]:
    declared = task.awaited_ports if task.declares_ports else ()
    return {port - UDP for port in exposed_ports(task).union(declared) if port >= UDP}
