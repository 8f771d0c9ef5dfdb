"""Measures how slow this member is, and how long it has been without a leader.

Members send each other these measurements, and derive their timeouts from them (quorum_watch.py). Safety never depends
on a measurement.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from flota.base import deadlines
from flota.manager.raft.core import NO_MEMBER, Raft
from flota.manager.raft.log_writer import LogWriter
from flota.v1.raft_pb2 import MemberTimings

_log = structlog.get_logger("raft")
# Delays are rounded down to this many milliseconds, so that a good machine's report never changes.
_RESOLUTION_MS = 50
NO_DELAYS = MemberTimings()


@dataclass(frozen=True)
class LeaderOutage:
    """The time without a leader that preceded a leader's term."""

    seconds: float
    failed_elections: int
    # On the clock of `Timings.date`.
    ended_at: float


class Timings:
    """One member's measurements. `report` holds them as of the last `update`."""

    def __init__(self, raft: Raft, disk: LogWriter) -> None:
        self._raft = raft
        self._disk = disk
        self._lag = deadlines.RecentDelay(half_life=10.0)
        self._has_leader = False
        # None while there is a leader, and if there has been none since this process started.
        self._leader_lost_at: float | None = None
        self.failed_elections = 0
        self.report = MemberTimings()
        # Dates the end of an outage. A manager process sets the clock of its loops.
        self.date: Callable[[], float] = time.monotonic

    def record_lag(self, seconds: float) -> None:
        """Record that the event loop ran a timer this much too late."""
        self._lag.record(min(seconds, deadlines.MAX_MANAGER_LAG), time.monotonic())

    def update(self) -> None:
        """Call this with every tick, and when the term or the leader changes."""
        raft, now = self._raft, time.monotonic()
        has_leader = raft.leader != NO_MEMBER and raft.log.term(raft.log.applied) == raft.term
        if has_leader:
            self._leader_lost_at = None
            self.failed_elections = 0
        elif self._has_leader:
            self._leader_lost_at = now
        self._has_leader = has_leader
        if raft.failed_elections > self.failed_elections:
            self.failed_elections = raft.failed_elections
            _log.warning("an election has failed", failed=self.failed_elections, term=raft.term)
        self.report = MemberTimings(write_ms=_rounded(self._disk.write_time), lag_ms=_rounded(self._lag.at(now)))
        if self._leader_lost_at is not None:
            self.report.leaderless_ms = max(1, _rounded(now - self._leader_lost_at))

    def outage(self, reports: list[MemberTimings]) -> LeaderOutage:
        """Return the outage that ends now, given the reports of the reachable members.

        A partitioned member may have missed a leader, so the shortest time counts. A restarted member reports none.
        """
        known = [report.leaderless_ms for report in reports if report.leaderless_ms]
        return LeaderOutage(min(known, default=0) / 1000, self.failed_elections, self.date())


def _rounded(seconds: float) -> int:
    return int(seconds * 1000) // _RESOLUTION_MS * _RESOLUTION_MS
