"""Keeps the first nodes that boot after a power cut from taking the tasks of all the others. Pure.

While machines keep booting, a replacement task waits for its former node, unless its service has no other task.
"""

from collections.abc import Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.eligibility.nodes import NodeSet
from flota.manager.reports.availability import is_given_up
from flota.v1.objects_pb2 import Node, Task

# More nodes are expected for BOOT_GAP seconds after each boot, and for at most MAX_WAIT seconds after the first.
BOOT_GAP = 10.0
MAX_WAIT = 180.0


class BootingNodes:
    """Pass every stored node to `note`, in the order of their boots."""

    def __init__(self, nodes: NodeSet) -> None:
        self._nodes = nodes
        self._first_boot = self._last_boot = 0.0
        # The Unix time at which the waiting tasks must be tried again.
        self.retry_at: float | None = None

    def note(self, node: Node) -> None:
        booted_at = seconds(node.status.booted_at)
        if booted_at > self._last_boot + BOOT_GAP:
            self._first_boot = booted_at
        self._last_boot = max(self._last_boot, booted_at)

    def expire(self, now: float) -> None:
        """Have the waiting tasks tried again if their time is up."""
        if self.retry_at is not None and now >= self.retry_at:
            self.retry_at = None
            self._nodes.room += 1

    def expecting(self, tasks: Iterable[Task], now: float) -> list[Task]:
        """Return the tasks whose former nodes may be about to return."""
        until = min(self._last_boot + BOOT_GAP, self._first_boot + MAX_WAIT)
        if not self._first_boot <= now < until:
            return []
        self.retry_at = until
        return [task for task in tasks if not task.node_id and self._is_expected(task.former_node_id)]

    def has_task(self, service_id: str) -> bool:
        """Whether the service has a task on a node that can run it now."""
        return any(self._nodes.nodes[node_id].ready for node_id in self._nodes.by_service.get(service_id, ()))

    def _is_expected(self, node_id: str) -> bool:
        info = self._nodes.nodes.get(node_id)
        if info is None or is_given_up(info.node):
            return False
        if info.ready:
            return node_id in self._nodes.set_aside
        # Only a node that was lost together with the leader or with most other nodes has this time.
        return info.node.status.HasField("replace_after")
