"""Hides peer endpoints between nodes that need a tunnel but cannot set one up. No I/O.

A node exchanges traffic only with nodes whose endpoints it knows.
"""

import copy
from collections import Counter

from flota.specs.networks.required_tunnels import Standing
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer


def without_way(peer: NetworkPeer) -> NetworkPeer:
    """Return the peer as sent to an isolated node: without an endpoint, and excluded from name resolution."""
    result = copy.deepcopy(peer)
    result.vtep, result.ready, result.canary, result.starting = "", False, False, False
    return result


class NodesApart:
    """Tracks which nodes are isolated from each other. Used by assignments.py."""

    def __init__(self) -> None:
        self._standings: dict[str, Standing] = {}
        self._kinds: Counter[Standing] = Counter()

    def set_node(self, node_id: str, standing: Standing | None) -> bool:
        """Record whether a node has a WireGuard key and is on the private network. None removes the node.

        Return whether the node is now isolated from a different set of nodes.
        """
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
        """Like `concerns`, for a node that may not have been passed to `set_node` yet."""
        return bool(self._apart_from(standing))

    def concerns(self, node_id: str) -> bool:
        """Whether the node may be isolated from another node."""
        return bool(self._apart_from(self._standings.get(node_id)))

    def visible_to(self, node_id: str, change: AssignmentChange) -> AssignmentChange:
        """Return a peer as it is sent to the node. Encrypted networks have their own tunnels, and are unaffected."""
        peer = change.peer
        own, other = self._standings.get(node_id), self._standings.get(peer.node_id)
        if own is None or other is None or not own.is_apart_from(other) or peer.node_id == node_id or peer.tunnel_keys:
            return change
        return AssignmentChange(action=change.action, peer=without_way(peer))
