"""Turns the findings of rules into the list of problems: start times, delays and acknowledgements. Pure.

| age of a problem | state |
| --- | --- |
| below its code's `grace` | not listed |
| then, for its code's `delay`, and for as long as its rule says | listed as pending |
| after that, or while its outages exceed their budget (base/outages.py) | active |

A problem that is absent for less than RESOLVE_AFTER is the same problem when it returns, so a flapping service keeps
its start time and its acknowledgement. This does not apply to a `planned` problem, such as a replica missing during an
update, which gets a new start time. Until a problem of a service is active, only its downtime counts towards the delay,
and the delay of an `uninterrupted` code starts again. Downtime that the alarm of a lost node has covered stops counting
when that alarm ends, so that the service gets its whole delay to start again.

A problem that lasts is stored, and a new leader starts from those records.
"""

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from flota.base.outages import RECORD_SUFFIX, Outages
from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.problems.catalogue import CODES
from flota.manager.problems.model import CRITICAL, Finding
from flota.manager.store.tables import Reader
from flota.specs.messages.diagnostics import quoting, read_field, write_field
from flota.v1.problems_pb2 import Problem

RESOLVE_AFTER = 30.0
# A problem is stored STORE_AFTER seconds after its grace period ends. For this purpose, the grace period is capped at
# _MAX_UNSTORED_GRACE seconds. Most problems of a starting service end sooner, and cost no write.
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
    def ended_while_pending(self) -> bool:
        return self.absent_since is not None and self.absent_since < self.active_at

    def is_continued_by(self, finding: Problem) -> bool:
        """Whether the finding keeps this entry's start time."""
        if self.absent_since is not None and (finding.planned or self.problem.planned):
            return False
        if CODES[finding.code].restarts_when_unmuted and self.problem.muted and not finding.muted:
            return False
        return self.problem.episode == finding.episode

    @property
    def stored_at(self) -> float:
        return min(self.listed_at, self.since + _MAX_UNSTORED_GRACE) + STORE_AFTER

    @property
    def resolved_at(self) -> float:
        return math.inf if self.absent_since is None else self.absent_since + RESOLVE_AFTER


class Tracker:
    """Tracks problems during one leader's term. `records` are the stored problems."""

    def __init__(self, records: Iterable[Problem]) -> None:
        records = list(records)
        # A later release may have stored codes that this one cannot evaluate.
        self._entries = {one.id: _Entry(one, seconds(one.since)) for one in records if one.code in CODES}
        self._outages = {one.id.removesuffix(RECORD_SUFFIX): Outages.of(one) for one in records if one.outages}
        self._advanced_at = math.inf

    def advance(self, findings: Mapping[str, Finding], now: float) -> None:
        """Apply the current findings of all rules."""
        self._forget_reported_downtime(findings, now)
        self._advanced_at = now
        self._count_outages(findings, now)
        for id, entry in list(self._entries.items()):
            # The clock was set back, or that of the previous leader was ahead.
            entry.since = min(entry.since, now)
            if isinstance(finding := findings.get(id), Problem):
                continue
            if finding is not None and entry.absent_since is None and not entry.is_pending(now):
                continue
            entry.absent_since = now if entry.absent_since is None else min(entry.absent_since, now)
            if now >= entry.resolved_at and not self._recurs(id, now):
                del self._entries[id]
        for id, finding in findings.items():
            if isinstance(finding, Problem):
                self._entries[id] = _Entry(finding, self._start_of(finding, findings.get(finding.cause), now))

    def _forget_reported_downtime(self, findings: Mapping[str, Finding], now: float) -> None:
        """Restart the counts of each service whose cause has raised an alarm, and has just ended."""
        for id, entry in self._entries.items():
            cause = self._entries.get(entry.problem.cause)
            if cause is None or entry.absent_since is not None or isinstance(findings.get(cause.problem.id), Problem):
                continue
            was_alarm = cause.absent_since is None and not cause.is_pending(self._advanced_at)
            if was_alarm and CODES[cause.problem.code].uninterrupted and CODES[entry.problem.code].cumulative:
                self._outages.pop(id, None)
                if self._advanced_at < entry.active_at:
                    entry.since = now

    def _start_of(self, finding: Problem, cause: Finding | None, now: float) -> float:
        known = self._entries.get(finding.id)
        if known is None or not known.is_continued_by(finding):
            return now
        if known.absent_since is None or known.absent_since >= known.active_at:
            return known.since
        if any(isinstance(problem, Problem) and CODES[problem.code].uninterrupted for problem in (finding, cause)):
            return now
        if CODES[finding.code].cumulative:
            return known.since + now - known.absent_since
        return known.since

    def forget_outages(self, is_retired: Callable[[Problem], bool]) -> bool:
        """Forget the outages of services that are not meant to run any more. Return whether there were any."""
        retired = [id for id in self._outages if id in self._entries and is_retired(self._entries[id].problem)]
        for id in retired:
            del self._outages[id]
        return bool(retired)

    def _count_outages(self, findings: Mapping[str, Finding], now: float) -> None:
        down = {id for id, finding in findings.items() if _is_outage(finding)}
        for id in sorted(down | self._outages.keys()):
            outages = self._outages.setdefault(id, Outages())
            outages.advance(id in down, now)
            if not outages:
                del self._outages[id]

    def _recurs(self, id: str, now: float) -> bool:
        return id in self._outages and self._outages[id].is_alarming(now)

    def listed(self, records: Reader[Problem], now: float) -> Iterator[Problem]:
        """The problems as users see them."""
        for id, entry in list(self._entries.items()):
            is_present, recurs = entry.absent_since is None and now >= entry.listed_at, self._recurs(id, now)
            if not (is_present or recurs):
                continue
            problem = record_of(entry.problem, entry.since)
            if recurs:
                subject = f"{problem.text}; it" if is_present else f"{problem.kind} {problem.name}"
                text = quoting(f"{subject} {self._outages[id].summary()}", read_field(problem, "text"))
                write_field(problem, "text", text)
                problem.summary, problem.severity = "", CRITICAL
            else:
                problem.pending = entry.is_pending(now)
            if (record := records.get(id)) is not None and _covers(record, problem, now):
                problem.acknowledgement.CopyFrom(record.acknowledgement)
            yield problem

    def unstored(self, records: Reader[Problem], now: float) -> Iterator[Problem]:
        """The records to create or replace."""
        for id, entry in list(self._entries.items()):
            record = records.get(id)
            is_stored = record is not None and record.episode == entry.problem.episode
            # Rewrite the record if a `planned` problem has got a later start time. Allow a second for rounding.
            is_stored &= record is not None and entry.since < seconds(record.since) + 1
            if CODES[entry.problem.code].restarts_when_unmuted:
                is_stored &= record is not None and record.muted == entry.problem.muted
            if not is_stored and entry.absent_since is None and now >= entry.stored_at:
                yield record_of(entry.problem, entry.since)
        for id, outages in list(self._outages.items()):
            new = outages.record(id)
            if new.outages != (records.get(new.id) or Problem()).outages:
                yield new

    def is_obsolete(self, record: Problem, now: float) -> bool:
        """Whether the record can be removed."""
        if record.id.endswith(RECORD_SUFFIX) and record.id.removesuffix(RECORD_SUFFIX) in self._outages:
            return False
        entry = self._entries.get(record.id)
        if entry is None:
            return True
        if record.HasField("acknowledgement") or self._recurs(record.id, now):
            return False
        # A record has no end time, so a new leader would count the time since the outage towards the delay.
        return entry.ended_while_pending and self._counts_only_downtime(entry.problem)

    def _counts_only_downtime(self, problem: Problem) -> bool:
        code, cause = CODES[problem.code], self._entries.get(problem.cause)
        return code.cumulative or code.uninterrupted or (cause is not None and CODES[cause.problem.code].uninterrupted)

    def next_change(self, records: Reader[Problem], now: float) -> float:
        """Return the next time at which the list or its records change without a new finding."""
        times = [seconds(one.acknowledgement.until) for one in records if one.HasField("acknowledgement")]
        for entry in self._entries.values():
            times += (entry.listed_at, entry.active_at, entry.stored_at, entry.resolved_at)
        times += (at for outages in self._outages.values() for at in outages.deadlines())
        return min((at for at in times if at > now), default=math.inf)


def _is_outage(finding: Finding) -> bool:
    if not isinstance(finding, Problem) or not CODES[finding.code].cumulative:
        return False
    return finding.severity == CRITICAL and not (finding.planned or finding.pending)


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
