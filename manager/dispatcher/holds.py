"""Reference counts of the secrets, configs and networks that nodes need. Pure.

A node *holds* a key once for each of its tasks that needs it, and once for the routing mesh or its reverse proxy. The
cost of an event therefore depends only on what it changes and on the nodes that hold those keys.
"""

from collections.abc import Callable, Collection

from flota.manager.dispatcher.networks.reverse_proxies import Key


class Holds:
    """`changed(node_id, key)` is called after a node's first hold of a key, and after its last release."""

    def __init__(self, changed: Callable[[str, Key], None]) -> None:
        self._changed = changed
        self._counts: dict[Key, dict[str, int]] = {}

    def holders(self, key: Key) -> Collection[str]:
        """Return the ids of the nodes that hold the key."""
        return self._counts.get(key, ())

    def hold(self, node_id: str, key: Key) -> None:
        counts = self._counts.setdefault(key, {})
        counts[node_id] = counts.get(node_id, 0) + 1
        if counts[node_id] == 1:
            self._changed(node_id, key)

    def release(self, node_id: str, key: Key) -> None:
        counts = self._counts[key]
        counts[node_id] -= 1
        if counts[node_id]:
            return
        del counts[node_id]
        if not counts:
            del self._counts[key]
        self._changed(node_id, key)
