"""Keeps nodes that need a tunnel and have none from learning where each other's tasks are. No I/O.

A node that knows no endpoint of another sends it nothing and accepts nothing of it, whatever its release.
"""

import copy
from collections import Counter

from flota.specs.networks.required_tunnels import Standing
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer


def without_way(peer: NetworkPeer) -> NetworkPeer:
    """The peer for a node that is apart from its node: it has no endpoint, and no name leads to it."""
    told = copy.deepcopy(peer)
    told.vtep, told.ready, told.canary, told.starting = "", False, False, False
    return told


class NodesApart:
    """A part of the assignments (assignments.py)."""

    def __init__(self) -> None:
        self._standings: dict[str, Standing] = {}
        self._kinds: Counter[Standing] = Counter()

    def set_node(self, node_id: str, standing: Standing | None) -> bool:
        """None: the node is gone. Whether it is now apart from other nodes than before."""
        old = self._standings.pop(node_id, None)
        if old is not None:
            self._kinds -= Counter([old])
        changed = self._apart_from(old) != self._apart_from(standing)
        if standing is not None:
            self._standings[node_id] = standing
            self._kinds[standing] += 1
        return changed

    def _apart_from(self, own: Standing | None) -> list[Standing]:
        return [] if own is None else list(filter(own.is_apart_from, self._kinds))

    def would_concern(self, standing: Standing) -> bool:
        """Whether a node of this standing may be apart from any, also before `set_node` has it."""
        return bool(self._apart_from(standing))

    def concerns(self, node_id: str) -> bool:
        """Whether the node may be apart from any."""
        return bool(self._apart_from(self._standings.get(node_id)))

    def visible_to(self, node_id: str, change: AssignmentChange) -> AssignmentChange:
        """A peer as the node hears of it. Encrypted networks have tunnels of their own."""
        peer = change.peer
        own, other = self._standings.get(node_id), self._standings.get(peer.node_id)
        if own is None or other is None or not own.is_apart_from(other) or peer.node_id == node_id or peer.tunnel_keys:
            return change
        return AssignmentChange(action=change.action, peer=without_way(peer))
