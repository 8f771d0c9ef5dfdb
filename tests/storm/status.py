"""Compares what `flota status` reports during a storm with what the storm's clients see."""

import itertools
import json
import subprocess
from dataclasses import dataclass

# Seconds for which clients may fail before `status` must name a problem, and for which it may outlast its cause.
REPORT_WITHIN, CLEAR_WITHIN = 60.0, 120.0
# Failures that are less than this many seconds apart are one outage: a path may lose only some of its requests.
_MAX_GAP = 15.0
POLL_INTERVAL = 5.0


@dataclass(frozen=True)
class Reading:
    at: float
    # Warnings and critical problems. If the command fails, its error counts as one: it does not claim that all is well.
    problems: tuple[str, ...]


def read(node, now):
    try:
        done = node.exec(["flota", "status", "--format", "json"], check=False, timeout=30)
    except subprocess.TimeoutExpired:
        return Reading(now(), ("flota status does not answer",))
    if done.returncode:
        return Reading(now(), (f"flota status fails: {done.stderr.strip()}",))
    return Reading(now(), tuple(one["What"] for one in json.loads(done.stdout)["Attention"]))


def failures_unreported(record):
    """Outages in which a client failed for over a minute, and no reading of that minute named a problem."""
    reported = [reading.at for reading in record.readings if reading.problems]
    for client, failures in _failures(record).items():
        first = last = None
        for moment in sorted(failures):
            if first is None or moment - last > _MAX_GAP or any(last <= at <= moment for at in reported):
                first = moment
            if last is not None and last - first <= REPORT_WITHIN < moment - first:
                yield first, f"{client} failed for over {REPORT_WITHIN:.0f} s, and flota status named nothing"
            last = moment


def _failures(record):
    """For each client, the times at which it failed. The database's client fails while no row is acknowledged."""
    failures = {}
    for request in record.requests:
        if request.error:
            failures.setdefault(f"requests to {request.node}", []).append(request.began)
    written = sorted(moment for moment in record.acknowledged.values() if moment >= record.began)
    failures["writes to the database"] = [
        before + second for before, after in itertools.pairwise(written) for second in range(2, int(after - before))
    ]
    return failures


def has_cleared(record):
    """Whether `status` has named nothing, or has had its time for that, since all was well."""
    readings = [reading for reading in record.readings if reading.at > record.well_at]
    return bool(readings) and (not readings[-1].problems or readings[-1].at >= record.well_at + CLEAR_WITHIN)


def problems_lingering(record):
    late = [reading for reading in record.readings if reading.at >= record.well_at + CLEAR_WITHIN]
    for problem in late[0].problems if late else ():
        yield late[0].at, f"still listed: {problem}"
