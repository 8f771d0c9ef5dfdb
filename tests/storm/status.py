"""Compares what `flota status` reports during a storm with what the storm's clients see."""

import itertools
import json
from dataclasses import dataclass

from flota.lab import LabError
from tests.storm.workloads import FAULTY

# Seconds within which `status` must report a problem once clients fail, and must clear it once its cause is gone.
REPORT_WITHIN, CLEAR_WITHIN = 60.0, 120.0
# Failures that are less than this many seconds apart are one outage: a path may lose only some of its requests.
_MAX_GAP = 15.0
POLL_INTERVAL = 5.0
# A problem is pending for a minute after the leader has noticed it, and the next reading shows its alarm.
_ALARM_WITHIN = REPORT_WITHIN + 2 * POLL_INTERVAL
# The stack and the service to which following.py pushes broken versions throughout the storm.
_PUSHED = ("pushed", "tagged")
_ROLLED_BACK = "update-failed"
# Reports of outages that are over. They stay listed for ten minutes, and explain no current failure.
_PAST_OUTAGES = ("leader-outage", "task-lease-expired")


@dataclass(frozen=True)
class Listed:
    """A warning or a critical problem."""

    code: str
    kind: str
    name: str
    text: str
    is_alarm: bool = True

    def __str__(self):
        return self.text if self.is_alarm else f"{self.text} (pending)"


@dataclass(frozen=True)
class Reading:
    at: float
    problems: tuple[Listed, ...]


def read(node, now):
    """Run `flota status` and return the listed problems. A failure of the command counts as a swarm-wide problem."""
    try:
        done = node.exec(["flota", "status", "--format", "json"], check=False, timeout=30)
    except LabError:
        return Reading(now(), (Listed("", "swarm", "", "flota status does not answer"),))
    if done.returncode:
        return Reading(now(), (Listed("", "swarm", "", f"flota status fails: {done.stderr.strip()}"),))
    attention = json.loads(done.stdout)["Attention"]
    fields = ("Code", "Kind", "Name", "What")
    return Reading(
        now(), tuple(Listed(*(one[field] for field in fields), one["State"] == "active") for one in attention)
    )


def failures_unreported(record):
    """Outages in which a client failed for over a minute, and `status` named no possible cause in that minute."""
    for first, client in _unexplained(record, _failures(record), REPORT_WITHIN, _explains):
        yield first, f"{client} failed for over {REPORT_WITHIN:.0f} s, and flota status named no cause"


def outages_without_alarm(record):
    """Like `failures_unreported`, but covers all load generators and requires an alarm, not just a pending problem."""

    def alarms(problem, services):
        return problem.is_alarm and _explains(problem, services)

    for first, client in _unexplained(record, _all_failures(record), _ALARM_WITHIN, alarms):
        yield first, f"{client} failed for over {_ALARM_WITHIN:.0f} s without an alarm"


def alarms_without_harm(record):
    """Yield false alarms: those with no recent injected fault, broken deploy or related client failure."""
    failures, before = _all_failures(record), {}
    for reading in record.readings:
        alarms = {(one.code, one.name): one for one in reading.problems if one.is_alarm}
        start, end = reading.at - CLEAR_WITHIN, reading.at
        for alarm in (one for key, one in alarms.items() if key not in before):
            failed = (at for (_, services), times in failures.items() if _explains(alarm, services) for at in times)
            if not _was_provoked(record, alarm, start, end) and not any(start <= at <= end for at in failed):
                yield reading.at, f"an alarm without harm: {alarm.text}"
        before = alarms


def _was_provoked(record, alarm, start, end):
    """Whether a fault, or a broken version of the alarm's service, overlaps this time."""
    causes = [event for event in record.events if event.is_fault or event.alarms]
    causes += [deploy for deploy in record.deploys if deploy.broken and deploy.service == alarm.name]
    causes += [one for one in record.released.versions if alarm.name == "gated" and not one.name.startswith("good")]
    return alarm.name.startswith((FAULTY, *_PUSHED)) or any(one.began <= end and start <= one.ended for one in causes)


def _unexplained(record, failures_by_client, limit, explains):
    """The start and the client of each outage that lasted over `limit` seconds without an explaining problem."""
    for (client, services), failures in failures_by_client.items():
        reported = [one.at for one in record.readings if any(explains(problem, services) for problem in one.problems)]
        first = last = None
        for moment in sorted(failures):
            if first is None or moment - last > _MAX_GAP or any(last <= at <= moment for at in reported):
                first = moment
            if last is not None and last - first <= limit < moment - first:
                yield first, client
            last = moment


def _explains(problem, services):
    """Whether the problem could explain an outage of `services`.

    Rolled-back updates and other services' problems do not count, because they are listed for most of a storm.
    """
    if problem.code in _PAST_OUTAGES:
        return False
    return problem.kind in ("swarm", "node", "network") or (problem.name in services and problem.code != _ROLLED_BACK)


def _failures(record):
    """Return the failure times by (client, services). The database's client fails while no row is acknowledged."""
    failures = {}
    for request in record.requests:
        if request.error:
            failures.setdefault((f"requests to {request.node}", ("web",)), []).append(request.began)
    written = sorted(moment for moment in record.acknowledged.values() if moment >= record.began)
    failures["writes to the database", ("db", "client")] = [
        before + second for before, after in itertools.pairwise(written) for second in range(2, int(after - before))
    ]
    return failures


def _all_failures(record):
    failures = _failures(record)
    for moment, service, node in record.released.failed_requests:
        failures.setdefault((f"requests for {service} to {node}", (service,)), []).append(moment)
    return failures


def _outdated(record, reading):
    """The listed problems that should have cleared. A failed update stays listed until a later one completes."""
    has_failed = {deploy.service: deploy.verdict != "completed" for deploy in record.deploys}
    has_failed["gated"] = any(version.failure for version in record.released.versions[-1:])
    current = [problem for problem in reading.problems if problem.code not in _PAST_OUTAGES]
    return [one for one in current if not (one.code == _ROLLED_BACK and has_failed.get(one.name))]


def has_cleared(record):
    """Whether to stop waiting after the last fault: the problem list is empty, or its time to clear is over."""
    last = max(record.readings, key=lambda reading: reading.at, default=None)
    if last is None or last.at <= record.well_at:
        return False
    return not _outdated(record, last) or last.at >= record.well_at + CLEAR_WITHIN


def problems_lingering(record):
    late = [reading for reading in record.readings if reading.at >= record.well_at + CLEAR_WITHIN]
    for problem in _outdated(record, late[0]) if late else ():
        yield late[0].at, f"still listed: {problem.text}"
