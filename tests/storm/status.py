"""Compares what `flota status` reports during a storm with what the storm's clients see."""

import itertools
import json
from dataclasses import dataclass

from flota.lab import LabError

# Seconds for which clients may fail before `status` must name a problem, and for which it may outlast its cause.
REPORT_WITHIN, CLEAR_WITHIN = 60.0, 120.0
# Failures that are less than this many seconds apart are one outage: a path may lose only some of its requests.
_MAX_GAP = 15.0
POLL_INTERVAL = 5.0
_ROLLED_BACK = "update-failed"


@dataclass(frozen=True)
class Listed:
    """A warning or a critical problem."""

    code: str
    kind: str
    name: str
    text: str


@dataclass(frozen=True)
class Reading:
    at: float
    problems: tuple[Listed, ...]


def read(node, now):
    """If the command fails, its error counts as a problem of the swarm: it does not claim that all is well."""
    try:
        done = node.exec(["flota", "status", "--format", "json"], check=False, timeout=30)
    except LabError:
        return Reading(now(), (Listed("", "swarm", "", "flota status does not answer"),))
    if done.returncode:
        return Reading(now(), (Listed("", "swarm", "", f"flota status fails: {done.stderr.strip()}"),))
    attention = json.loads(done.stdout)["Attention"]
    fields = ("Code", "Kind", "Name", "What")
    return Reading(now(), tuple(Listed(*(one[field] for field in fields)) for one in attention))


def failures_unreported(record):
    """Outages in which a client failed for over a minute, and `status` named no possible cause in that minute."""
    for (client, services), failures in _failures(record).items():
        reported = [one.at for one in record.readings if any(_explains(problem, services) for problem in one.problems)]
        first = last = None
        for moment in sorted(failures):
            if first is None or moment - last > _MAX_GAP or any(last <= at <= moment for at in reported):
                first = moment
            if last is not None and last - first <= REPORT_WITHIN < moment - first:
                yield first, f"{client} failed for over {REPORT_WITHIN:.0f} s, and flota status named no cause"
            last = moment


def _explains(problem, services):
    """Rolled-back updates and other services' problems are listed for most of a storm, and must not hide an outage."""
    return problem.kind in ("swarm", "node", "network") or (problem.name in services and problem.code != _ROLLED_BACK)


def _failures(record):
    """For each client and its services, when it failed. The database's client fails while no row is acknowledged."""
    failures = {}
    for request in record.requests:
        if request.error:
            failures.setdefault((f"requests to {request.node}", ("web",)), []).append(request.began)
    written = sorted(moment for moment in record.acknowledged.values() if moment >= record.began)
    failures["writes to the database", ("db", "client")] = [
        before + second for before, after in itertools.pairwise(written) for second in range(2, int(after - before))
    ]
    return failures


def _outdated(record, reading):
    """The listed problems that should have cleared. A failed update stays listed until a later one completes."""
    has_failed = {deploy.service: deploy.verdict != "completed" for deploy in record.deploys}
    has_failed["gated"] = any(version.failure for version in record.released.versions[-1:])
    return [one for one in reading.problems if not (one.code == _ROLLED_BACK and has_failed.get(one.name))]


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
