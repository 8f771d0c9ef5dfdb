"""Tracks nodes that have joined, returned or been activated, until the rebalancer has handled them.

The handled flag is stored in `Node.arrival_handled`. A node that arrives during a failover is therefore not missed, and
a node that only reconnects to a new leader does not count as new.
"""

import copy
from collections.abc import Iterator

from flota.manager.operations.changes import Group
from flota.manager.orchestrator.model.tasks import is_active, is_node_ready
from flota.manager.reports.availability import stable_from
from flota.manager.store import ReadTables
from flota.specs.rollout.lifecycle import is_down
from flota.v1.objects_pb2 import Node

# Seconds for which a node must be available before tasks are moved to it.
SETTLE = 3.0


class Arrivals:
    """Tracks node arrivals and departures that are not yet stored in `Node.arrival_handled`.

    Call `note` for every node update, including the rebalancer's own.
    """

    def __init__(self) -> None:
        self._came: set[str] = set()
        self._left: set[str] = set()
        self._last_came = 0.0
        # Maps flapping nodes to the time at which they count as arrived.
        self._flapping: dict[str, float] = {}

    @property
    def due_at(self) -> float | None:
        """The next Unix time at which a new or returned node becomes eligible for rebalancing, or None."""
        times = [*self._flapping.values(), *((self._last_came + SETTLE,) if self._came else ())]
        return min(times, default=None)

    def is_due(self, now: float) -> bool:
        """Whether rebalancing should start, because the latest node arrived at least SETTLE seconds ago."""
        for node_id in [node_id for node_id, at in self._flapping.items() if at <= now]:
            del self._flapping[node_id]
            self._came.add(node_id)
        return bool(self._came) and self._last_came + SETTLE <= now

    def note(self, node: Node, now: float) -> None:
        """Process a node that was created or updated."""
        self._flapping.pop(node.id, None)
        if not node.arrival_handled:
            self._left.discard(node.id)
        if is_down(node) or not is_active(node):
            self._came.discard(node.id)
            if node.arrival_handled:
                self._left.add(node.id)
        elif is_node_ready(node):
            if node.arrival_handled and node.id not in self._left:
                self._came.discard(node.id)
            elif stable_from(node) > now:
                self._flapping[node.id] = stable_from(node)
            elif node.id not in self._came:
                self._came.add(node.id)
                self._last_came = now

    def forget(self, node_id: str) -> None:
        """Stop tracking a removed node."""
        self._came.discard(node_id)
        self._left.discard(node_id)
        self._flapping.pop(node_id, None)

    def departed(self, tables: ReadTables) -> list[Group]:
        """Return the writes that mark departed nodes, so that their return counts as an arrival."""
        return list(_marked(self._left, tables, handled=False))

    def handled(self, tables: ReadTables) -> list[Group]:
        """Return the writes that mark arrivals as handled. Commit them after the rebalance requests."""
        return list(_marked(self._came, tables, handled=True))


def _marked(node_ids: set[str], tables: ReadTables, handled: bool) -> Iterator[Group]:
    for node_id in sorted(node_ids):
        node = tables.nodes.get(node_id)
        if node is not None and node.arrival_handled != handled:
            marked = copy.deepcopy(node)
            marked.arrival_handled = handled
            yield Group(node_id, update=[marked])
