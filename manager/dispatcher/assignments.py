"""Tracks the objects that each node needs, updated from the store's events. No I/O. The tables are only read.

A node needs its own tasks, and the secrets, configs and networks of its non-terminal tasks. For each such network it
needs every peer and service on the network. routing_mesh.py adds the ingress network for published ports.
reverse_proxies.py adds the objects that reverse proxies need, and backends.py decides which peers get traffic.
Each object has a key:

    ("task", id)  ("secret", id)  ("config", id)  ("network", id)  ("service", network, id)  ("peer", network, task)

A node's peer key has the node id in place of the task id. wan_nodes.py decides which nodes need ("wan_node", id).

An event results in `touch(nodes, keys)` for only the affected nodes. An object's state is read when it is sent
(`change`), not when it is touched. A slow worker therefore costs only a set of keys, and receives the newest state of
each. holds.py counts which nodes need a key.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum
from typing import NamedTuple

from flota.manager.dispatcher.holds import Holds
from flota.manager.dispatcher.networks.backends import Backends
from flota.manager.dispatcher.networks.node_macs import NodeMacs
from flota.manager.dispatcher.networks.peers import (
    Endpoint,
    as_sent,
    endpoint_of,
    is_starting,
    node_peer,
    peers_of,
    publishes,
    services_of,
    set_ingress_ports,
    without_restricted_ports,
)
from flota.manager.dispatcher.networks.planned_outages import PlannedOutages
from flota.manager.dispatcher.networks.reverse_proxies import Key as Key
from flota.manager.dispatcher.networks.reverse_proxies import ReverseProxies
from flota.manager.dispatcher.networks.tunnel_isolation import NodesApart
from flota.manager.dispatcher.networks.wan_nodes import WanNodes
from flota.manager.dispatcher.routing_mesh import RoutingMesh
from flota.manager.reports.confirmations import is_asked
from flota.manager.store import Event, ReadTables
from flota.specs.access.dashboard import as_service
from flota.specs.networks.network_options import PREDEFINED, is_encrypted
from flota.specs.networks.required_tunnels import standing_of
from flota.specs.networks.target_ports import has_same_target_ports
from flota.specs.rollout.lifecycle import Phase, awaits_ports, classify, is_last_resort, predates_boot
from flota.specs.services.task_images import for_node
from flota.specs.task_states import is_presumed_lost, is_ready, is_replica
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService, WanNode
from flota.v1.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Task
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeState, TaskState


class Urgency(Enum):
    """How soon a change must be sent to the worker."""

    # The change affects this node's own tasks.
    OWN = 0
    # Like OWN, but sent only after all nodes that route to the task have confirmed that they stopped doing so.
    STOP = 3
    # Like OWN, but sent only after the nodes that enforce a policy on the task's networks have acknowledged the task.
    # The task may be a client that the policy allows, or may reuse the address of a former client.
    START = 4
    # A peer must no longer receive traffic.
    WITHDRAWN = 1
    # A peer was added, or an unused peer was removed.
    SPREAD = 2


type Touch = Callable[[Collection[str], Iterable[Key], Urgency], None]


class _Placement(NamedTuple):
    """The keys that an assigned, non-terminal task needs on its node, and its state as seen by peers."""

    node_id: str
    needs: tuple[Key, ...]
    ready: bool
    starting: bool


_UPDATE, _REMOVE = AssignmentChange.ACTION_UPDATE, AssignmentChange.ACTION_REMOVE


class Assignments:
    """The objects that each node needs. `touch` is called for every change that must be sent to nodes."""

    def __init__(self, tables: ReadTables, touch: Touch) -> None:
        """The instance is empty until `begin` has been exhausted."""
        self._tables = tables
        self._touch = touch
        self._placements: dict[str, _Placement] = {}
        # The number of placed tasks that are starting, stopping or unhealthy.
        self.unready = 0
        # The tasks whose connections are being drained. No message tells their nodes to stop them yet.
        self.draining: set[str] = set()
        self._holds = Holds(self._resend)
        # Network id → task or service id → its assignment change, built once for all nodes.
        self._peers: dict[str, dict[str, AssignmentChange]] = {}
        self._services: dict[str, dict[str, AssignmentChange]] = {}
        self._networks_of_service: dict[str, set[str]] = {}
        # `_restricted` maps a network id to its services that have `allow_from`. `_without_policy` holds the nodes that
        # do not enforce network policies, and so would ignore a port's `allow`.
        self._restricted: dict[str, set[str]] = {}
        self._without_policy: set[str] = set()
        self._endpoints: dict[str, Endpoint] = {}
        self.backends = Backends(tables)
        self._mesh = RoutingMesh(self._holds, self._set_node_peer)
        self._proxies = ReverseProxies(self._holds.hold, self._holds.release)
        self._wan = WanNodes(lambda nodes, keys: touch(nodes, keys, Urgency.SPREAD))
        self._apart = NodesApart()
        self._macs = NodeMacs()
        self._outages = PlannedOutages(tables)
        self._dashboard = as_service(None)

    def begin(self) -> Iterator[None]:
        """Load the store's current state, yielding after each step.

        Pass changes made meanwhile to `note` afterwards.
        """
        for cluster in self._tables.clusters:
            self._set_cluster(cluster)
        for secret in self._tables.secrets:
            self._proxies.set_object(("secret", secret.id), secret, removed=False)
        for config in self._tables.configs:
            self._proxies.set_object(("config", config.id), config, removed=False)
        objects: tuple[Secret | Config, ...] = (*self._tables.secrets, *self._tables.configs)
        for obj in objects:
            self._proxies.catalog.set_object(obj, removed=False)
        for service in self._tables.services:
            self._proxies.note_service(service)
            yield
        for network in self._tables.networks:
            self._set_network(network, removed=False)
        for node in self._tables.nodes:
            self._set_node(node, removed=False)
            yield
        for service in self._tables.services:
            self._set_service(service)
            yield
        self._set_service(self._dashboard)
        for task in self._tables.tasks:
            self._set_task(None, task)
            yield
        self._refresh_services(self._outages.take_changed())

    # Queries.

    def may_be_apart(self, node: Node) -> bool:
        """Whether the cluster's tunnel requirement may cut the node off from other nodes. Takes constant time."""
        return self._apart.would_concern(standing_of(node, self._wan.policy))

    def complete(self, node_id: str) -> Iterator[AssignmentChange]:
        """Yield everything that the node needs, with dependencies first."""
        tasks = [task for task in self._tables.tasks.by("node", node_id) if _is_assigned(task)]
        placements = (self._placements.get(task.id) for task in tasks)
        needs = dict.fromkeys(key for placement in placements if placement is not None for key in placement.needs)
        if self._mesh.includes(node_id):
            needs.setdefault(("network", self._mesh.ingress))
        needs |= dict.fromkeys(self._proxies.needs(node_id))
        networks = [key for key in needs if key[0] == "network"]
        is_apart = self._apart.concerns(node_id)
        yield from self._wan.complete(node_id)
        for key in needs:
            yield from self._update(node_id, key)
        for _, network_id in networks:
            for change in self._services.get(network_id, {}).values():
                yield self._service_for(node_id, change)
            peers = self._peers.get(network_id, {}).values()
            yield from (self._apart.visible_to(node_id, one) for one in peers) if is_apart else peers
        for task in tasks:
            yield self._task_change(task)

    def holds_connections(self, service_id: str) -> bool:
        """Whether a planned change has left the service without a ready task."""
        return service_id in self._outages

    def stopping(self) -> list[Task]:
        """The tasks that must stop, and that may keep running while their connections are drained."""
        tasks = (self._tables.tasks.get(id) for id, placement in self._placements.items() if not placement.ready)
        return [task for task in tasks if task is not None and self._may_drain(task)]

    def _may_drain(self, task: Task) -> bool:
        """Whether the task is a running replica that must stop, and its replacement is not starting beside it."""
        running = TaskState.TASK_STATE_RUNNING
        had_traffic = task.status.state == running or awaits_ports(task)
        if not had_traffic or classify(task, self._tables.nodes.get(task.node_id)) is not Phase.STOPPING:
            return False
        if not is_replica(task) or task.HasField("job_iteration") or self._tables.services.get(task.service_id) is None:
            return False
        slot = self._tables.tasks.by("slot", (task.service_id, task.slot or task.node_id))
        replacements = (other for other in slot if other.replaces == task.id and _is_assigned(other))
        return not any(other.status.state < running == other.desired_state for other in replacements)

    def _task_change(self, task: Task) -> AssignmentChange:
        node = self._tables.nodes.get(task.node_id)
        change = AssignmentChange(action=_UPDATE, task=for_node(as_sent(task), node))
        if predates_boot(task, node) and not is_presumed_lost(task):
            # A boot id also changes when its file is lost. The worker's confirmation then restores the traffic.
            change.task.set_aside.only_asks = True
        if task.id in self.draining and self._may_drain(task):
            change.task.desired_state = TaskState.TASK_STATE_RUNNING
        return change

    def senders(self, task_id: str) -> dict[str, list[Key]]:
        """Return the task's peer keys for each node that may send traffic to the task, including its own node."""
        found: dict[str, list[Key]] = {}
        for need in self._placements[task_id].needs if task_id in self._placements else ():
            if need[0] == "network" and task_id in self._peers.get(need[1], ()):
                for node_id in self._holds.holders(need):
                    found.setdefault(node_id, []).append(("peer", need[1], task_id))
        return found

    def enforcers(self, task_id: str) -> dict[str, list[Key]]:
        """Like `senders`, but only the nodes with a task that has `allow_from` on one of this task's networks."""
        found: dict[str, list[Key]] = {}
        for need in self._placements[task_id].needs if task_id in self._placements else ():
            for service_id in self._restricted.get(need[1], ()):
                for receiver in self._tables.tasks.by("service", service_id):
                    if receiver.id != task_id and receiver.id in self._peers.get(need[1], ()):
                        found.setdefault(receiver.node_id, []).append(("peer", need[1], task_id))
        return found

    def _service_for(self, node_id: str, change: AssignmentChange) -> AssignmentChange:
        change = self._proxies.visible_to(node_id, change)
        is_unable = node_id in self._without_policy and change.service.network_id == self._mesh.ingress
        return without_restricted_ports(change) if is_unable else change

    def change(self, node_id: str, key: Key) -> AssignmentChange:
        """Return the change to send to the node for a key: the current object, or a removal."""
        return next(self._update(node_id, key), None) or _removal(key)

    def _update(self, node_id: str, key: Key) -> Iterator[AssignmentChange]:
        """Yield the update for a key, or nothing if the object does not exist or the node does not need it."""
        kind, id = key[0], key[1]
        if kind == "task":
            task = self._tables.tasks.get(id)
            if task is not None and task.node_id == node_id and _is_assigned(task):
                yield self._task_change(task)
        elif kind == "wan_node":
            yield from self._wan.update(node_id, id)
        elif node_id not in self._holds.holders(key if len(key) == 2 else ("network", id)):
            return
        elif kind == "peer" or kind == "service":
            known = self._peers if kind == "peer" else self._services
            found = known.get(id, {}).get(key[2])
            if found is not None:
                yield self._apart.visible_to(node_id, found) if kind == "peer" else self._service_for(node_id, found)
        elif kind == "network" and (network := self._tables.networks.get(id)) is not None:
            yield AssignmentChange(action=_UPDATE, network=network)
        elif kind == "secret" and (secret := self._tables.secrets.get(id)) is not None:
            yield AssignmentChange(action=_UPDATE, secret=secret)
        elif kind == "config" and (config := self._tables.configs.get(id)) is not None:
            yield AssignmentChange(action=_UPDATE, config=config)

    # Event handling.

    def note(self, events: Iterable[Event]) -> None:
        """Apply the events of one or more transactions, in order."""
        # Services whose routes must be recomputed, because a service, secret, config or swarm setting has changed.
        affected: set[str] = set()
        for event in events:
            removed = event.kind == StoreAction.KIND_REMOVE
            match event.object:
                case Task() as task:
                    self._set_task(event.old if isinstance(event.old, Task) else None, None if removed else task)
                case Node() as node:
                    self._set_node(node, removed)
                case Cluster() as cluster:
                    affected |= self._proxies.routed if self._set_cluster(cluster) else set()
                    self._set_service(self._dashboard)
                case Service() as service:
                    now = Service(id=service.id) if removed else service
                    affected |= self._proxies.note_service(now)
                    self._set_service(now)
                case Secret() | Config() | Network() as obj:
                    if isinstance(obj, Network):
                        self._set_network(obj, removed)
                    else:
                        self._proxies.set_object((event.word, obj.id), obj, removed)
                        affected |= self._proxies.routed if self._proxies.catalog.set_object(obj, removed) else set()
                    key = (event.word, obj.id)
                    if holders := self._holds.holders(key):
                        self._touch(holders, (key,), Urgency.OWN)
                case _:
                    pass
        self._refresh_services(affected | self._outages.take_changed())

    def _refresh_services(self, service_ids: set[str]) -> None:
        for service_id in sorted(service_ids):
            if (stored := self._tables.services.get(service_id)) is not None:
                self._set_service(stored)

    def _set_task(self, old: Task | None, new: Task | None) -> None:
        task = new or old
        assert task is not None
        was, now = self._placements.get(task.id), None if new is None else _placement(new)
        self._outages.set_task(task, removed=new is None)
        if was != now:
            self._place(task, was, now)
        is_retargeted = old is not None and new is not None and not has_same_target_ports(old, new)
        if now is not None and old is not None and (is_retargeted or _concerns_peers(old, task)):
            self._set_peers(task)
        was_assigned, is_assigned = old is not None and _is_assigned(old), new is not None and _is_assigned(new)
        if is_assigned != was_assigned or (is_assigned and (is_retargeted or _differs(old, new))):
            self._touch((task.node_id,), (("task", task.id),), self._urgency(task, was, now))

    def _urgency(self, task: Task, was: _Placement | None, now: _Placement | None) -> Urgency:
        """Return the urgency of a task's change for its own node. Tasks of a removed service stop without draining."""
        if was is None and now is not None and any(need[1] in self._restricted for need in now.needs):
            return Urgency.START
        stops = was is not None and was.ready and now is not None and not now.ready and task.networks
        return Urgency.STOP if stops and self._tables.services.get(task.service_id) is not None else Urgency.OWN

    def _place(self, task: Task, was: _Placement | None, now: _Placement | None) -> None:
        """Update holds and peers after the task was assigned, terminated, or changed its readiness."""
        needed, needs = was.needs if was is not None else (), now.needs if now is not None else ()
        self.unready += (now is not None and not now.ready) - (was is not None and not was.ready)
        if now is not None:
            self._placements[task.id] = now
            if needs != needed:
                for key in needs:
                    self._holds.hold(now.node_id, key)
            self._set_peers(task)
        else:
            self._placements.pop(task.id, None)
            self._outages.set_ready(task, False)
            self._refresh_peers(self.backends.set_task(task, ready=False))
            for key in needed:
                if key[0] == "network":
                    self._drop_peer(key[1], task.id)
        if was is not None and needs != needed:
            for key in needed:
                self._holds.release(was.node_id, key)

    def _resend(self, node_id: str, key: Key) -> None:
        self._touch((node_id,), self._with_contents(key), Urgency.OWN)

    def _with_contents(self, key: Key) -> Iterator[Key]:
        yield key
        if key[0] == "network":
            network_id = key[1]
            for service_id in self._services.get(network_id, ()):
                yield "service", network_id, service_id
            for task_id in self._peers.get(network_id, ()):
                yield "peer", network_id, task_id

    def _set_peers(self, task: Task) -> None:
        affected = self.backends.set_task(task, ready=self._placements[task.id].ready)
        self._build_peers(task)
        self._refresh_peers(affected)

    def _refresh_peers(self, task_ids: Iterable[str]) -> None:
        for task_id in task_ids:
            if (task := self._tables.tasks.get(task_id)) is not None:
                self._build_peers(task)

    def _build_peers(self, task: Task) -> None:
        endpoint = self._endpoints.get(task.node_id)
        node = self._tables.nodes.get(task.node_id)
        gets_traffic = self.backends.gets_traffic(task)
        self._outages.set_ready(task, gets_traffic and not awaits_ports(task))
        for peer in peers_of(task, node, gets_traffic, endpoint or Endpoint(""), self._is_encrypted):
            if endpoint is None:
                # The task's node was removed from the cluster.
                self._drop_peer(peer.network_id, task.id)
                continue
            if peer.network_id == self._mesh.ingress:
                set_ingress_ports(peer, task)
            peers = self._peers.setdefault(peer.network_id, {})
            known = peers.get(task.id)
            if known is None or known.peer != peer:
                peers[task.id] = AssignmentChange(action=_UPDATE, peer=peer)
                withdrawn = known is not None and _is_used(known.peer) and not _is_used(peer)
                self._touch_peer(peer.network_id, task.id, Urgency.WITHDRAWN if withdrawn else Urgency.SPREAD)

    def _is_encrypted(self, network_id: str) -> bool:
        network = self._tables.networks.get(network_id)
        return network is not None and is_encrypted(network.spec)

    def _drop_peer(self, network_id: str, task_id: str) -> None:
        peers = self._peers.get(network_id, {})
        known = peers.pop(task_id, None)
        if known is None:
            return
        if not peers:
            del self._peers[network_id]
        self._touch_peer(network_id, task_id, Urgency.WITHDRAWN if _is_used(known.peer) else Urgency.SPREAD)

    def _touch_peer(self, network_id: str, task_id: str, urgency: Urgency) -> None:
        holders = self._holds.holders(("network", network_id))
        if holders:
            self._touch(holders, (("peer", network_id, task_id),), urgency)

    def _set_node(self, node: Node, removed: bool) -> None:
        """Other nodes are notified only when the node changes its address, becomes unreachable or returns."""
        self._wan.set_node(node, removed)
        self._set_policy_support(node.id, removed or node.description.enforces_policy)
        if self._apart.set_node(node.id, None if removed else standing_of(node, self._wan.policy)):
            self._resend_peers(node.id)
        vtep = "" if removed else self._wan.vtep_of(node)
        for other_id in self._macs.set_node(node, vtep):
            other = self._tables.nodes.get(other_id)
            if other is not None and self._endpoints[other_id].mac_suffix != self._macs.suffix_of(other_id):
                self._set_endpoint(other, endpoint_of(other, self._endpoints[other_id].vtep, self._macs))
        self._set_endpoint(node, None if removed else endpoint_of(node, vtep, self._macs))
        self._set_proxy(node)

    def _set_endpoint(self, node: Node, endpoint: Endpoint | None) -> None:
        """`endpoint` is None if the node was removed."""
        can_serve = endpoint is not None and bool(endpoint.vtep) and node.status.state != NodeState.NODE_STATE_DOWN
        moved = self._endpoints.get(node.id) != endpoint
        if (
            self.backends.set_node(node, removed=endpoint is None)
            or moved
            or can_serve != self._mesh.can_serve(node.id)
        ):
            if endpoint is None:
                self._endpoints.pop(node.id, None)
            else:
                self._endpoints[node.id] = endpoint
            for task in self._tables.tasks.by("node", node.id):
                if task.id in self._placements:
                    self._set_peers(task)
                if predates_boot(task, node):
                    self._touch((node.id,), (("task", task.id),), Urgency.OWN)
        self._mesh.set_node(node, endpoint.vtep if endpoint is not None else "", can_serve)

    def _set_policy_support(self, node_id: str, has_it: bool) -> None:
        if has_it == (node_id in self._without_policy):
            self._without_policy ^= {node_id}
            if node_id in self._holds.holders(("network", self._mesh.ingress)):
                self._resend(node_id, ("network", self._mesh.ingress))

    def _resend_peers(self, node_id: str) -> None:
        """Resend all peers to the node, and resend its tasks to the other nodes."""
        for network_id, peers in self._peers.items():
            if node_id in self._holds.holders(("network", network_id)):
                self._resend(node_id, ("network", network_id))
                for task_id in (task_id for task_id, one in peers.items() if one.peer.node_id == node_id):
                    self._touch_peer(network_id, task_id, Urgency.WITHDRAWN)

    def _set_network(self, network: Network, removed: bool) -> None:
        if self._mesh.set_network(network, removed):
            for service in (*self._tables.services, self._dashboard):
                self._set_service(service)

    def _set_node_peer(self, node_id: str, is_peer: bool) -> None:
        if not is_peer:
            self._drop_peer(self._mesh.ingress, node_id)
            return
        peer = node_peer(self._mesh.ingress, node_id, self._endpoints[node_id], self._is_encrypted)
        peers = self._peers.setdefault(self._mesh.ingress, {})
        if node_id not in peers or peers[node_id].peer != peer:
            peers[node_id] = AssignmentChange(action=_UPDATE, peer=peer)
            self._touch_peer(self._mesh.ingress, node_id, Urgency.SPREAD)

    def _set_cluster(self, cluster: Cluster) -> bool:
        """Apply the cluster's settings. Return whether routes must be resolved again."""
        if self._wan.set_policy(cluster.spec.node_tunnels):
            for node in self._tables.nodes:
                if node.id in self._endpoints:
                    self._set_node(node, removed=False)
        self._dashboard = as_service(cluster)
        if self._proxies.set_constraints(cluster.spec.front_door_constraints):
            for node in self._tables.nodes:
                self._set_proxy(node)
        return self._proxies.catalog.set_cluster(cluster)

    def _set_proxy(self, node: Node) -> None:
        """Update whether the node runs a reverse proxy, and resend the routed services if that has changed."""
        changed = self._proxies.set_node(node, self._mesh.can_serve(node.id))
        if changed and node.id in self._holds.holders(("network", self._mesh.ingress)):
            routed = [("service", self._mesh.ingress, service_id) for service_id in sorted(self._proxies.routed)]
            self._touch((node.id,), routed, Urgency.SPREAD)

    def _set_service(self, service: Service) -> None:
        before = self._networks_of_service.pop(service.id, set())
        now = {entry.network_id: entry for entry in services_of(service, self._mesh.ingress)}
        if service.spec.routes and self._mesh.ingress in now:
            self._proxies.add_routes(service, now[self._mesh.ingress])
        if now:
            self._networks_of_service[service.id] = set(now)
        for network_id in before - now.keys():
            del self._services[network_id][service.id]
            if not self._services[network_id]:
                del self._services[network_id]
        for network_id in [one for one in before if one in self._restricted]:
            self._restricted[network_id].discard(service.id)
            if not self._restricted[network_id]:
                del self._restricted[network_id]
        for network_id in now.keys() - {self._mesh.ingress} if service.spec.allow_from else ():
            self._restricted.setdefault(network_id, set()).add(service.id)
        changed = before - now.keys()
        for network_id, entry in now.items():
            entry.holds_connections = service.id in self._outages
            services = self._services.setdefault(network_id, {})
            known = services.get(service.id)
            if known is None or known.service != entry:
                services[service.id] = AssignmentChange(action=_UPDATE, service=entry)
                changed.add(network_id)
        for network_id in changed:
            holders = self._holds.holders(("network", network_id))
            if holders:
                self._touch(holders, (("service", network_id, service.id),), Urgency.SPREAD)
        self._mesh.set_service(service.id, bool(self._mesh.ingress) and publishes(service))
        self._proxies.set_service(service.id, bool(service.spec.routes))


def _is_used(peer: NetworkPeer) -> bool:
    return peer.ready or peer.canary


def _is_assigned(task: Task) -> bool:
    return bool(task.node_id) and task.status.state >= TaskState.TASK_STATE_ASSIGNED


def _placement(task: Task) -> _Placement | None:
    if not _is_assigned(task) or task.status.state > TaskState.TASK_STATE_RUNNING:
        return None
    container = task.spec.container
    needs = [
        *(("network", one.network_id) for one in task.networks if one.network_id not in PREDEFINED),
        *(("secret", reference.secret_id) for reference in container.secrets),
        *(("config", reference.config_id) for reference in container.configs),
    ]
    sent = as_sent(task)
    may_serve = is_ready(sent) or (is_last_resort(sent) and not task.status.container.defers_traffic)
    return _Placement(task.node_id, tuple(dict.fromkeys(needs)), may_serve, is_starting(task))


def _concerns_peers(old: Task, new: Task) -> bool:
    """Whether a change that leaves the task's placement alone may change its traffic."""
    return (
        (is_presumed_lost(old) and not is_presumed_lost(new))
        or old.status.boot_id != new.status.boot_id
        or awaits_ports(old)
        or (is_presumed_lost(new) and classify(as_sent(old)) is not classify(as_sent(new)))
    )


def _differs(old: Task | None, new: Task | None) -> bool:
    """Whether a task's change must be sent to its worker. Status and store metadata are ignored."""
    assert old is not None
    assert new is not None
    return (
        old.desired_state != new.desired_state
        or is_presumed_lost(old) != is_presumed_lost(new)
        or old.endpoint != new.endpoint
        or old.networks != new.networks
        or old.spec != new.spec
        or old.measured != new.measured
        or old.saved_volumes != new.saved_volumes
        or old.implicit_mounts != new.implicit_mounts
        or old.inherited_volumes.makes_volumes != new.inherited_volumes.makes_volumes
        or old.inherited_volumes.keeps_shipped_files != new.inherited_volumes.keeps_shipped_files
        or old.must_listen != new.must_listen
        or old.declares_ports != new.declares_ports
        or old.awaited_ports != new.awaited_ports
        or old.ipv4_ports != new.ipv4_ports
        or old.front_port_lead != new.front_port_lead
        or old.late_ports != new.late_ports
        or old.predecessor_ports != new.predecessor_ports
        # Any change resends an open confirmation request: a newer status may have replaced the worker's queued answer.
        or is_asked(old)
        or is_asked(new)
    )


def _removal(key: Key) -> AssignmentChange:
    match key:
        case ("task", id):
            return AssignmentChange(action=_REMOVE, task=Task(id=id))
        case ("secret", id):
            return AssignmentChange(action=_REMOVE, secret=Secret(id=id))
        case ("config", id):
            return AssignmentChange(action=_REMOVE, config=Config(id=id))
        case ("wan_node", id):
            return AssignmentChange(action=_REMOVE, wan_node=WanNode(id=id))
        case ("network", id):
            return AssignmentChange(action=_REMOVE, network=Network(id=id))
        case ("peer", network_id, id):
            return AssignmentChange(action=_REMOVE, peer=NetworkPeer(network_id=network_id, task_id=id))
        case ("service", network_id, id):
            return AssignmentChange(action=_REMOVE, service=NetworkService(network_id=network_id, service_id=id))
    raise AssertionError(f"no such kind of key: {key}")
