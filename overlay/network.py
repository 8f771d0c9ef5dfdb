"""Network: the worker's interface to this node's networks.

    apply ──► model (pure: what is known) ──► names at once
                    │
                    └─► reconciler: the kernel follows the desired state, in the background
    attach / change / detach / adopt ─► kernel thread: networks' and tasks' namespaces, sockets of their DNS servers

A network exists on the node while a task is attached to it, and for a minute after that; the ingress network as long
as the manager sends it. Containers outlive the worker, so `stop` leaves the kernel's state as it is and `adopt` takes
it over. Never chooses addresses, and never talks to a manager.
"""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random, SystemRandom
from typing import NamedTuple, TypeVar

from flota.base.background import cancel, essential, lasting
from flota.overlay import attachments
from flota.overlay.addresses import network_namespace, task_namespace, uplink_addresses, uplink_number, version_of
from flota.overlay.desired_state import DesiredState
from flota.overlay.diagnostics.checkup import View
from flota.overlay.dns.resolver import Resolver, links_of
from flota.overlay.dns.server import ADDRESS, Server, Sockets
from flota.overlay.dns.upstream import HostConfiguration, Open, Upstream, make_socket
from flota.overlay.errors import NotAttached, OverlayError
from flota.overlay.firewall import rules as firewall
from flota.overlay.ingress.loader import Publisher, in_use
from flota.overlay.ingress.proxies import Proxies
from flota.overlay.kernel import libnftables, namespaces, sockets
from flota.overlay.kernel.node_ranges import read_ranges
from flota.overlay.kernel.own_addresses import interface_of, source_toward
from flota.overlay.kernel.threads import KernelThread, NamespaceThreads, open_home
from flota.overlay.kernel_repair import KernelRepair
from flota.overlay.liveness.probes import Probes
from flota.overlay.load_balancing.loader import Balancer
from flota.overlay.model import Model
from flota.overlay.reconciler import Reconciler
from flota.overlay.sandbox import Sandbox, host_sandbox, is_on_host, task_sandbox
from flota.overlay.vxlan.segments import Segments
from flota.overlay.vxlan.underlay import Underlay
from flota.overlay.wan.tunnels import Wan
from flota.overlay.wireguard.encryption import Encryption
from flota.overlay.wireguard.keys import LIFE, SETTLE
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.host_lines import name_node
from flota.v1.node_reach import is_lookalike
from flota.v1.objects_pb2 import Network as NetworkObject
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NetworkAttachment

log = logging.getLogger(__name__)
T = TypeVar("T")

VXLAN_PORT = 4789
# The VXLAN endpoint of a node that is in no cluster, and so has no peers.
NO_ENDPOINT = "127.0.0.1"
# Seconds for which a network without tasks stays on the node.
LINGER = 60.0
# Seconds without a new task after which namespaces for the next ones are made.
_QUIET = 1.0
# Seconds for which a namespace without programs stays at most, until what they sent has arrived.
DRAIN_LIMIT = 2.0


class IngressNamespace(NamedTuple):
    """The ingress network's own namespace, with its inode, and the IP versions by which the node's ports lead there."""

    namespace: Path
    inode: int
    versions: tuple[int, ...]


class Network:
    """The networks of one node. One instance per worker process; all methods on the event loop."""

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
        """`run_directory` is RUN (namespaces go to RUN/netns); `local_address` the VXLAN endpoint's own address.

        Without a `node_id` the node is in no cluster, until `enroll`.
        """
        self._linger = linger
        self._run_directory = run_directory
        self._local_address = local_address
        self._vxlan_port = vxlan_port
        self._node_id = node_id
        self._host = HostConfiguration(host_resolv_conf)
        self._model = Model()
        self.encryption = Encryption(self._model, key_life, key_settle)
        self._resolver = Resolver(self._model, Random())
        self._tasks: dict[str, Task] = {}
        self._servers: dict[str, Server] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._inner: IngressNamespace | None = None
        self._preparing: asyncio.Task[None] | None = None
        # Set when a task was attached, or may be soon.
        self._attached = asyncio.Event()

    async def start(self) -> None:
        """Begin to serve. Kernel state of earlier runs stays as it is until `adopt`."""
        self._kernel = KernelThread()
        self._upstream = Upstream()
        self._underlay = await self._kernel.call(self._find_underlay)
        tunnels = await self.encryption.start(self._run_directory, self._underlay, self._kernel)
        # Outside of a cluster the node gets no rules before there is a container.
        linger = self._linger if self._node_id else 0.0
        self._segments = Segments(self._run_directory, self._underlay, tunnels, linger)
        self._segments.networks = self._model.networks
        self._threads = NamespaceThreads(self._underlay.home)
        self._balancer = Balancer(self._run_directory, self._threads, SystemRandom())
        self._publisher = Publisher(self._run_directory, self._threads, SystemRandom())
        self.probes = Probes(self._run_directory, self._threads)
        self._proxies = Proxies(self._run_directory, self._underlay.home)
        self._wanted = DesiredState(self._model, self._tasks, self.encryption, self._underlay, self._node_id)
        self._reconciler = Reconciler(
            self._wanted, self.encryption, self._kernel, self._segments, self._balancer, self._publisher
        )
        self._repair = KernelRepair(
            self._kernel,
            self._segments,
            self._threads,
            self._publisher,
            lambda: filter(None, map(self._model.networks.get, self._wanted.in_use())),
            lambda: self._reconciler.touch(self._wanted.in_use()),
        )
        self.wan = Wan(self._model, self._underlay, self._kernel, self._follow_underlay, self._repair.check_now)
        await self.wan.start(self._run_directory, self.encryption.implementation)
        self._tunnelling = asyncio.create_task(lasting(self.wan.run, "tunnels between nodes"))
        self._awaiting = asyncio.create_task(lasting(self._await_interface, "the interface with the node's address"))
        self._reconciler.on_refusal = self._repair.check_now
        self._repairing = asyncio.create_task(lasting(self._repair.run, "repair of the overlay's kernel state"))
        self._reconciling = essential(self._reconciler.run(), "the overlay's reconciler")
        self._tidying = asyncio.create_task(lasting(self._tidy, "removal of unused networks"))
        self._stocking_up = asyncio.create_task(lasting(self._stock_up, "namespaces for the next tasks"))

    async def stop(self) -> None:
        """Stop serving names. Namespaces and links of attached tasks stay: containers outlive the worker."""
        await cancel(self._reconciling, self._tidying, self._stocking_up, self._repairing, self._preparing)
        await cancel(self._tunnelling, self._awaiting)
        await self.encryption.stop()
        await self._proxies.stop()
        for server in self._servers.values():
            await server.close()
        self._servers.clear()
        if not self._wanted.in_use():
            await self.wan.release()
        await self._kernel.call(self._segments.release)
        self._kernel.stop()
        self._threads.stop()
        os.close(self._underlay.home)

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """Take over networks, peers and services (other kinds are skipped). `complete` replaces all known ones.

        Names follow at once; links and forwarding entries within milliseconds, in the background.
        """
        is_first = complete and not self._model.complete
        changes = list(changes)
        touched = self._model.apply(changes, complete)
        self._note_lookalikes(changes, complete)
        if self._model.apply_nodes(changes, complete) or is_first:
            self.wan.follow(self._node_id)
        if is_first:
            # Rounds before it did nothing, also for networks that managers do not know.
            touched |= self._wanted.in_use()
        if touched:
            self._reconciler.touch(touched)

    def _note_lookalikes(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        found = frozenset(one.peer.vtep for one in changes if is_lookalike(one.peer.node_id, one.peer.vtep))
        if complete:
            self._underlay.lookalikes = found
        elif found and self._underlay.lookalikes is not None:
            self._underlay.lookalikes |= found

    async def forward_ports(self, ports: Iterable[int]) -> IngressNamespace | None:
        """Forward these TCP ports of the node into the ingress network's own namespace, where a program will listen.

        None while there is no such namespace. Raises OverlayError, OSError.
        """
        ingress = self._wanted.ingress().keys()
        if self._wanted.inner_ports != set(ports):
            self._wanted.inner_ports.clear()
            self._wanted.inner_ports.update(ports)
            self._reconciler.touch(ingress)
            await self._reconciler.in_force()
        return await self._ingress_namespace()

    async def _ingress_namespace(self) -> IngressNamespace | None:
        """The ingress network's own namespace, made ready for connections from there to tasks."""
        ingress = self._wanted.ingress().keys()
        ways = (await self._kernel.call(self._segments.uplinks)).networks
        network_id = next((one for one in ingress if one in ways), None)
        if network_id is None:
            return None
        namespace = network_namespace(self._run_directory, network_id)
        addresses = ways[network_id].addresses
        place = IngressNamespace(namespace, os.stat(namespace).st_ino, tuple(map(version_of, addresses)))
        if place != self._inner:
            near, _ = uplink_addresses(uplink_number(addresses[0]))
            await self._threads.inside(namespace, lambda: libnftables.load(firewall.inner_rules(near)))
            self._inner = place
        return place

    async def answering(self, network_id: str, addresses: Collection[str]) -> set[str]:
        """The addresses of tasks on a network that answer a probe from this node. Raises OverlayError, OSError."""
        if network_id in self._wanted.ingress():
            ingress = await self._ingress_namespace()
            namespace = ingress.namespace if ingress is not None else None
        else:
            # The network's own namespace has the same address on every node, so answers would not come back to it.
            tasks = self._wanted.tasks_on(network_id)
            namespace = task_namespace(self._run_directory, tasks[0].id) if tasks else None
        if namespace is None:
            raise OverlayError(f"network {network_id} is not on this node")
        return await self.probes.answering(namespace, addresses)

    async def mute_unready(self) -> None:
        """Have the tasks in `probes.unready`, and no others, drop other nodes' probes."""
        await self.probes.mute(self._servers.keys())

    def keep_forwarding(self, ports: Iterable[int]) -> None:
        """Keep forwarding the ports that `forward_ports` of an earlier worker forwarded. After `start`."""
        self._wanted.inner_ports.update(ports)

    def is_free(self, port: int) -> bool:
        """Whether no program of the node itself listens on a TCP port."""
        return not in_use(("tcp", port))

    async def inside(self, function: Callable[[], T]) -> T:
        """Run `function` on a thread in the namespace of `forward_ports`: processes that it starts run there."""
        assert self._inner is not None
        return await self._threads.inside(self._inner.namespace, function)

    def set_local(self, networks: Iterable[NetworkObject]) -> None:
        """Networks of this node alone: all of them, whatever managers say. Before `adopt` when there are any."""
        wanted = {network.id: network for network in networks}
        changes = [AssignmentChange(network=network) for network in wanted.values()]
        for network_id in self._model.local - wanted.keys():
            gone = NetworkObject(id=network_id)
            changes.append(AssignmentChange(action=AssignmentChange.ACTION_REMOVE, network=gone))
        self._model.local = self._segments.local = set(wanted)
        self.apply(changes, complete=False)

    @property
    def listen_address(self) -> str:
        """Where this node's servers for other nodes listen: its endpoint's address, or any behind a 1:1 NAT."""
        return self._underlay.source

    def occupied(self) -> list[str]:
        """What a new network of this node alone keeps clear of: this node's addresses and routes, and the swarm's
        networks and nodes as far as they are known here. Blocks for a few milliseconds.
        """
        shared = [network for network in self._model.networks.values() if network.id not in self._model.local]
        nodes = {peer.vtep for network in shared for peer in self._model.peers(network.id)}
        return [*read_ranges(), *nodes, *(config.subnet for network in shared for config in network.ipam)]

    def attached(self) -> list[Task]:
        """What is remembered of tasks that have a namespace: their networks and addresses."""
        return list(self._tasks.values())

    def view(self) -> View:
        """What a checkup looks at."""
        tasks = tuple(self._tasks[task_id] for task_id in self._servers if task_id in self._tasks)
        return View(self._run_directory, self._node_id, self._vxlan_port, self._model, tasks, self.wan.way_to)

    async def settled(self) -> None:
        """Wait until the kernel has what `apply` was last told (or has refused it). For tests and measurements."""
        await self._reconciler.settled()

    async def withdrawn(self) -> None:
        """Wait until the kernel no longer sends connections to what `apply` has withdrawn (or has refused the
        change).
        """
        await self._reconciler.withdrawn()

    async def attach(self, task: Task) -> Sandbox:
        """Make (or find) the task's namespace with its interfaces. Raises OverlayError; leaves nothing half made.

        A task on the network `host` gets none: it is in the node's.
        """
        if is_on_host(task):
            return host_sandbox(task, self._host.read())
        async with self._locks.setdefault(task.id, asyncio.Lock()):
            if task.id not in self._servers:
                self._attached.set()
                networks = {one.network_id for one in task.networks}
                revision = self._model.revision
                with self.encryption.expecting(networks):
                    kept, sockets = await self._build(task)
                # Rounds leave out networks and tasks that are not in use yet, and only they publish ports.
                needs_round = (
                    revision != self._model.revision
                    or task.endpoint.ports
                    or not networks <= self._wanted.in_use()
                    or any(self._model.networks[one].retired.subnets for one in networks)
                )
                self._serve(kept, sockets)
                if task.id in self.probes.unready:
                    await self.mute_unready()
                if needs_round:
                    self._reconciler.touch(networks)
        await self._ports_in_force(task)
        node_address = ""
        if name_node(task.spec.container.hosts):
            # Through the network with the default route, as for everything else beyond its networks.
            plans = attachments.plan(task, self._model.networks, self._underlay)
            ways_out = [one.network_id for one in plans if one.gateways]
            node_address = await self._kernel.call(self._segments.node_address, ways_out)
        netns = task_namespace(self._run_directory, task.id)
        ports = self._tasks[task.id].endpoint.ports if task.id in self._tasks else ()
        return task_sandbox(task, self._host.read(), netns, node_address or self._local_address, ports)

    async def change(self, task_id: str, networks: Sequence[NetworkAttachment]) -> None:
        """Have an attached task be on these networks and no others, while its programs run.

        Names of networks that it leaves are withdrawn from it first. Raises OverlayError (NotAttached: it is not, or
        no longer), OSError; then it is on what it was on.
        """
        async with self._locks.setdefault(task_id, asyncio.Lock()):
            old = self._tasks.get(task_id)
            if old is None:
                raise NotAttached(task_id)
            new = Task()
            new.CopyFrom(old)
            del new.networks[:]
            new.networks.extend(networks)
            plans = attachments.plan(new, self._model.networks, self._underlay)
            there = {one.network_id: self._model.networks[one.network_id] for one in plans}
            forwardings = {network_id: self._wanted.forwarding(network_id) for network_id in there}
            await self.encryption.program({*there, *self._wanted.in_use()})
            server = self._servers[task_id]
            has_uplink = attachments.has_uplink(plans)
            had_uplink = server.has_uplink
            stays = [one.network_id for one in old.networks if one.network_id in there]
            server.follow(stays, has_uplink=had_uplink and has_uplink)
            kept = old
            try:
                balance = self._wanted.balance_of(new, self._wanted.balances(there))
                await self._balancer.update(task_id, balance, self._wanted.alive())
                await self._kernel.call(self._segments.change, old, new, plans, there, forwardings)
                kept = new
            finally:
                self._tasks[task_id] = kept
                self._publisher.follow(kept)
                server.links = links_of(kept)
                server.follow(
                    [one.network_id for one in kept.networks], has_uplink=has_uplink if kept is new else had_uplink
                )
                self._reconciler.touch(one.network_id for task in (old, new) for one in task.networks)

    def name_of(self, network_id: str) -> str:
        """A network's name for users; empty if it is not known here (yet)."""
        network = self._model.networks.get(network_id)
        return network.spec.annotations.name if network is not None else ""

    async def close(self, task_id: str) -> None:
        """The task is about to be told to stop: from now on it refuses no connection (firewall.closing_rules).

        One that has no namespace, or on which the kernel refuses, does without.
        """
        if task_id not in self._servers:
            return
        namespace = task_namespace(self._run_directory, task_id)
        try:
            # Loading rules takes milliseconds, and most tasks need none. The resolver's socket is not the program's.
            if await self._threads.quickly_inside(namespace, lambda: sockets.has_listener(own=1)):
                await self._threads.inside(namespace, lambda: libnftables.load(firewall.closing_rules()))
        except (OverlayError, OSError) as error:
            log.info("task %s: new connections are refused while it stops: %s", task_id, error)

    async def detach(self, task_id: str) -> None:
        """Remove the task's namespace and interfaces. Unknown ids are no error."""
        async with self._locks.setdefault(task_id, asyncio.Lock()):
            server = self._servers.pop(task_id, None)
            task = self._tasks.pop(task_id, None)
            self._balancer.forget(task_id)
            self.probes.forget(task_id)
            self._publisher.release_ports(task_id)
            await self._proxies.remove(task_id)
            if server is not None:
                await server.close()
                await self._drain(task_id)
            await self._kernel.call(self._segments.detach, task_id)
            if task is not None and task.endpoint.ports:
                self._reconciler.touch(network.network_id for network in task.networks)
        self._locks.pop(task_id, None)
        if task is not None:
            await self._ports_in_force(task)

    async def discard(self, network_ids: Collection[str]) -> None:
        """Remove networks that no task will use again, and the tunnels that only they needed. Raises OverlayError."""
        await self._kernel.call(self._segments.discard, network_ids)
        await self.encryption.program(self._wanted.in_use())

    async def _ports_in_force(self, task: Task) -> None:
        """Whoever starts or stops a container without a service relies on its ports at once."""
        if task.endpoint.ports and not task.service_id:
            await self._reconciler.in_force()

    async def _drain(self, task_id: str) -> None:
        """Wait (for a limited time) until the peers have acknowledged all data of its programs."""
        namespace = task_namespace(self._run_directory, task_id)
        end = time.monotonic() + DRAIN_LIMIT
        with suppress(OSError):
            while time.monotonic() < end:
                if not await self._threads.quickly_inside(namespace, sockets.has_unacknowledged_data):
                    return
                await asyncio.sleep(0.02)

    async def adopt(self, task_ids: set[str]) -> None:
        """After a restart: serve names to these tasks again, remove namespaces and links of all others.

        Forwarding entries and published ports stay until the first complete set says what they should be.
        """
        remembered = await self._kernel.call(attachments.recall, self._run_directory)
        keep = {task_id: task for task_id, task in remembered.items() if task_id in task_ids}
        for task_id in list(self._servers):
            if task_id in task_ids:
                keep.pop(task_id, None)
            else:
                await self.detach(task_id)
        reopened = await self._kernel.call(self._segments.take_over, keep, set(self._servers))
        if self._segments.linger:
            await self._kernel.call(self._segments.make_ready)
        await self._publisher.adopt(await self._kernel.call(self._segments.uplinks))
        for task_id, listening in reopened.items():
            self._serve(keep[task_id], listening)
            self._publisher.hold_again(keep[task_id])
            try:
                await self._balancer.adopt(task_id)
                await self._proxies.add(keep[task_id])
            except (OverlayError, OSError) as error:
                log.warning("task %s: virtual addresses and ports are not restored: %s", task_id, error)
        self._reconciler.touch(self._wanted.in_use())

    async def enroll(self, node_id: str, local_address: str, vxlan_port: int) -> None:
        """The node joins a cluster, or has another address. Attached tasks stay attached. Raises OverlayError."""
        await self._set_membership(node_id, local_address, vxlan_port, self._linger)
        self._follow_underlay()
        await cancel(self._preparing, self._awaiting)
        self._awaiting = asyncio.create_task(lasting(self._await_interface, "the interface with the node's address"))
        if self._linger:
            # Only the first task would wait for that.
            self._preparing = asyncio.create_task(lasting(self._make_ready, "the node's nftables rules"))

    def _follow_underlay(self) -> None:
        self._reconciler.touch(self._wanted.in_use())

    async def _await_interface(self) -> None:
        """No interface may have the node's address just yet: a VPN often comes up later, and has a smaller MTU."""
        while self._underlay.is_translated:
            await asyncio.sleep(_QUIET)
            if source_toward(self._local_address) == self._local_address:
                await self._set_membership(self._node_id, self._local_address, self._vxlan_port, self._segments.linger)
                self._follow_underlay()
                self.wan.reach_changed()

    async def _make_ready(self) -> None:
        await self._kernel.call(self._segments.make_ready)
        self._attached.set()

    async def leave(self) -> None:
        """The node is in no cluster (any longer): networks without a task are removed too. Raises OverlayError."""
        # Otherwise a later round would create the ingress network again.
        self.apply((), complete=True)
        self._wanted.inner_ports.clear()
        self._inner = None
        if self._preparing is not None:
            self._preparing.cancel()
        self.encryption.confirmed(())
        await self.wan.leave()
        await self._reconciler.release_ingress()
        await self._kernel.call(lambda: self._segments.tidy(at_once=True))
        await self._set_membership("", NO_ENDPOINT, VXLAN_PORT, 0.0)

    async def _set_membership(self, node_id: str, local_address: str, vxlan_port: int, linger: float) -> None:
        self._node_id = self._wanted.node_id = node_id
        self._local_address, self._vxlan_port = local_address, vxlan_port

        def move() -> None:
            self._underlay.mtu, self._underlay.is_translated = interface_of(local_address)
            self._underlay.address, self._underlay.port = local_address, vxlan_port
            self._segments.linger = linger
            self._segments.move()

        await self._kernel.call(move)

    async def _tidy(self) -> None:
        """Remove networks that have had no task for a while, as long as the worker runs."""
        while self._linger:
            await asyncio.sleep(self._linger / 2)
            try:
                await self._kernel.call(self._segments.tidy)
            except (OverlayError, OSError) as error:
                log.warning("an unused network is not removed: %s", error)

    async def _stock_up(self) -> None:
        """Have namespaces for the next tasks, made one at a time while no task begins."""
        while True:
            await self._attached.wait()
            while self._attached.is_set():
                self._attached.clear()
                await asyncio.sleep(_QUIET)
            # After a failure the next task makes its own, and says what is wrong.
            with suppress(OverlayError, OSError):
                while not self._attached.is_set() and await self._kernel.call(self._segments.stock_up):
                    pass

    async def _build(self, task: Task) -> tuple[Task, Sockets]:
        """Make the task's namespace and hold its ports; returns the task to record."""
        plans = attachments.plan(task, self._model.networks, self._underlay)
        networks = {one.network_id: self._model.networks[one.network_id] for one in plans}
        forwardings = {network_id: self._wanted.forwarding(network_id) for network_id in networks}
        ports = self._publisher.hold_ports(task, attachments.reached_from_outside(plans))
        kept = attachments.memory(task, ports)
        try:
            await self.encryption.program(self._wanted.in_use())
            sockets = await self._kernel.call(self._segments.attach, kept, plans, networks, forwardings)
            try:
                await self._balancer.add(task.id, self._wanted.balance_of(kept, self._wanted.balances(networks)))
                await self._proxies.add(kept)
            except BaseException:
                await self._proxies.remove(task.id)
                sockets.close()
                await self._kernel.call(self._segments.detach, task.id)
                raise
        except BaseException:
            self._publisher.release_ports(task.id)
            raise
        return kept, sockets

    def _serve(self, task: Task, sockets: Sockets) -> None:
        self._tasks[task.id] = task
        # (It would ask itself.)
        nameservers = [one for one in task.spec.container.dns.nameservers if one != ADDRESS]
        self._servers[task.id] = Server(
            sockets,
            networks=[attachment.network_id for attachment in task.networks],
            nameservers=nameservers,
            resolver=self._resolver,
            upstream=Upstream(self._opener(task.id)) if nameservers else self._upstream,
            host=self._host,
        )
        self._servers[task.id].links = links_of(task)

    def _opener(self, task_id: str) -> Open:
        """Makes sockets in a task's namespace: its own name servers may be on its networks."""

        async def opened(family: int, kind: int) -> socket.socket:
            namespace = task_namespace(self._run_directory, task_id)
            return await self._threads.inside(namespace, lambda: make_socket(family, kind))

        return opened

    def _find_underlay(self) -> Underlay:
        """On the kernel thread."""
        mtu, is_translated = interface_of(self._local_address)
        return Underlay(open_home(), self._local_address, self._vxlan_port, mtu, namespaces.has_ipv6(), is_translated)
