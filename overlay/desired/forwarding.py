"""The forwarding (FDB) and neighbour entries that a network needs on this node. Pure.

On an ordinary network, each remote peer has one FDB entry (MAC → VXLAN endpoint) and one neighbour entry per address.
The neighbour entries let the node answer ARP and neighbour solicitation locally. Local peers need no entries, because
the bridge sees them.

The ingress network is routed between nodes instead. A remote peer's address resolves to its node's MAC, and that node's
kernel forwards packets to the task, so it sees both directions of a connection. Every node is also an entry node:
replies to a connection that came in through it are routed back to it by a per-node mark (segment.py).

A peer without addresses represents a node that is on an ingress network without having a task on it.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from flota.overlay.addresses import node_mac, version_of
from flota.overlay.desired.tunnel_keys import newest, oldest, tunnel_address
from flota.specs.networks.mac_addresses import mac_of
from flota.v1.dispatcher_pb2 import NetworkPeer


@dataclass
class Forwarding:
    """The entries of one network.

    `endpoints` maps MAC → VXLAN endpoint, `neighbours` maps address → MAC, and `entries` holds the entry nodes' MACs.
    Before applying them to the kernel, entries.py replaces `entries` with `marks` (mark → MAC).
    """

    endpoints: dict[str, str] = field(default_factory=dict)
    neighbours: dict[str, str] = field(default_factory=dict)
    entries: frozenset[str] = frozenset()
    marks: dict[int, str] = field(default_factory=dict)


@dataclass(frozen=True)
class ForwardingChange:
    """The difference between two Forwardings. The `put_…` entries overwrite existing ones."""

    put_endpoints: tuple[tuple[str, str], ...]
    drop_endpoints: tuple[tuple[str, str], ...]
    put_neighbours: tuple[tuple[str, str], ...]
    drop_neighbours: tuple[str, ...]
    put_marks: tuple[int, ...] = ()
    drop_marks: tuple[int, ...] = ()

    def __bool__(self) -> bool:
        puts = self.put_endpoints or self.put_neighbours or self.put_marks
        return bool(puts or self.drop_endpoints or self.drop_neighbours or self.drop_marks)


def tunnel_end(peer: NetworkPeer, keys_with_session: Set[bytes] = frozenset()) -> str:
    """Return a peer's VXLAN endpoint on an encrypted network: its node's tunnel address, or "" if it has no key.

    The newer of two keys is used only once it is in `keys_with_session`, because WireGuard queues only a few packets
    while it waits for a handshake.
    """
    key = newest([key for key in peer.tunnel_keys if key.public_key in keys_with_session]) or oldest(peer.tunnel_keys)
    return tunnel_address(peer.vtep, key.generation) if key is not None else ""


@dataclass(frozen=True)
class Viewpoint:
    """The inputs for a network's entries other than its peers. `node_id` and `vtep` belong to this node."""

    node_id: str
    vtep: str
    ingress: bool = False
    # The network's IP versions.
    versions: tuple[int, ...] = (4,)
    # The argument for `tunnel_end`. None if the network is not encrypted.
    keys_with_session: frozenset[bytes] | None = None
    # Node ID → the address to send its frames to instead of its VXLAN endpoint.
    ways: Mapping[str, str] = field(default_factory=dict)


class _Claim(NamedTuple):
    """A peer's claim on an entry's value; "" means that the entry must not exist. The greatest claim wins."""

    ready: bool
    task_id: str
    value: str


class _Claimed:
    """Entries that several peers may claim. `values` holds the winning values."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self._claims: dict[str, list[_Claim]] = {}

    def add(self, key: str, claim: _Claim) -> None:
        insort(self._claims.setdefault(key, []), claim)
        self._decide(key)

    def remove(self, key: str, claim: _Claim) -> None:
        claims = self._claims[key]
        del claims[bisect_left(claims, claim)]
        self._decide(key)

    def _decide(self, key: str) -> None:
        claims = self._claims[key]
        if not claims:
            del self._claims[key]
        if claims and claims[-1].value:
            self.values[key] = claims[-1].value
        else:
            self.values.pop(key, None)


class ForwardingTable:
    """One network's entries, updated peer by peer.

    If two peers claim the same address, as when a fixed address moves between tasks, the ready peer wins.
    """

    def __init__(self, viewpoint: Viewpoint) -> None:
        self._viewpoint = viewpoint
        self._endpoints, self._neighbours, self._entries = _Claimed(), _Claimed(), _Claimed()
        self._wanted = Forwarding()
        self._is_stale = False

    def change(self, old: NetworkPeer | None, new: NetworkPeer | None) -> None:
        """Record that a peer was added (`old` is None), changed, or removed (`new` is None)."""
        self._is_stale = True
        for peer, apply in ((old, _Claimed.remove), (new, _Claimed.add)):
            if peer is not None:
                ready, task_id = peer.ready, peer.task_id
                for table, key, value in self._claims_of(peer):
                    apply(table, key, _Claim(ready, task_id, value))

    def wanted(self) -> Forwarding:
        """Return a read-only snapshot for another thread. It is the same object while the entries are unchanged."""
        if self._is_stale:
            self._is_stale = False
            endpoints, neighbours = self._endpoints.values.copy(), self._neighbours.values.copy()
            now = Forwarding(endpoints, neighbours, frozenset(self._entries.values))
            if now != self._wanted:
                self._wanted = now
        return self._wanted

    def _claims_of(self, peer: NetworkPeer) -> Iterator[tuple[_Claimed, str, str]]:
        here, vtep, addresses = self._viewpoint, peer.vtep, peer.addresses
        if not addresses and not here.ingress:
            return
        end = mac = ""
        if peer.node_id != here.node_id and vtep not in ("", here.vtep):
            sessions = here.keys_with_session
            end = here.ways.get(peer.node_id, vtep) if sessions is None else tunnel_end(peer, sessions)
        if end:
            mac = node_mac(vtep, peer.node_mac_suffix)
            yield self._endpoints, mac, end
        if not here.ingress:
            mac = mac_of(addresses[0])
            yield self._endpoints, mac, end
        elif end:
            yield self._entries, mac, mac
        for address in addresses:
            # The kernel refuses IPv6 neighbours where the MTU leaves this node with IPv4 only.
            if version_of(address) in here.versions:
                yield self._neighbours, address.partition("/")[0], mac if end else ""


def difference(old: Forwarding, new: Forwarding) -> ForwardingChange:
    """The changes from `old` to `new`."""
    return ForwardingChange(
        put_endpoints=tuple(new.endpoints.items() - old.endpoints.items()),
        drop_endpoints=tuple((mac, vtep) for mac, vtep in old.endpoints.items() if mac not in new.endpoints),
        put_neighbours=tuple(new.neighbours.items() - old.neighbours.items()),
        drop_neighbours=tuple(address for address in old.neighbours if address not in new.neighbours),
        put_marks=tuple(mark for mark, _ in new.marks.items() - old.marks.items()),
        drop_marks=tuple(old.marks.keys() - new.marks.keys()),
    )
