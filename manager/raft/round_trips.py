"""Measures the round trip to each other member, from the batches that members exchange anyway. Pure.

Each batch carries its sender's clock. It also echoes the newest clock that has arrived from its receiver, advanced by
the time since that arrival. The receiver subtracts the echo from its own clock, so the two clocks need not agree.
"""

from dataclasses import dataclass, field

from flota.base import deadlines
from flota.v1.raft_pb2 import RaftBatch

# A sample of this many seconds counts at once. A line that has just become slow delivers too few samples for RoundTrip
# before the timeouts of a LAN pass.
_SUDDEN_DELAY = 0.25
# The seconds that this process needs after a stall to read the batches that arrived meanwhile.
_BACKLOG_TIME = 0.2


@dataclass
class _Line:
    """What is known about the line to one member."""

    # The member's clock minus the local one, as its newest batch showed them. None until one has arrived on time.
    offset_ms: int | None = None
    round_trip: deadlines.RoundTrip = field(default_factory=deadlines.RoundTrip)
    sudden_delay: float = 0.0


class RoundTrips:
    """One member's round trips to the others, by Raft id. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._lines: dict[int, _Line] = {}
        self._first_stamp_ms: int | None = None
        self._backlog_until = 0.0

    def stamp(self, batch: RaftBatch, receiver: int, now: float) -> None:
        """Add the clock and the echo to a batch that is about to be sent."""
        batch.clock_ms = _milliseconds(now)
        if self._first_stamp_ms is None:
            self._first_stamp_ms = batch.clock_ms
        line = self._lines.get(receiver)
        if line is not None and line.offset_ms is not None:
            batch.echo_ms = max(0, batch.clock_ms + line.offset_ms)

    def record(self, batch: RaftBatch, sender: int, now: float) -> None:
        """Take a sample from a batch that has just arrived."""
        line = self._lines.get(sender) or self._lines.setdefault(sender, _Line())
        now_ms = _milliseconds(now)
        offset_ms = batch.clock_ms - now_ms
        # A batch that may have waited for this process can only show that its line is shorter than was thought.
        may_have_waited = now < self._backlog_until
        if not may_have_waited or (line.offset_ms is not None and offset_ms > line.offset_ms):
            line.offset_ms = offset_ms
        # An echo outside this range is empty, or repeats the clock of this machine before a reboot.
        if self._first_stamp_ms is not None and self._first_stamp_ms <= batch.echo_ms <= now_ms + 1:
            sample = max(0, now_ms - batch.echo_ms) / 1000
            if not may_have_waited:
                line.sudden_delay = sample if sample >= _SUDDEN_DELAY else 0.0
            if not may_have_waited or sample < line.round_trip.seconds:
                line.round_trip.record(sample)

    def resumed(self, now: float) -> None:
        """Record that this process has stalled until now."""
        self._backlog_until = now + _BACKLOG_TIME
        for line in self._lines.values():
            line.sudden_delay = 0.0

    def seconds(self, raft_id: int) -> float:
        """Return the round trip to a member; 0 on a LAN, and if it is unknown."""
        line = self._lines.get(raft_id)
        return line.round_trip.seconds if line is not None else 0.0

    def allowance(self, raft_id: int) -> float:
        """Return the seconds by which a wait for this member is extended."""
        line = self._lines.get(raft_id)
        if line is None:
            return 0.0
        return deadlines.manager_allowance(max(line.round_trip.seconds, line.sudden_delay))

    def longest_allowance(self) -> float:
        """Return the allowance of the farthest member."""
        return max(map(self.allowance, self._lines), default=0.0)

    def keep_only(self, raft_ids: set[int]) -> None:
        """Forget all other members."""
        self._lines = {id: line for id, line in self._lines.items() if id in raft_ids}


def _milliseconds(now: float) -> int:
    # Never 0, which a batch cannot tell from an unset field.
    return int(now * 1000) + 1
