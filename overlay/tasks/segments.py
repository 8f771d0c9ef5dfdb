"""The segments of one node: which networks exist here, and which tasks are attached to them.

A network exists on a node while a task is attached to it or while it is held. The ingress network is held on nodes that
serve published ports without having a task. An unused network lingers for a while, because creating it is the slowest
part of a task's start, and the next task often follows soon. The node's own rules exist while any network has an
uplink.

Blocking. Used only on the overlay's kernel thread, so it needs no locks.
"""

import copy
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from flota.base.files import path_checks
from flota.overlay.addresses import task_namespace, uplink_index, version_of
from flota.overlay.desired.forwarding import Forwarding
from flota.overlay.desired.underlay import Underlay, versions
from flota.overlay.dns.sockets import Sockets
from flota.overlay.errors import KernelRefused
from flota.overlay.firewall.admission import Admission
from flota.overlay.firewall.foreign_firewalls import FirewallExceptions
from flota.overlay.firewall.node_namespace import NodeNamespace
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.netlink import RouteSocket
from flota.overlay.kernel.refused_changes import run_all
from flota.overlay.kernel.spare_namespaces import SpareNamespaces
from flota.overlay.tasks import interfaces as attachments
from flota.overlay.tasks import lan
from flota.overlay.tasks.interfaces import InterfacePlan
from flota.overlay.vxlan.renumbering import layout
from flota.overlay.vxlan.segment import Segment
from flota.overlay.wireguard.mesh import Tunnels
from flota.specs.networks.network_options import is_encrypted
from flota.specs.networks.network_policy import has_net_admin
from flota.v1.objects_pb2 import Network, Task


class Uplink(NamedTuple):
    """The addresses at which the node reaches a network, one per IP version. See Uplinks for `made`."""

    addresses: tuple[str, ...]
    made: int


@dataclass(frozen=True)
class Uplinks:
    """The uplinks by network ID. Internal networks have no uplink.

    `made` is a generation number, both for the node's rules and for each network. It changes when the rules were
    recreated, which leaves their maps empty.
    """

    made: int
    networks: Mapping[str, Uplink]


class Segments:
    """The networks and task namespaces in the kernel that this process has created or adopted."""

    def __init__(self, run_directory: Path, underlay: Underlay, tunnels: Tunnels, linger: float = 0.0) -> None:
        """`linger`: seconds for which a network without tasks stays."""
        self.linger = linger
        # Networks without tasks → the monotonic time since which they have been unused.
        self._unused: dict[str, float] = {}
        self._vnis: dict[str, int] = {}
        # The subnets of each network, and the tasks that have routes to all of them.
        self._subnets: dict[str, tuple[tuple[str, ...], set[str]]] = {}
        self._run_directory = run_directory
        self._tunnels = tunnels
        self._encrypted: set[str] = set()
        self._underlay = underlay
        self._segments: dict[str, Segment] = {}
        # The IDs of node-local networks.
        self.local: Set[str] = frozenset()
        # All networks that the node knows, by ID.
        self.networks: Mapping[str, Network] = {}
        self._attached: dict[str, set[str]] = {}
        self._held: set[str] = set()
        self._node = NodeNamespace(run_directory, underlay)
        self._spares = SpareNamespaces(underlay.home)
        # The VTEPs that had entries at the last check. Their frames may still be in flight.
        self._recent_peers: set[str] = set()
        self._vlans = lan.VlanDevices(run_directory)
        self._count = 0
        self._node_made = 0
        self._made: dict[str, int] = {}

    def attach(
        self,
        task: Task,
        plans: Sequence[InterfacePlan],
        networks: Mapping[str, Network],
        forwardings: Mapping[str, Forwarding],
    ) -> Sockets:
        """Create a task's namespace and any missing networks. Raises OverlayError or OSError after a rollback."""
        self._attached[task.id] = set(networks)
        try:
            for network_id, network in networks.items():
                self._require(network, forwardings[network_id])
            attachments.remember(task, self._run_directory)
            sockets = attachments.build(
                task.id, plans, self._segments, self._run_directory, self._underlay, self._spares
            )
        except BaseException:
            self._forget(task.id)
            raise
        for network in networks.values():
            subnets, tasks = self._subnets.get(network.id, ((), set()))
            # An address in a retired subnet gets a route to that whole subnet, which `widen` must still remove.
            if subnets == layout(network) and not network.retired.subnets:
                tasks.add(task.id)
        return sockets

    def change(
        self,
        old: Task,
        new: Task,
        plans: Sequence[InterfacePlan],
        networks: Mapping[str, Network],
        forwardings: Mapping[str, Forwarding],
    ) -> None:
        """Move an attached task to exactly `networks`. `new` becomes the task's record.

        Raises OverlayError or OSError, in which case the added networks are removed again.
        """
        before = self._attached[new.id]
        added, gone = networks.keys() - before, before - networks.keys()
        self._attached[new.id] = before | added
        # Record both old and new networks first, so that a crash leaves a record of every interface that may exist.
        both = copy.deepcopy(new)
        both.networks.extend(one for one in old.networks if one.network_id in gone)
        try:
            for network_id in added:
                self._require(networks[network_id], forwardings[network_id])
            attachments.remember(both, self._run_directory)
            attachments.rewire(new.id, plans, added, self._segments, self._run_directory, self._underlay)
        except BaseException:
            self._unplug(new, added)
            self._attached[new.id] = before
            attachments.remember(old, self._run_directory)
            self._remove_unused()
            raise
        # No new packets use these interfaces, because the default routes already point elsewhere.
        self._unplug(old, gone)
        self._attached[new.id] = set(networks)
        attachments.remember(new, self._run_directory)
        self._remove_unused()

    def _unplug(self, task: Task, networks: Set[str]) -> None:
        """Disconnect an attached task from some of its networks."""
        for network_id in networks & self._segments.keys():
            self._segments[network_id].unplug(task.id, wait=True)
        in_lan = [one for one in task.networks if one.network_id in networks - self._segments.keys()]
        if in_lan:
            addresses = [address for one in in_lan for address in one.addresses]
            lan.unplug(task_namespace(self._run_directory, task.id), self._underlay.home, addresses)

    def detach(self, task_id: str) -> None:
        """Remove a task's namespace, and networks without tasks. Unknown ids are no error."""
        networks = self._attached.get(task_id, set())
        segments = [self._segments[one] for one in networks if one in self._segments]
        if len(segments) < len(networks):
            lan.unplug(task_namespace(self._run_directory, task_id), self._underlay.home)
        attachments.demolish(task_id, segments, self._run_directory)
        self._forget(task_id)

    def hold(self, networks: Mapping[str, Network], forwardings: Mapping[str, Forwarding]) -> None:
        """Keep exactly these networks on the node even without tasks."""
        self._held = set(networks)
        attachments.remember_held(self._held, self._run_directory)
        for network_id, network in networks.items():
            self._require(network, forwardings[network_id])
        self._remove_unused()

    def program(self, network_id: str, forwarding: Forwarding) -> None:
        """Apply a network's entries, if the network is on this node. Raises the first refusal after trying all."""
        segment, network = self._segments.get(network_id), self.networks.get(network_id)
        if segment is not None:
            refit = [partial(self._refit, network)] if network is not None else []
            run_all([*refit, partial(self._admit, network_id, forwarding), partial(segment.program, forwarding)])

    def widen(self, network: Network, tasks: Iterable[Task]) -> None:
        """Update the routes of the network and these tasks to match the network's current subnets.

        Raises OverlayError, OSError.
        """
        segment = self._segments.get(network.id)
        if segment is None:
            return
        subnets, existing = self._subnets.get(network.id, ((), set()))
        is_new = subnets != layout(network)
        if is_new:
            if not network.spec.internal:
                segment.add_gateways(network)
            existing = set()

        def route(task: Task) -> None:
            attachments.widen(task, network, self._run_directory, self._underlay)
            existing.add(task.id)

        run_all(partial(route, task) for task in tasks if task.id in self._attached and task.id not in existing)
        if is_new:
            segment.prune_gateways(network)
            self._subnets[network.id] = layout(network), existing

    def repair(self, *, rules: bool) -> bool:
        """Restore missing state in the node's own namespace. With `rules`, also check the nftables rules.

        Returns whether published ports have to be loaded again. Raises OverlayError, OSError.
        """
        if not self._node.is_ready:
            return False
        made = self._node_made
        with RouteSocket() as node:
            links, holders = node.interfaces(), node.holders()
            steps: list[Callable[[], None]] = [partial(self._node.repair, node, links)]
            steps += [partial(segment.repair, node, links, holders) for segment in self._segments.values()]
            run_all([*steps, self._repair_peers, *([self._repair_rules] if rules else [])])
        return made != self._node_made

    def _repair_peers(self) -> None:
        self._admit()
        self._recent_peers = self._endpoints()

    def _repair_rules(self) -> None:
        if self._node.repair_rules():
            self._node_made = self._next()

    def repair_network(self, network: Network) -> bool:
        """Like `repair`, for a network's namespace. Raises OverlayError, OSError."""
        segment = self._segments.get(network.id)
        if segment is None:
            return False
        self._vnis[network.id] = network.vni
        tunnels = self._tunnels.namespace if network.id in self._encrypted else None
        if not segment.repair_network(network, self._free_uplink(network), tunnels):
            return False
        self._made[network.id] = self._next()
        return True

    def is_unchecked(self, network_id: str) -> bool:
        """Whether a previous worker created the network, and this worker has not checked it yet."""
        return network_id in self._segments and network_id not in self._vnis

    @property
    def firewall_exceptions(self) -> FirewallExceptions:
        """The exceptions in the node's other firewalls. May be used from another thread."""
        return self._node.firewall_exceptions

    @property
    def admission(self) -> Admission:
        """The rules by which the node's firewall decides about published ports. May be used from another thread."""
        return self._node.admission

    @property
    def is_ready(self) -> bool:
        """Whether the node's namespace is set up for networks."""
        return self._node.is_ready

    def node_address(self, network_ids: Iterable[str]) -> str:
        """Return the address at which a task on these networks reaches its node; empty if none has an uplink."""
        found = (self._segments[network_id].node_address for network_id in network_ids if network_id in self._segments)
        return next(filter(None, found), "")

    def uplinks(self) -> Uplinks:
        """Return the uplinks of all networks on this node."""
        return Uplinks(
            self._node_made,
            {
                network_id: Uplink(segment.uplink_ips, self._made.get(network_id, 0))
                for network_id, segment in self._segments.items()
                if segment.uplink_ips
            },
        )

    def take_over(self, keep: Mapping[str, Task], served: Collection[str]) -> dict[str, Sockets | Exception]:
        """Adopt the tasks in `keep` and their networks after a restart, and remove all other tasks and networks.

        Tasks in `served` are left alone. Returns new DNS server sockets for each task in `keep`, or the error that
        prevented them.
        """
        tasks, networks = attachments.leftovers(self._run_directory)
        self._held |= attachments.recall_held(self._run_directory) & networks
        for task_id, task in keep.items():
            self._attached[task_id] = {attachment.network_id for attachment in task.networks}
        for network_id in networks & self._in_use() - self._segments.keys():
            local = network_id in self.local
            segment = Segment.find(network_id, self._run_directory, self._underlay, local=local)
            if segment is not None:
                self._segments[network_id] = segment
        for task_id, task in keep.items():
            is_router = has_net_admin(task.spec.container)
            for attachment in task.networks:
                if attachment.network_id in self._segments:
                    self._segments[attachment.network_id].adopt(task_id, attachment.addresses, is_router=is_router)
        for task_id in tasks - keep.keys() - set(served):
            lan.unplug(task_namespace(self._run_directory, task_id), self._underlay.home)
            attachments.demolish(task_id, list(self._segments.values()), self._run_directory)
            attachments.forget(task_id, self._run_directory)
        for network_id in networks - self._segments.keys():
            Segment.sweep(network_id, self._run_directory, self._underlay)
        self._vlans.release(self._in_use())
        self._encrypted = self._tunnels.recall() & self._segments.keys()
        if self._tunnels.is_up and not self._encrypted:
            self._tunnels.remove()
        if self._segments:
            self._node.make()
            if any(version_of(address) == 6 for segment in self._segments.values() for address in segment.uplink_ips):
                self._node.forward_ipv6()
            self._admit()
        else:
            self._node.remove()
        reopened: dict[str, Sockets | Exception] = {}
        for task_id in keep:
            try:
                reopened[task_id] = attachments.reopen(task_id, self._run_directory, self._underlay)
            except (KernelRefused, OSError) as error:
                reopened[task_id] = error
        return reopened

    def stock_up(self) -> bool:
        """Create one spare namespace. Returns False if no more are needed. Raises KernelRefused, OSError."""
        # Spares would never be used with a user namespace, because that must own the tasks' network namespaces.
        return not path_checks.exists(self._run_directory / namespaces.USERS) and self._spares.add()

    def release(self) -> None:
        """Close all handles, leaving the kernel state for the next worker. If no network is in use, remove it all."""
        self._spares.close()
        if not self._in_use():
            self.tidy(at_once=True)
        for segment in self._segments.values():
            segment.close()
        self._segments.clear()
        self._node.close()

    def make_ready(self) -> None:
        """Load the node's own rules in advance, so that the first network does not have to wait for them."""
        if not self._node.is_ready:
            self._node.make()
            self._node_made = self._next()

    def move(self) -> None:
        """Reload the node's rules for a new VXLAN endpoint. Each network follows on its next `program` call."""
        if self._node.is_ready:
            self._node.make()

    def _refit(self, network: Network) -> None:
        tunnels = None
        if network.id in self._encrypted:
            self._tunnels.move(self._underlay.vtep, self._underlay.path_mtu)
            tunnels = self._tunnels.namespace
        tasks = (task_id for task_id, networks in self._attached.items() if network.id in networks)
        self._segments[network.id].refit(network, tasks, tunnels)

    def tidy(self, *, at_once: bool = False) -> None:
        """Remove the networks that have been unused for `linger` seconds, or all unused ones with `at_once`."""
        if at_once:
            self._spares.close()
        self._remove_unused(0.0 if at_once else self.linger)

    def discard(self, network_ids: Iterable[str]) -> None:
        """Remove these networks now, unless they have tasks."""
        for network_id in self._unused.keys() & set(network_ids):
            self._remove(network_id)
        self._remove_unused()
        if self._node.is_ready:
            self._admit()

    def _require(self, network: Network, forwarding: Forwarding) -> None:
        if (in_lan := lan.lan_of(network)) is not None:
            # A macvlan or ipvlan network needs no segment.
            self._vlans.use(network.id, in_lan)
            return
        known = self._segments.get(network.id)
        if known is not None:
            if not network.spec.internal and self._subnets.get(network.id, ((),))[0] != layout(network):
                known.add_gateways(network)
            if self._unused.pop(network.id, None) is not None:
                # The network received no updates while it was unused.
                self._refit(network)
                self.widen(network, ())
                _preload(known, forwarding)
            return
        # A deleted network may still linger, while its VNI has been reassigned to this network.
        for network_id in [one for one in self._unused if network.vni and self._vnis.get(one) == network.vni]:
            self._remove(network_id)
        self.make_ready()
        if not network.spec.internal and 6 in versions(network, self._underlay):
            self._node.forward_ipv6()
        number = self._free_uplink(network)
        through = None
        if is_encrypted(network.spec):
            self._tunnels.move(self._underlay.vtep, self._underlay.path_mtu)
            self._tunnels.require()
            self._encrypted.add(network.id)
            self._tunnels.remember(self._encrypted)
            through = self._tunnels.namespace
        segment = Segment.create(network, self._run_directory, self._underlay, number, through)
        self._segments[network.id] = segment
        self._made[network.id] = self._next()
        self._vnis[network.id] = network.vni
        self._subnets[network.id] = layout(network), set()
        self._admit(network.id, forwarding)
        _preload(segment, forwarding)

    def _admit(self, network_id: str = "", coming: Forwarding | None = None) -> None:
        """Accept VXLAN frames from the nodes that have forwarding entries, including the new entries in `coming`."""
        peers = self._endpoints() | self._recent_peers
        if coming is not None and network_id not in self._encrypted:
            peers |= set(coming.endpoints.values())
        plain = [segment for name, segment in self._segments.items() if name not in self._encrypted]
        self._node.admit({segment.identifier for segment in plain if segment.identifier}, peers)

    def _endpoints(self) -> set[str]:
        plain = (segment for name, segment in self._segments.items() if name not in self._encrypted)
        return {endpoint for segment in plain for endpoint in segment.endpoints}

    def _free_uplink(self, network: Network) -> int:
        taken = {segment.uplink_number for segment in self._segments.values() if segment.uplink_number is not None}
        return uplink_index(network.vni, taken)

    def _next(self) -> int:
        self._count += 1
        return self._count

    def _forget(self, task_id: str) -> None:
        attachments.forget(task_id, self._run_directory)
        self._attached.pop(task_id, None)
        for _, tasks in self._subnets.values():
            tasks.discard(task_id)
        self._remove_unused()

    def _in_use(self) -> set[str]:
        return self._held | {network_id for networks in self._attached.values() for network_id in networks}

    def _remove_unused(self, linger: float | None = None) -> None:
        in_use, now = self._in_use(), time.monotonic()
        self._vlans.release(in_use)
        for network_id in list(self._segments):
            if network_id in in_use:
                self._unused.pop(network_id, None)
                continue
            # A previous worker's network is removed at once, because its VNI is unknown.
            longest = (self.linger if linger is None else linger) if network_id in self._vnis else 0.0
            if now - self._unused.setdefault(network_id, now) >= longest:
                self._remove(network_id)
        if self._tunnels.is_up and not self._encrypted:
            self._tunnels.remove()
        # While lingering is enabled, the node's rules stay too, for the next network.
        keeps = bool(self.linger if linger is None else linger)
        if self._node.is_ready and not keeps and not self._segments:
            self._node.remove()

    def _remove(self, network_id: str) -> None:
        for known in (self._made, self._vnis, self._unused, self._subnets):
            known.pop(network_id, None)
        self._segments.pop(network_id).remove()
        if network_id in self._encrypted:
            self._encrypted.discard(network_id)
            self._tunnels.remember(self._encrypted)


def _preload(segment: Segment, forwarding: Forwarding) -> None:
    """Apply a network's entries before its first task starts.

    One refused entry must not keep the task from starting. The reconciler retries the entry, and reports it.
    """
    with suppress(KernelRefused):
        segment.program(forwarding)
