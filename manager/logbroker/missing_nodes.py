"""The log lines that name missing nodes, for Docker's clients, whose protocol has no warnings.

A followed log is complete again when its node returns, as after a worker's restart or a change of leader. The line is
therefore delayed, so that such a log gets no additional text.
"""

import math
from collections.abc import Iterable

from flota.base.wall_time import wall_time_ns
from flota.manager.store import Store
from flota.v1.logs_pb2 import LogMessage, LogSelector, LogStream, SubscribeLogsMessage

# Seconds for which a followed node may be unreachable before it is named.
GRACE = 15.0


class MissingNodes:
    """One subscription's unreachable nodes that have not been named yet."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}
        self._warnings: dict[str, str] = {}

    def add(self, node_id: str, warning: str, now: float) -> None:
        """Begin a node's grace period."""
        self._deadlines[node_id] = now + GRACE
        self._warnings[node_id] = warning

    def expire(self, node_id: str) -> None:
        """End a node's grace period, if it has one."""
        if node_id in self._deadlines:
            self._deadlines[node_id] = -math.inf

    def discard(self, node_id: str) -> None:
        """Forget a node."""
        self._deadlines.pop(node_id, None)
        self._warnings.pop(node_id, None)

    def deadlines(self) -> Iterable[float]:
        """Return the ends of the grace periods."""
        return self._deadlines.values()

    def take_due(self, now: float) -> list[LogMessage]:
        """Return a line for each node whose grace period has ended, once."""
        lines = []
        for node_id in [node_id for node_id, deadline in self._deadlines.items() if deadline <= now]:
            line = LogMessage(stream=LogStream.LOG_STREAM_STDERR, data=f"Warning: {self._warnings[node_id]}\n".encode())
            line.context.node_id = node_id
            line.timestamp.FromNanoseconds(wall_time_ns())
            lines.append(line)
            self.discard(node_id)
        return lines


def attribute_to_tasks(message: SubscribeLogsMessage, selector: LogSelector, store: Store) -> None:
    """Give each line a selected task, preferably one of its node. Docker's client fails unless that task exists."""
    tasks = [task for service_id in selector.service_ids for task in store.tasks.by("service", service_id)]
    tasks += [task for task in map(store.tasks.get, selector.task_ids) if task is not None]
    if not tasks:
        message.ClearField("missing_nodes")
    by_node = {task.node_id: task for task in tasks}
    for line in message.missing_nodes:
        task = by_node.get(line.context.node_id, tasks[0])
        line.context.service_id = task.service_id
        line.context.task_id = task.id
