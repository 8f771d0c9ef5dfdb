"""The checks, one per row of the report. Each is a pure function of the record, and yields (time, what happened).

To add a row, add a function and its line in ROWS, and a seeded bug that it catches (bugs.py).

Every count must be 0, and a storm without database rows, jobs, requests or updates fails too. The rows count:

- containers stopped without need: a stop or kill while no other container served in its place; drains and updates
  excuse it only for stop-first services; an update that was under way when a node became unreachable also excuses the
  stop at its return.
- moments with two writers: two containers of a single replica at once: on one node always, on two unless the first was
  unreachable for about 15 s.
- acknowledged writes lost: rows missing in the end, and configs acknowledged just before all managers lost power.
- scheduled runs lost or doubled: a scheduled time with two runs, or with none although no fault was near and no earlier
  run was late.
- notifications repeated: a problem reported twice, or resolved without a report; a storm without any notification
  fails.
- features that failed or gave a wrong result: a wrong result at any time, or a feature that does not work after the
  faults.
- jobs run twice: a second run while the first ran or had succeeded, unless its node lost power or was unreachable for
  about 15 s.
- release commands doubled or bypassed: a version whose command ran twice, or that started before its command had
  succeeded.
- canaries misjudged: a replica of a version that answers 500; a working version rolled back without a fault; no
  verdict.
- replicas that did not follow the load: more than the maximum, or a number that did not follow a step in requests
  within two minutes.
- commits deployed twice: two revisions of one commit of a followed stack, or a deploy of the commit that already runs;
  that the last commit and the last digest of a followed image run counts as recovery.
- requests failed outside the seconds of a fault: failures later than 6 s after a fault began or ended, at nodes that it
  did not hit, unless it cut off all replicas or killed them with the managers; updates, drains and planned reboots
  excuse none.
- failures of over a minute that status missed: requests to a node, or writes to the database, that kept failing for
  over 60 s while `flota status` (read every 5 s) named no problem of the swarm, a node or that service; a rolled-back
  update is no excuse.
- outages of over a minute without an alarm: the same for all load generators, where a pending problem is no excuse; 10
  s are allowed for noticing and reading.
- alarms without an outage or a fault: an alarm that began without a fault, a broken version of its service, or a failed
  request to it in the two minutes before; the followed stack and image are exempt.
- problems listed two minutes after all was well: what `flota status` still names 120 s after the last recovery, except
  a service's last update if that failed; the storm waits until the list has cleared, or that long.
- updates without a true verdict: not ended, a working version not completed, a broken one not rolled back.
- services and nodes that did not recover: anything that took more than two minutes after a fault, and any change that
  failed while machines were only slow or paused.
- internal errors in the nodes' logs: logged exceptions and tracebacks.
- anything left over: after all services were removed: containers, tasks and their directories; more mounts, cgroups, or
  links and firewall rules of a node's own namespace than before; growth of a process's descriptors, threads or memory
  beyond a limit.
"""

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass

from tests.storm.following import commits_doubled
from tests.storm.releases import calm_steps, calm_versions, canaries_misjudged, load_not_followed, releases_bypassed
from tests.storm.schedules import notices_repeated, scheduled_times_lost_or_doubled
from tests.storm.status import alarms_without_harm, failures_unreported, outages_without_alarm, problems_lingering
from tests.storm.workloads import LOST_AFTER, WEB, WORKLOADS

# Requests may fail for this many seconds after a fault begins or ends: 3 s to detect it, plus 3 s for a busy machine.
FAULT_SECONDS = 6.0
# The maximum delay between a decision and its effect on a container, in seconds.
_LAG = 5.0
# Seconds from a container's start to the end of its 3 s update monitor period, which begins after the first health
# check.
_WATCHED = 5.0


def stopped_without_need(record):
    for run in record.runs.values():
        killed = run.status is None and run.ended < math.inf
        moment = run.told if run.told is not None else run.ended if killed else math.inf
        if moment < record.ended and not _had_to_stop(record, run, moment):
            yield moment, f"{run} was {'killed' if run.told is None else 'stopped'}, and nothing served in its place"


def _had_to_stop(record, run, moment):
    if run.crashed or _lost_power(record, run, moment):
        return True
    workload = WORKLOADS.get(run.service)
    others = [other for other in record.runs_of(run.service) if other is not run]
    if workload is not None and workload.replicas is None:
        others = [other for other in others if other.node == run.node]
    # A container that the storm has just killed still counts as serving, because flota cannot have noticed yet.
    serving = [
        other
        for other in others
        if other.serves(moment) or (other.serves(moment - _LAG) and other.told is None and other.status is None)
    ]
    if any(other.slot == run.slot for other in serving):
        return True
    if workload is None:
        # A job's second run may be stopped once the first has succeeded.
        return any(other.status == 0 and other.ended <= moment for other in others) or _drained(record, run, moment)
    if workload.replicas and len(serving) >= workload.replicas:
        return True
    if workload.order == "start-first":
        return False
    decisions = _times_of_decision(record, run, moment)
    return _drained(record, run, moment) or any(_outdated(record, run, decided) for decided in decisions)


def _times_of_decision(record, run, moment):
    """Yield the times at which a stop may have been ordered.

    A node that reconnects executes the stops that were ordered before its outage was detected.
    """
    yield moment
    for event in record.events:
        if run.node in event.silent and event.covers(moment, _LAG):
            yield event.began


def _lost_power(record, run, moment):
    return run.told is None and any(
        # On a busy machine the storm needs several seconds to power a node off.
        run.node in event.powerless and run.started < event.began + _LAG and -_LAG < moment - event.began < 2 * _LAG
        for event in record.events
    )


def _drained(record, run, moment):
    return any(run.node in event.drained and event.covers(moment, _LAG) for event in record.events)


def _outdated(record, run, moment):
    """Whether an update or rollback had superseded the run's version at `moment`.

    An update to a broken version counts only until that update ends.
    """
    deploys = [one for one in record.deploys if one.service == run.service and one.began <= moment]
    if deploys and deploys[-1].verdict.startswith("rollback") and deploys[-1].version == run.version:
        # `updates_without_verdict` decides whether the rollback was right.
        return True
    return (
        bool(deploys) and deploys[-1].version != run.version and (not deploys[-1].broken or moment <= deploys[-1].ended)
    )


def _given_up(record, run, moment):
    """Whether the run's node was unreachable for long enough to get a replacement task at that moment."""
    return any(
        run.node in event.silent
        and event.covers(moment, _LAG)
        and min(moment, event.ended) - event.began >= LOST_AFTER - 3
        for event in record.events
    )


def two_writers(record):
    for workload in WORKLOADS.values():
        runs = sorted(record.runs_of(workload.name), key=lambda run: run.started) if workload.single_writer else []
        for first, second in itertools.combinations(runs, 2):
            if second.started >= first.ended:
                continue
            # By default, a single replica may be replaced on another node before the old task is known to have ended.
            if first.node == second.node or not _given_up(record, first, second.started):
                seconds = min(first.ended, second.ended) - second.started
                yield second.started, f"{second} started while {first} ran: both for {seconds:.1f} s"


def rows_lost(record):
    for row, moment in record.acknowledged.items():
        if row not in record.stored:
            yield moment, f"row {row} was acknowledged, and is not in the database"


def configs_lost(record):
    for name, moment in record.acknowledged_configs.items():
        if name not in record.stored_configs:
            yield moment, f"config {name} was acknowledged, and the managers do not have it"


def acknowledged_lost(record):
    return [*rows_lost(record), *configs_lost(record)]


def jobs_run_twice(record):
    for job in record.jobs:
        runs = sorted(record.runs_of(job), key=lambda run: run.started)
        for first, second in itertools.pairwise(runs):
            failed = first.ended <= second.started and first.status != 0
            # A node that loses power may not have reported a success yet.
            unreported = any(
                first.node in event.powerless and first.started <= event.began <= second.started
                for event in record.events
            )
            if not (failed or unreported or _given_up(record, first, second.started)):
                state = "had succeeded" if first.ended <= second.started else "still ran"
                yield second.started, f"{second} started although {first} {state}"


def requests_failed(record):
    for request in record.requests:
        if request.error and not is_excused(record, request):
            yield request.began, f"a request to {request.node} failed: {request.error}"


def is_excused(record, request):
    during = [one for one in record.events if one.began <= request.ended and request.began <= one.ended]
    away = {node for event in during for node in event.away}
    if any(event.degrades and event.covers(request.began) for event in record.events):
        return True
    edges = [edge for event in record.events if event.disturbs for edge in (event.began, event.ended)]
    if request.node in away or any(edge <= request.ended and request.began <= edge + FAULT_SECONDS for edge in edges):
        return True
    # Without a leader, no task can start on the remaining nodes.
    blackouts = (one.began for one in during if one.powerless and (one.ends_quorum or request.node in one.silent))
    served_at = min([request.began - _LAG, *blackouts])
    runs = [run for run in record.runs_of(WEB.name) if run.serves(served_at)]
    return bool(runs) and all(run.node in away for run in runs)


def updates_without_verdict(record):
    for deploy in record.deploys:
        name = f"the update of {deploy.service} to {deploy.version}"
        expected = "rollback_completed" if deploy.broken else "completed"
        if not deploy.verdict:
            yield deploy.began, f"{name} never ended"
        elif deploy.verdict != expected and not _had_to_fail(record, deploy):
            yield deploy.ended, f"{name} ended as {deploy.verdict}, not as {expected}"
        elif not any(
            run.version == deploy.version and run.started <= deploy.ended for run in record.runs_of(deploy.service)
        ):
            yield deploy.ended, f"{name} ended as {deploy.verdict}, although that version never ran"


def _had_to_fail(record, deploy):
    """Whether the storm killed a new container within the monitor time, or kept a node from starting tasks."""
    if any(one.broken and one.began <= deploy.ended and deploy.began <= one.ended for one in record.events):
        return deploy.verdict in ("rollback_completed", "rollback_paused")
    runs = (run for run in record.runs_of(deploy.service) if run.version == deploy.version and run.crashed)
    return deploy.verdict == "rollback_completed" and any(run.ended - run.started < _WATCHED for run in runs)


@dataclass(frozen=True)
class Row:
    """One check in the report. `among` counts the items that it examined: a check of zero items proves nothing."""

    title: str
    check: Callable
    among: Callable | None = None


FEATURES = Row(
    "features that failed or gave a wrong result", lambda one: one.feature_failures, lambda one: one.feature_uses
)
UNRECOVERED = Row("services and nodes that did not recover", lambda record: record.unrecovered)
ERRORS = Row("internal errors in the nodes' logs", lambda record: record.defects)
LEFTOVERS = Row("anything left over", lambda record: record.leftovers)
ROWS = (
    Row("containers stopped without need", stopped_without_need, lambda record: len(record.runs)),
    Row("moments with two writers", two_writers),
    Row("acknowledged writes lost", acknowledged_lost, lambda record: len(record.acknowledged)),
    Row("jobs run twice", jobs_run_twice, lambda record: len(record.jobs)),
    Row("scheduled runs lost or doubled", scheduled_times_lost_or_doubled, lambda record: len(record.scheduled.ran)),
    Row("commits deployed twice", commits_doubled, lambda record: len(record.pushes.deploys)),
    Row("notifications repeated", notices_repeated, lambda record: len(record.scheduled.notices)),
    Row("release commands doubled or bypassed", releases_bypassed, lambda record: len(record.released.starts)),
    Row("canaries misjudged", canaries_misjudged, lambda record: len(calm_versions(record))),
    Row("replicas that did not follow the load", load_not_followed, lambda record: len(calm_steps(record))),
    Row("requests failed outside the seconds of a fault", requests_failed, lambda record: len(record.requests)),
    Row("failures of over a minute that status missed", failures_unreported, lambda record: len(record.readings)),
    Row("outages of over a minute without an alarm", outages_without_alarm, lambda record: len(record.requests)),
    Row("alarms without an outage or a fault", alarms_without_harm, lambda record: len(record.readings)),
    Row("problems listed two minutes after all was well", problems_lingering),
    Row("updates without a true verdict", updates_without_verdict, lambda record: len(record.deploys)),
    FEATURES,
    UNRECOVERED,
    ERRORS,
    LEFTOVERS,
)
_MAX_SHOWN = 5


def report(record, rows=ROWS):
    """Return the findings and the table as text, and whether the storm passed."""
    details, table, well = [], [], True
    for row in rows:
        found = sorted(row.check(record))
        among = row.among(record) if row.among else None
        well = well and not found and among != 0
        note = "" if among is None else f"  of {among}" if among else "  of none: nothing was checked"
        table.append(f"{row.title:<48}{len(found):>5}{note}")
        if found:
            details += ["", f"{row.title}:", *_findings(record, found)]
    return "\n".join([*details, "", *table]), well


def _findings(record, found):
    """The findings, each under the event that preceded it."""
    groups = itertools.groupby(found, lambda one: _last_event(record, one[0]))
    for event, group in groups:
        findings = list(group)
        yield f"  after {record.clock(event.began)} {event.what}:" if event else "  before the first fault:"
        yield from (f"    {record.clock(moment)} {text}" for moment, text in findings[:_MAX_SHOWN])
        if len(findings) > _MAX_SHOWN:
            yield f"    and {len(findings) - _MAX_SHOWN} more, until {record.clock(findings[-1][0])}"


def _last_event(record, moment):
    return max((one for one in record.events if one.began <= moment), key=lambda one: one.began, default=None)
