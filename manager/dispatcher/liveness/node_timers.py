"""What the failure detector (presence.py) knows of each node, and when it checks each again. Pure."""

import heapq
import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from flota.manager.dispatcher.session import Session
from flota.rpc.errors import ResourceExhausted
from flota.v1.types_pb2 import NodeState

type State = NodeState.ValueType

# The allowed transit time in seconds for a heartbeat, or for another manager's report about a node.
MAX_TRANSIT_TIME = 0.5
# The rate limit: a node may open SESSIONS_PER_WINDOW sessions within WINDOW seconds.
SESSIONS_PER_WINDOW = 10
WINDOW = 8.0
_MISSING = (NodeState.NODE_STATE_UNKNOWN, NodeState.NODE_STATE_DISCONNECTED)


class Loss(NamedTuple):
    """Details about a node that is DOWN because it is unreachable."""

    silent_since: float
    # Earliest time for replacing the node's tasks; -inf leaves the decision to each service's settings.
    replace_after: float
    # Whether the outage appears to be the node's fault.
    counts: bool


@dataclass(slots=True)
class NodeTimers:
    """One node's state and session, and the times from which its next state follows."""

    state: State
    deadline: float = 0.0
    # The time of the node's next entry in `Alarms`.
    alarm: float = 0.0
    # The time of the node's last contact, and the time at which its next heartbeat is due.
    heard: float = -math.inf
    due: float = math.inf
    session: Session | None = None
    opened: deque[float] | None = None
    # When this leader began to wait for the node: at its election, or after a stall. Reset once the node connects.
    expected: float = -math.inf
    # The time since which the connection is known to be idle or broken. In a big cluster, heartbeats are too rare to
    # detect that quickly.
    quiet: float = -math.inf
    # Until when the last answer to a probe shows that the machine is alive.
    alive_until: float = -math.inf
    restarts: bool = False
    restarted_at: float = -math.inf
    # During a restart: since when probes fail. None until one is answered, because a firewall may drop them all.
    unanswered_since: float | None = None
    loss: Loss | None = None
    # These fields apply to a node that became unreachable together with most others. `turn` is when its tasks may be
    # replaced. `second_chance` is whether it has already got extra time to reconnect.
    turn: float | None = None
    second_chance: bool = False

    @property
    def is_missing(self) -> bool:
        """Whether the node is awaited, and has announced no restart."""
        return self.state in _MISSING and not self.restarts

    @property
    def silent_since(self) -> float:
        """The time from which the node's absence counts."""
        return max(self.heard, self.quiet, self.expected)

    def is_overdue(self, now: float) -> bool:
        """Whether the node has missed a heartbeat, or its connection is idle."""
        return now > self.due + MAX_TRANSIT_TIME or self.quiet > -math.inf

    def count_session(self, node_id: str, now: float) -> None:
        """Count a new session. Raises ResourceExhausted if the node opens sessions too often."""
        opened = self.opened = self.opened if self.opened is not None else deque()
        while opened and opened[0] <= now - WINDOW:
            opened.popleft()
        if len(opened) >= SESSIONS_PER_WINDOW:
            raise ResourceExhausted(
                f"node {node_id} opened {len(opened)} sessions within {WINDOW:g} s, no more are allowed: "
                f"try again in {opened[0] + WINDOW - now:.1f} s"
            )
        opened.append(now)

    def postpone(self, seconds: float, earliest: float, now: float) -> None:
        """Discount `seconds` for which the leader was suspended. The new deadline is not before `earliest`."""
        # A heartbeat that was read after the pause, and before this call, has set a new deadline already.
        unheard = min(seconds, now - self.heard)
        self.deadline = max(self.deadline + unheard, earliest)
        self.due += unheard
        self.alive_until += unheard


class Alarms:
    """The times at which to check the nodes. A node has one valid entry, and none while it is DOWN."""

    def __init__(self, nodes: Mapping[str, NodeTimers]) -> None:
        self._nodes = nodes
        self._heap: list[tuple[float, str]] = []

    def set(self, node_id: str, node: NodeTimers, at: float) -> None:
        """Replace the node's alarm."""
        node.alarm = at
        if at < math.inf:
            heapq.heappush(self._heap, (at, node_id))

    def pop_due(self, now: float) -> Iterator[tuple[str, NodeTimers]]:
        """Remove the alarms that are due, and yield their nodes."""
        while self._heap and self._heap[0][0] <= now:
            at, node_id = heapq.heappop(self._heap)
            if (node := self._owner(at, node_id)) is not None:
                yield node_id, node

    def earliest(self) -> float | None:
        """Return the time of the next alarm. Alarms that heartbeats have outdated are moved or dropped first."""
        while self._heap:
            at, node_id = self._heap[0]
            node = self._owner(at, node_id)
            if node is not None and node.deadline <= at:
                return at
            heapq.heappop(self._heap)
            if node is not None:
                self.set(node_id, node, node.deadline)
        return None

    def _owner(self, at: float, node_id: str) -> NodeTimers | None:
        """Return the node of an entry, or None if the entry is no longer valid."""
        node = self._nodes.get(node_id)
        return None if node is None or node.alarm != at or node.state == NodeState.NODE_STATE_DOWN else node
