"""Turns the findings of rules into the list of problems: start times, delays and acknowledgements. Pure.

| age of a problem | state |
| --- | --- |
| below its code's `grace` | not listed |
| then, for its code's `delay`, and for as long as its rule says | listed as pending |
| after that | active |

A problem that is absent for less than RESOLVE_AFTER is the same problem when it returns, so a flapping service keeps
its start time and its acknowledgement. A problem that lasts is stored, and a new leader starts from those records.
"""

import copy
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from flota.manager.clock import seconds, timestamp
from flota.manager.problems.catalogue import CODES
from flota.manager.problems.model import Finding
from flota.manager.store.tables import Reader
from flota.v1.problems_pb2 import Problem

RESOLVE_AFTER = 30.0
# A problem is stored once it has been listed for STORE_AFTER seconds, or hidden by its grace period for
# _MAX_UNSTORED_GRACE. Most problems of a starting service end sooner, and cost no write.
STORE_AFTER, _MAX_UNSTORED_GRACE = 3.0, 60.0


@dataclass
class _Entry:
    problem: Problem
    since: float
    absent_since: float | None = None

    @property
    def listed_at(self) -> float:
        return self.since + CODES[self.problem.code].grace

    @property
    def active_at(self) -> float:
        return self.listed_at + CODES[self.problem.code].delay

    def is_pending(self, now: float) -> bool:
        return self.problem.pending or now < self.active_at

    @property
    def stored_at(self) -> float:
        return min(self.listed_at, self.since + _MAX_UNSTORED_GRACE) + STORE_AFTER

    @property
    def resolved_at(self) -> float:
        return math.inf if self.absent_since is None else self.absent_since + RESOLVE_AFTER


class Tracker:
    """Tracks problems during one leader's term. `records` are the stored problems."""

    def __init__(self, records: Iterable[Problem]) -> None:
        # A later release may have stored codes that this one cannot evaluate.
        self._entries = {one.id: _Entry(one, seconds(one.since)) for one in records if one.code in CODES}

    def advance(self, findings: Mapping[str, Finding], now: float) -> None:
        """Apply the current findings of all rules."""
        for id, entry in list(self._entries.items()):
            # The clock was set back, or that of the previous leader was ahead.
            entry.since = min(entry.since, now)
            if isinstance(finding := findings.get(id), Problem):
                continue
            if finding is not None and entry.absent_since is None and not entry.is_pending(now):
                continue
            entry.absent_since = now if entry.absent_since is None else min(entry.absent_since, now)
            if now >= entry.resolved_at:
                del self._entries[id]
        for id, finding in findings.items():
            if isinstance(finding, Problem):
                known = self._entries.get(id)
                since = known.since if known is not None and known.problem.episode == finding.episode else now
                self._entries[id] = _Entry(finding, since)

    def listed(self, records: Reader[Problem], now: float) -> Iterator[Problem]:
        """The problems as users see them."""
        for id, entry in list(self._entries.items()):
            if entry.absent_since is None and now >= entry.listed_at:
                problem = record_of(entry.problem, entry.since)
                problem.pending = entry.is_pending(now)
                if (record := records.get(id)) is not None and _covers(record, problem, now):
                    problem.acknowledgement.CopyFrom(record.acknowledgement)
                yield problem

    def unstored(self, records: Reader[Problem], now: float) -> Iterator[Problem]:
        """The records to create or replace."""
        for id, entry in list(self._entries.items()):
            record = records.get(id)
            is_stored = record is not None and record.episode == entry.problem.episode
            if not is_stored and entry.absent_since is None and now >= entry.stored_at:
                yield record_of(entry.problem, entry.since)

    def is_resolved(self, id: str) -> bool:
        return id not in self._entries

    def next_change(self, records: Reader[Problem], now: float) -> float:
        """Return the next time at which the list or its records change without a new finding."""
        times = [seconds(one.acknowledgement.until) for one in records if one.HasField("acknowledgement")]
        for entry in self._entries.values():
            times += (entry.listed_at, entry.active_at, entry.stored_at, entry.resolved_at)
        return min((at for at in times if at > now), default=math.inf)


def record_of(problem: Problem, since: float) -> Problem:
    """Return a copy of the problem with its start time set."""
    record = copy.deepcopy(problem)
    record.since.CopyFrom(timestamp(since))
    record.pending = False
    record.ClearField("meta")
    record.ClearField("acknowledgement")
    return record


def _covers(record: Problem, problem: Problem, now: float) -> bool:
    """Whether the record's acknowledgement applies: it has not expired, and the problem is neither new nor worse."""
    given = record.acknowledgement
    # Two codes can share an id, such as those of an overdue and of a failed backup.
    is_same = (record.code, record.episode) == (problem.code, problem.episode)
    return now < seconds(given.until) and is_same and problem.severity <= given.severity
