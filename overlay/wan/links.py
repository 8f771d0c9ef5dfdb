"""Decides which nodes get a tunnel, which endpoint to try for each, and which are reached through the relay. Pure.

Every pair of nodes tries a direct tunnel, first at the private address. Only a handshake can distinguish a neighbour
from a remote machine with the same subnet. WireGuard roams to the source of a peer's packets, so an endpoint is set
only while the peer is unreachable. Until a peer is reachable, its traffic goes through the relay.

Two neighbours (WanNode.neighbour) have one way only, so there is nothing to find out. Their tunnel is silent while it
is unused, and the idle work of a node does not grow with the swarm. Two faults of such a tunnel last although the
network works, so they are repaired:

* WireGuard silently refuses an initiation whose timestamp is not later than the peer's last one (its paper, section
  5.1). After a neighbour's clock was set back, only removing the peer makes this end forget that timestamp. An
  initiation may be a replay, so a neighbour that WireGuard still hears is never removed, and any other only rarely.
* Both ends may have roamed to ports that no longer lead anywhere. An endpoint that does not answer is replaced by the
  one that the managers know. The session is kept.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from flota.overlay.addresses import version_of
from flota.overlay.desired.tunnel_keys import SESSION_LIFE, tunnel_mtu
from flota.specs.networks.node_reach import (
    MAX_UNREACHED,
    TUNNEL_RANGES,
    is_private,
    probe_address_of,
    tunnel_address_of,
)
from flota.v1.dispatcher_pb2 import WanNode

# Peers are probed every PROBE_EVERY seconds, and are unreachable after UNREACHABLE_TIMEOUT seconds without a packet.
# WireGuard answers a probe within ten seconds (KEEPALIVE_TIMEOUT in its paper, section 6.5), even if the peer's worker
# is down.
PROBE_EVERY, UNREACHABLE_TIMEOUT = 2.0, 16.0
# A new peer's private address is tried for _FIRST_TRY seconds. After that, each address is tried for _TRY seconds,
# which allows two handshake attempts.
_FIRST_TRY, _TRY = 1.0, 11.0
# How often to retry the private address of a new peer that may be in the same private network. A retry has no effect if
# a packet from the peer arrives over the public path at the same time.
_PRIVATE_RETRIES = 3
_INTERNET_MTU = 1500
# The keepalive interval in seconds. It keeps a router's NAT mapping or a firewall's state while no worker sends probes.
KEEPALIVE = 25
# Seconds between steps while a new peer is about to answer, and while a neighbour's handshake is unanswered.
_SETTLING_PAUSE, _HANDSHAKE_PAUSE = 0.25, 0.5
# Seconds that WireGuard waits between two handshake initiations (its paper, section 6.1).
_REKEY_TIMEOUT = 5.0
# A step reads every peer, so the seconds between idle steps grow with the number of neighbours, within these limits.
_PAUSE_PER_NEIGHBOUR, _MIN_PAUSE, _MAX_PAUSE = 0.1, 3.0, 10.0
# The number of neighbours at which a node knocks (knocks.py). One of them may be down.
_KNOCKED = 2
# Received byte counts that indicate only one to three handshake initiations (WireGuard's paper, section 5.4.2). Short
# data messages cannot match, because their sizes are multiples of 16.
_ONLY_ATTEMPTS = (148, 296, 444)
# The bytes of the keepalives between two steps. WireGuard answers everything but keepalives.
_ONLY_KEEPALIVES = 2 * 32
# An initiation counts as refused if WireGuard has counted no byte of that neighbour _REFUSED_AFTER seconds later. A
# neighbour is removed for that reason at most every _REMOVE_EVERY seconds.
_REFUSED_AFTER, _REMOVE_EVERY = 1.0, 30.0


@dataclass(frozen=True)
class Seen:
    """A peer's state in WireGuard. `handshake_age` is in seconds (infinite before the first); counts are bytes."""

    allowed: frozenset[str] = frozenset()
    handshake_age: float = math.inf
    received: int = 0
    endpoint: str = ""
    sent: int = 0
    keepalive: int = KEEPALIVE


@dataclass(frozen=True)
class Setting:
    """A peer's WireGuard settings. An empty `endpoint` or `allowed` stays. `anew` allows an immediate handshake."""

    key: bytes
    allowed: frozenset[str]
    endpoint: str = ""
    anew: bool = False
    keepalive: int = KEEPALIVE


@dataclass
class _Link:
    # All times are monotonic seconds.
    began: float
    received: int = 0
    sent: int = 0
    # Since when this node has tried to begin a session without hearing anything.
    unanswered_since: float = math.inf
    # Since when a neighbour has not answered at an endpoint other than the managers'.
    astray_since: float = math.inf
    # When an initiation of a neighbour arrived after which WireGuard has counted no byte.
    called: float = math.inf
    # When the neighbour was last removed because of such an initiation.
    removed: float = -math.inf
    last_sent: float = -math.inf
    last_received: float = -math.inf
    endpoints: tuple[str, ...] = ()
    attempts: int = 0
    tried: float = -math.inf
    # The endpoint from which the peer's last packet came.
    last_endpoint: str = ""
    # How many more times the private address is tried while the peer answers at its public address.
    private_retries: int = 0

    def is_unreachable(self, now: float) -> bool:
        return now - max(self.began, self.last_received) > UNREACHABLE_TIMEOUT

    def note_unanswered(self, neighbour: WanNode, seen: Seen, now: float, callers: Collection[str]) -> None:
        """Note what has happened in a step in which WireGuard counted no byte of a neighbour."""
        if seen.endpoint == _endpoint(neighbour.vtep, neighbour):
            self.astray_since = math.inf
        elif seen.sent - self.sent > _ONLY_KEEPALIVES:
            self.astray_since = min(self.astray_since, now)
        has_called = neighbour.vtep in callers or seen.endpoint.rpartition(":")[0].strip("[]") in callers
        if has_called and now - self.removed >= _REMOVE_EVERY:
            self.called = min(self.called, now)


def far_nodes(own: WanNode | None, nodes: Mapping[str, WanNode]) -> dict[str, WanNode]:
    """Return the nodes that this node reaches through a tunnel."""
    if own is None:
        return {}
    return {
        one.id: one
        for one in nodes.values()
        if one.id != own.id and not (own.inside and one.inside) and version_of(one.vtep) == version_of(own.vtep)
    }


def wan_mtu(nodes: Mapping[str, WanNode]) -> int:
    """The largest packet that passes every tunnel of the swarm, over either IP version; 0 if there is none."""
    if len(nodes) < 2:
        return 0
    return tunnel_mtu(min(_INTERNET_MTU, *(one.mtu or _INTERNET_MTU for one in nodes.values())), 6)


def endpoints_of(own: WanNode, peer: WanNode) -> tuple[str, ...]:
    """Return a peer's candidate endpoints as host:port, in the order in which to try them."""
    may_be_near = all(one.local_address and is_private(one.local_address) for one in (own, peer))
    near = peer.local_address if may_be_near and peer.local_address != own.local_address else ""
    hosts = dict.fromkeys(filter(None, (near, peer.open_address)))
    return tuple(_endpoint(host, peer) for host in hosts)


def _endpoint(host: str, peer: WanNode) -> str:
    return f"[{host}]:{peer.key.port}" if ":" in host else f"{host}:{peer.key.port}"


def _may_share_network(own: WanNode, peer: WanNode) -> bool:
    """Whether two private addresses are close enough for one cloud network: the same /16, or the same /48 in IPv6."""
    prefix = 16 if version_of(own.local_address) == 4 else 48
    return ip_address(peer.local_address) in ip_network((own.local_address, prefix), strict=False)


@dataclass
class Links:
    """This node's tunnels. Call `follow` with the managers' node list, then `observe` and `settings` alternately."""

    own: WanNode | None = None
    # All nodes that get a tunnel: the far nodes and the relay.
    peers: dict[str, WanNode] = field(default_factory=dict)
    # Whether neighbours can begin a handshake with this node. Otherwise it keeps its firewall open with keepalives.
    is_port_open: bool = False
    _neighbours: dict[str, WanNode] = field(default_factory=dict)
    # The neighbours that need one probe, to begin a session.
    _greeted: list[str] = field(default_factory=list)
    _far: dict[str, WanNode] = field(default_factory=dict)
    _relay: WanNode | None = None
    _links: dict[bytes, _Link] = field(default_factory=dict)

    def follow(self, node_id: str, nodes: Mapping[str, WanNode]) -> None:
        """Update the peers from the managers' node list."""
        own = self.own = nodes.get(node_id)
        self._far = far_nodes(own, nodes)
        self._relay = next((one for one in nodes.values() if one.relay), None)
        self.peers = dict(self._far)
        if self._far and self._relay is not None:
            self.peers |= nodes if self._relay.id == node_id else {self._relay.id: self._relay}
            self.peers.pop(node_id, None)
        self._neighbours = {one.id: one for one in self.peers.values() if one.neighbour and own and own.neighbour}

    def observe(self, seen: Mapping[bytes, Seen], now: float, callers: Collection[str] = ()) -> None:
        """Update the links from WireGuard's peer state, which is keyed by public key.

        `callers` are the sources of the initiations that WireGuard had not yet handled at the previous call.
        """
        neighbours = {one.key.public_key: one for one in self._neighbours.values()}
        self._links = {key: link for key, link in self._links.items() if key in seen}
        for key, one in seen.items():
            link = self._links.setdefault(key, _Link(now, sent=one.sent))
            # Ignore handshake attempts, which also count as received. A peer that sends only those cannot receive from
            # us.
            grown = one.received - link.received
            if grown > 0 and grown not in _ONLY_ATTEMPTS and one.handshake_age < SESSION_LIFE:
                link.last_received, link.last_endpoint = now, one.endpoint
            if one.sent > link.sent:
                link.last_sent = now
            if one.handshake_age < SESSION_LIFE:
                link.unanswered_since = math.inf
            elif link.unanswered_since == math.inf:
                # An attempt to renew a session also delays the first handshake after the session has expired.
                link.unanswered_since = now if now - link.last_sent < _REKEY_TIMEOUT else math.inf
            elif one.sent > link.sent and grown > 0:
                link.unanswered_since = now
            if grown > 0 or key not in neighbours:
                link.astray_since = link.called = math.inf
            else:
                link.note_unanswered(neighbours[key], one, now, callers)
            link.received, link.sent = one.received, one.sent

    def settings(self, seen: Mapping[bytes, Seen], now: float) -> tuple[list[Setting], list[bytes]]:
        """Return the required WireGuard changes: peer settings, and the keys of the peers to remove."""
        changes, self._greeted = [], []
        for peer in self.peers.values():
            key = peer.key.public_key
            observed = seen.get(key)
            link = self._links.setdefault(key, _Link(now))
            if peer.id in self._neighbours:
                changes += self._neighbour_settings(peer, link, observed, now)
                continue
            endpoint = self._next_endpoint(peer, link, now)
            allowed = self._allowed(peer, now)
            if observed is not None and observed.handshake_age < SESSION_LIFE and link.is_unreachable(now):
                # Reset the session. Otherwise the peer could keep receiving from us, and stay on a one-way tunnel.
                changes.append(Setting(key, allowed, endpoint or link.last_endpoint, anew=True))
                link.received = 0
            elif observed is None or endpoint or (observed.allowed, observed.keepalive) != (allowed, KEEPALIVE):
                is_second = (
                    bool(endpoint)
                    and link.attempts == 2
                    and observed is not None
                    and observed.handshake_age == math.inf
                )
                changes.append(Setting(key, allowed, endpoint, anew=is_second))
        return changes, sorted(seen.keys() - {peer.key.public_key for peer in self.peers.values()})

    def _neighbour_settings(self, peer: WanNode, link: _Link, observed: Seen | None, now: float) -> list[Setting]:
        """WireGuard repeats a handshake only after five seconds. A peer that is added anew tries at its next packet."""
        assert self.own is not None
        endpoint, allowed = _endpoint(peer.vtep, peer), self._allowed(peer, now)
        keepalive = 0 if self.is_port_open else KEEPALIVE
        round_trip = (self.own.round_trip_ms + peer.round_trip_ms) / 1000
        is_refused = now - link.called >= _REFUSED_AFTER
        anew = is_refused or now - link.unanswered_since >= _HANDSHAKE_PAUSE + 2 * round_trip
        # The peer may still send with a session that this node has lost, or wait five seconds for its next attempt.
        if observed is None or is_refused or (anew and observed.handshake_age < math.inf):
            self._greeted.append(peer.id)
        if is_refused:
            link.removed = now
        if now - link.astray_since >= UNREACHABLE_TIMEOUT:
            link.endpoints = ()
        if anew:
            link.received, link.sent, link.unanswered_since, link.tried = 0, 0, math.inf, now
            link.last_sent, link.called = -math.inf, math.inf
        elif observed is not None and observed.allowed == allowed:
            if (observed.keepalive, link.endpoints) == (keepalive, (endpoint,)):
                return []
            # WireGuard loses packets while it replaces the addresses.
            allowed = frozenset()
        link.endpoints, link.astray_since = (endpoint,), math.inf
        return [Setting(peer.key.public_key, allowed, endpoint, anew, keepalive)]

    @property
    def has_neighbours(self) -> bool:
        return bool(self._neighbours)

    def probed(self) -> list[str]:
        """Return the nodes to probe after the last `settings` were applied."""
        return [*self._greeted, *(one for one in self.peers if one not in self._neighbours)]

    def knocked(self) -> list[str]:
        """Return the addresses of the neighbours that follow this node in the ring of their IDs."""
        own = self.own.id if self.own is not None else ""
        ring = sorted(self._neighbours, key=lambda one: (one < own, one))
        return [self._neighbours[one].vtep for one in ring[:_KNOCKED]]

    def pause(self, now: float) -> float:
        """Return the seconds until the next step."""
        if self.is_settling(now):
            return _SETTLING_PAUSE
        links = [link for one in self._neighbours.values() if (link := self._links.get(one.key.public_key))]
        if any(min(link.unanswered_since, link.called) < math.inf or now - link.tried < PROBE_EVERY for link in links):
            return _HANDSHAKE_PAUSE
        if len(self._neighbours) < len(self.peers):
            return PROBE_EVERY
        idle = min(max(_PAUSE_PER_NEIGHBOUR * len(self.peers), _MIN_PAUSE), _MAX_PAUSE)
        due = min((link.astray_since + UNREACHABLE_TIMEOUT for link in links), default=math.inf)
        return min(idle, max(due - now, _HANDSHAKE_PAUSE))

    def ways(self, now: float) -> dict[str, str]:
        """Map each node that is reached through a tunnel to its tunnel address."""
        if self.own is None:
            return {}
        version = version_of(self.own.vtep)
        return {one.id: tunnel_address_of(one.id, version) for one in self._far.values() if self._is_used(one, now)}

    def unreached(self, now: float) -> list[str]:
        """Return the probed nodes that are unreachable although they have a public address."""
        unreachable = (
            peer.id
            for peer in self.peers.values()
            if peer.open_address
            and peer.id not in self._neighbours
            and (link := self._links.get(peer.key.public_key)) is not None
            and link.is_unreachable(now)
        )
        # List the relay first, so that the managers always learn that it is unreachable.
        return sorted(unreachable, key=lambda one: (not self.peers[one].relay, one))[:MAX_UNREACHED]

    def is_settling(self, now: float) -> bool:
        """Whether a peer was added in the last few seconds and has not answered yet."""
        return any(link.last_received < link.began > now - 4 * _FIRST_TRY for link in self._links.values())

    def _is_reachable(self, peer: WanNode, now: float) -> bool:
        link = self._links.get(peer.key.public_key)
        return link is not None and now - link.last_received <= UNREACHABLE_TIMEOUT

    def _is_used(self, peer: WanNode, now: float) -> bool:
        """Whether traffic to the peer uses a tunnel. If an optional tunnel does not work, the pair uses plain VXLAN."""
        assert self.own is not None
        if peer.required or self._is_reachable(peer, now):
            return True
        needs_relay = not (self.own.open_address or peer.open_address)
        return needs_relay and self._relay is not None and self._is_reachable(self._relay, now)

    def _allowed(self, peer: WanNode, now: float) -> frozenset[str]:
        assert self.own is not None
        version = version_of(self.own.vtep)
        allowed = {f"{probe_address_of(peer.id)}/32"}
        if version == 6 and peer.local_address:
            # Over IPv6, the peer's VXLAN packets keep this source address. Over IPv4 they are masqueraded.
            allowed.add(f"{peer.local_address}/128")
        if peer.relay:
            # WireGuard chooses the longest prefix, so the relay gets all addresses that no other peer has.
            allowed.add(TUNNEL_RANGES[version])
        elif (
            self._relay is None
            or self._relay.id == self.own.id
            or peer.id in self._neighbours
            or self._is_reachable(peer, now)
        ):
            allowed.add(f"{tunnel_address_of(peer.id, version)}/{32 if version == 4 else 128}")
        return frozenset(allowed)

    def _next_endpoint(self, peer: WanNode, link: _Link, now: float) -> str:
        """Return the endpoint to set now, or "" to keep the current one."""
        assert self.own is not None
        endpoints = endpoints_of(self.own, peer)
        # Apply a new public address even to a live tunnel: if both ends have moved, neither can roam to the other.
        is_news = bool(link.endpoints) and endpoints != link.endpoints and bool(peer.open_address)
        if endpoints != link.endpoints:
            link.endpoints, link.attempts, link.tried = endpoints, 0, -math.inf
        if len(endpoints) > 1 and link.last_received == now and self._retries_private_address(peer, link):
            return endpoints[0]
        if not endpoints or (self._is_reachable(peer, now) and not (is_news and len(endpoints) == 1)):
            return ""
        # For a node behind a NAT router, the endpoint that WireGuard has learned is the best one available.
        if not peer.open_address and link.attempts:
            return ""
        if now - link.tried < (_FIRST_TRY if link.attempts == 1 and len(endpoints) > 1 else _TRY):
            return ""
        link.attempts, link.tried = link.attempts + 1, now
        if link.attempts == 1 and len(endpoints) > 1 and _may_share_network(self.own, peer):
            link.private_retries = _PRIVATE_RETRIES
        return endpoints[(link.attempts - 1) % len(endpoints)]

    def _retries_private_address(self, peer: WanNode, link: _Link) -> bool:
        """Whether to try a neighbour's private address once more, because its public address has answered first.

        This happens after an outage, and when the first handshake is slow or lost. Only one of the two nodes tries
        again. If the private address does not work, the next packet of the other node restores the endpoint.
        """
        assert self.own is not None
        if link.last_endpoint == link.endpoints[0]:
            link.private_retries = 1
            return False
        if not link.private_retries:
            return False
        link.private_retries -= 1
        return not self.own.open_address or self.own.id < peer.id
