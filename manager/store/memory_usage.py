"""The memory that services and nodes are seen to use, from the nodes' heartbeats.

Only the leader has these figures, and never stores them. They rank nodes, so a new leader places correctly without them
until the nodes have reported. They are coarse on purpose: noise in a measurement must not change a ranking.
"""

from collections.abc import Iterable
from dataclasses import dataclass

# A service counts with its peak in the current and the previous window of this many seconds.
_WINDOW = 300.0
_SERVICE_STEP = 16 << 20
# Memory that is used outside of tasks counts in whole tenths of the machine.
_NODE_STEPS = 10


@dataclass(slots=True)
class _Peak:
    since: float
    current: int = 0
    previous: int = 0


class MemoryUsage:
    """The recent peak of each service's tasks, and what each node uses besides its tasks."""

    def __init__(self) -> None:
        self._peaks: dict[str, _Peak] = {}
        self._outside: dict[str, float] = {}
        # Node id → service id → the usage of its largest task in the node's last report.
        self._on_node: dict[str, dict[str, int]] = {}

    def report(self, node_id: str, total: int, available: int, tasks: Iterable[tuple[str, int]], now: float) -> None:
        """Record a node's measurement in bytes. `tasks` has the service id and the usage of each of its tasks."""
        outside = total - available
        largest = self._on_node[node_id] = {}
        for service_id, used in tasks:
            outside -= used
            largest[service_id] = max(largest.get(service_id, 0), used)
            peak = self._peaks.setdefault(service_id, _Peak(now))
            if abs(now - peak.since) >= _WINDOW:
                peak = self._peaks[service_id] = _Peak(now, previous=peak.current)
            peak.current = max(peak.current, used)
        if total:
            self._outside[node_id] = max(outside, 0) / total

    def of_service(self, service_id: str) -> int | None:
        """Return the bytes that one task of the service uses, or None if none was measured."""
        peak = self._peaks.get(service_id)
        if peak is None:
            return None
        return round(max(peak.current, peak.previous) / _SERVICE_STEP) * _SERVICE_STEP

    def on_node(self, node_id: str) -> dict[str, int]:
        """Return, by service id, the bytes that a task used on the node when it last reported."""
        return self._on_node.get(node_id, {})

    def outside_of_tasks(self, node_ids: Iterable[str]) -> dict[str, float]:
        """Return the share of each node's memory that other programs use, beyond the share that all these nodes have.

        Without the common share, similar nodes are all at zero, and none of them is close to a step.
        """
        shares = {node_id: self._outside[node_id] for node_id in node_ids if node_id in self._outside}
        common = min(shares.values(), default=0.0)
        return {node_id: int((share - common) * _NODE_STEPS) / _NODE_STEPS for node_id, share in shares.items()}

    def forget(self, object_id: str) -> None:
        """Drop a removed service or node."""
        self._peaks.pop(object_id, None)
        self._outside.pop(object_id, None)
        self._on_node.pop(object_id, None)
