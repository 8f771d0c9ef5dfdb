"""The leader's view of each follower's log, and flow control for appends (etcd's progress states).

Theory of operation. `match` is the last index that the follower is known to have, and `next` is the next index to send
(matchIndex and nextIndex in the dissertation, 3.5). match < next always holds.

* PROBE: the end of the follower's log is unknown, so only one append is in flight at a time.
* REPLICATE: the follower keeps up, so `next` runs ahead of its responses (pipelining, 10.2.1), bounded by the number
  and bytes of appends in flight.
* SNAPSHOT: the follower needs compacted entries (5), so no appends are sent until it has received the snapshot.

Any lost message leads back to PROBE. Each heartbeat response allows one more append, so lost messages cannot stall a
live follower.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum


class ProgressState(Enum):
    """A follower's replication state. See the module's docstring."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass
class Progress:
    """The replication progress of one follower, or of the leader itself."""

    next: int
    match: int = 0
    # The term of the entry at `match`, in case the leader compacts that entry. 0 if unknown.
    match_term: int = 0
    state: ProgressState = ProgressState.PROBE
    # Whether the follower has responded since the last quorum check.
    active: bool = False
    # Whether a probe is in flight.
    paused: bool = False
    # The index of the snapshot that is being sent.
    snapshot_index: int = 0
    # Last index and bytes of each append in flight.
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    inflight_bytes: int = 0
    max_inflight: int = 256
    max_inflight_bytes: int = 32 << 20

    def blocked(self) -> bool:
        """Whether appends to this follower must wait."""
        if self.state is ProgressState.PROBE:
            return self.paused
        if self.state is ProgressState.REPLICATE:
            return len(self.inflight) >= self.max_inflight or self.inflight_bytes >= self.max_inflight_bytes
        return True

    def sent(self, last: int, size: int) -> None:
        """Record a sent append that ends at index `last` and carries `size` bytes."""
        if self.state is ProgressState.REPLICATE:
            self.next = last + 1
            self.inflight.append((last, size))
            self.inflight_bytes += size
        elif self.state is ProgressState.PROBE:
            self.paused = True

    def acknowledged(self, index: int) -> bool:
        """Record that the follower has all entries up to `index`. Return whether `match` advanced."""
        self.paused = False
        has_advanced = index > self.match
        self.match = max(self.match, index)
        self.next = max(self.next, index + 1)
        while self.inflight and self.inflight[0][0] <= index:
            self._drop_oldest_inflight()
        return has_advanced

    def make_room(self) -> None:
        """Allow one more append when the follower is alive but its window is full of possibly lost appends."""
        while self.state is ProgressState.REPLICATE and self.inflight and self.blocked():
            self._drop_oldest_inflight()

    def _drop_oldest_inflight(self) -> None:
        self.inflight_bytes -= self.inflight.popleft()[1]

    def refused(self, index: int, hint: int) -> bool:
        """Handle a rejection of the append that follows `index`. Return False if the rejection is stale."""
        if self.state is ProgressState.REPLICATE:
            if index <= self.match:
                return False
            self.next = self.match + 1
            return True
        if self.next - 1 != index:
            return False
        self.next = max(min(index, hint + 1), self.match + 1)
        self.paused = False
        return True

    def lost_entries(self) -> None:
        """Reset the progress of a follower that has lost entries which it had acknowledged."""
        if self.match and self.state is not ProgressState.SNAPSHOT:
            self.become_probe()
        self.match = self.match_term = 0

    def become_probe(self) -> None:
        """Switch to PROBE, to find the end of the follower's log again."""
        after = self.match + 1
        if self.state is ProgressState.SNAPSHOT:
            after = max(after, self.snapshot_index + 1)
        self._reset(ProgressState.PROBE)
        self.next = after

    def become_replicate(self) -> None:
        """Switch to REPLICATE, which pipelines appends."""
        self._reset(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Switch to SNAPSHOT while the snapshot at `index` is sent."""
        self._reset(ProgressState.SNAPSHOT)
        self.snapshot_index = index

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.snapshot_index = 0
        self.inflight.clear()
        self.inflight_bytes = 0
