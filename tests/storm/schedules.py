"""A scheduled job and a notifier in the storm, and their checks.

The job notes its runs in a file. The receiver is a web server on every manager's loopback that notes each message.
"""

import json
import re
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime

import grpc

from flota.specs.services.schedules import all_runs, state_word
from tests.cluster.shared_folders import unbound_source

PERIOD = 10
# The leader learns that a run has ended within _REPORT_LAG seconds. Runs resume within _RECOVERY seconds after a fault.
_REPORT_LAG, _RECOVERY = 7.0, 15.0
# Slow disks add to that lag. A run's start and its end are stored in turn, and each write may wait for an earlier one.
_REPORT_SYNCS = 4
_TICK = 'read -r time _ </proc/uptime; echo "$time $FLOTA_RUN" >>/storm/ticks'
_PORT = 8099
_PASSED_OVER = ("missed", "skipped")
_HOOK = """#!/bin/sh
read -r time _ </proc/uptime
printf '%s %s\\n' "$time" "$(head -c "$CONTENT_LENGTH")" >>/storm/messages
printf 'Content-Type: text/plain\\r\\n\\r\\n'
"""


@dataclass
class Observed:
    # Scheduled times, in Unix seconds. `states` has the state that the managers reported for each time. `ran` has one
    # entry for each container that ran.
    states: dict[int, str] = field(default_factory=dict)
    ran: list[int] = field(default_factory=list)
    # The storm's time at which each of these containers ran.
    ran_at: list[float] = field(default_factory=list)
    # Lines of notifications, with the storm's time.
    notices: list[tuple[float, str]] = field(default_factory=list)
    # Unix seconds minus the storm's time.
    offset: float = 0.0


def begin(storm):
    hook = storm.folder / "www/cgi-bin/hook"
    hook.parent.mkdir(parents=True)
    hook.write_text(_HOOK)
    hook.chmod(0o755)
    create = (
        "service",
        "create",
        "--detach",
        "--init",
        "--mount",
        f"type=bind,source={unbound_source(storm.folder)},target=/storm",
    )
    storm.flota(
        *(*create, "--name", "tick", "--mode", "replicated-job", "--schedule", f"@every {PERIOD}s"),
        *("--restart-condition", "none", "busybox:latest", "sh", "-c", _TICK),
    )
    storm.flota(
        *(*create, "--name", "receiver", "--mode", "global", "--constraint", "node.role==manager", "--network", "host"),
        *("busybox:latest", "busybox", "httpd", "-f", "-p", f"127.0.0.1:{_PORT}", "-h", "/storm/www"),
    )
    storm.flota("notify", "add", "--name", "storm", f"json://127.0.0.1:{_PORT}/cgi-bin/hook")


def poll(storm, services, now):
    """Record the job's runs and the notifications. Called every second, because the history drops old runs.

    The files are read last, so they are never older than the history.
    """
    observed = storm.record.scheduled
    observed.offset = time.time() - now
    with suppress(grpc.RpcError):
        for service in services():
            if service.spec.annotations.name == "tick":
                note_history(observed.states, service.schedule_status)
    ticks = [line.split() for line in _lines(storm.folder / "ticks")]
    observed.ran = [int(datetime.fromisoformat(name).timestamp()) for _, name in ticks]
    observed.ran_at = [float(moment) for moment, _ in ticks]
    messages = (line.split(" ", 1) for line in _lines(storm.folder / "messages"))
    observed.notices = [
        (float(moment), line) for moment, body in messages if body for line in json.loads(body)["message"].splitlines()
    ]


def note_history(states, status):
    """Record the state of each scheduled time.

    Consecutive times without a run share one history entry, which has the last of these times.
    """
    for run in reversed(all_runs(status)):
        scheduled_time = run.planned_at.seconds
        states[scheduled_time] = state_word(run)
        while (
            run.repeats and (scheduled_time := scheduled_time - PERIOD) not in states and scheduled_time > min(states)
        ):
            states[scheduled_time] = state_word(run)


def _lines(file):
    return file.read_text().split("\n")[:-1] if file.exists() else []


def scheduled_times_lost_or_doubled(record):
    """Check that the job ran exactly once for each scheduled time.

    Only the storm's own observations can excuse a missing run. A reason in the job's history cannot.
    """
    observed = record.scheduled
    counts, before = Counter(observed.ran), ""
    for scheduled_time in range(min(observed.states, default=0), max(observed.states, default=-1) + 1, PERIOD):
        moment, state = scheduled_time - observed.offset, observed.states.get(scheduled_time)
        if counts[scheduled_time] > 1:
            yield moment, f"the run of this instant was made {counts[scheduled_time]} times"
        elif state == "succeeded" and not counts[scheduled_time]:
            yield moment, "the run of this instant is said to have succeeded, and was not made"
        elif state is None and before not in _PASSED_OVER and not _is_listed_earlier(record, moment):
            yield moment, "this instant is not in the history"
        elif not counts[scheduled_time] and state != "running" and not _could_not_run(record, scheduled_time):
            yield moment, f"this instant got no run ({state or before}), and no fault or late run explains that"
        before = state or before


def _is_listed_earlier(record, moment):
    """Whether `moment` passed while a leader's clock was behind, and the history has an entry from that clock.

    The scheduled times that the clock correction skips share one entry, which has the first of these times.
    """
    observed = record.scheduled
    passed_over = [at - observed.offset for at, state in observed.states.items() if state in _PASSED_OVER]
    return any(
        event.clock_ahead < 0 and event.covers(moment) and event.covers(at - event.clock_ahead, PERIOD)
        for event in record.events
        for at in passed_over
    )


def _could_not_run(record, scheduled_time):
    """Whether a nearby fault or an unfinished earlier run explains a missing run.

    A leader whose clock was ahead also explains it: that leader has already handled the upcoming scheduled times.
    """
    observed = record.scheduled
    moment = scheduled_time - observed.offset
    if moment < record.began or not record.is_calm(moment - _RECOVERY, moment + PERIOD):
        return True
    if any(event.clock_ahead > 0 and event.covers(moment, event.clock_ahead + PERIOD) for event in record.events):
        return True
    sync_time = max((event.sync_time for event in record.events if event.covers(moment, _REPORT_LAG)), default=0.0)
    lag = _REPORT_LAG + _REPORT_SYNCS * sync_time
    runs = zip(observed.ran, observed.ran_at, strict=False)
    return any(earlier < scheduled_time and at > moment - lag for earlier, at in runs)


_COUNTED = re.compile(r"and (\d+) more; ")
# The prefix of a notification line that names a problem caused by the reported one, or counts further such problems.
_CONSEQUENCE = "  Consequence: "


def _subject(text):
    """The first words of a problem's text, such as "service web". The rest changes while the problem lasts."""
    return " ".join(text.split()[:2])


def notices_repeated(record):
    """Check that alerts and resolutions alternate. A message may repeat if a fault hits the leader that sends it."""
    reported, ended, consequences = {}, set(), set()
    notices = record.scheduled.notices
    # A long message replaces its oldest lines with a count. Each omitted line may be an alert or a resolution.
    counted = [(moment, int(found[1])) for moment, line in notices if (found := _COUNTED.match(line))]
    excused = 0

    def is_excused(moment):
        nonlocal excused
        if excused >= sum(count for at, count in counted if at <= moment + 1):
            return False
        excused += 1
        return True

    for moment, line in notices:
        if line.startswith(_CONSEQUENCE):
            consequences.add(_subject(line.removeprefix(_CONSEQUENCE)))
        if _COUNTED.match(line) or line.startswith(" "):
            continue
        if (text := line.removeprefix("Escalated: ")) != line:
            # The alert's text is replaced.
            ended.update(superseded := [old for old in reported if _subject(old) == _subject(text)])
            reported = {old: at for old, at in reported.items() if old not in superseded} | {text: moment}
            continue
        text = line.removeprefix("Resolved: ")
        if line != text:
            was_named = text in ended or any(one == _subject(text) or one[0].isdigit() for one in consequences)
            if reported.pop(text, None) is None and not was_named and not is_excused(moment):
                yield moment, f"resolved, and never reported: {text}"
            ended.add(text)
            continue
        # Each failed update is reported, and two failures may have the same text.
        if text in reported and not text.startswith("the update of"):
            sent = reported[text]
            is_hit = any(event.silent and abs(event.began - sent) < 3 for event in record.events)
            if not is_hit and not is_excused(moment):
                yield moment, f"reported again: {text}"
        reported[text] = moment
