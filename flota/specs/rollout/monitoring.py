"""Judges a task's run over time: whether it has passed the monitor time, and whether its slot is in a crash loop. Pure.

Points in time are on the managers' clock. The length of a run is measured on the node's clock, so that a late report
does not lengthen it.
"""

import math
from collections.abc import Collection, Iterable
from enum import Enum, auto
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from flota.specs.rollout.lifecycle import Phase, classify, ended_by_itself, is_started_and_healthy
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Task

# A slot is in a crash loop after this many exits, if each run between them was under _LONG_RUN seconds.
CRASH_LOOP_FAILURES = 3
_LONG_RUN = 600.0
# A crash loop is over once a task has run twice as long as its predecessors, and for at least this many seconds.
_MIN_RECOVERY = 30.0


class Result(Enum):
    """What a task has shown about its version."""

    # The task has not started, or was stopped or lost before it had passed.
    UNKNOWN = auto()
    WATCHING = auto()
    PASSED = auto()
    FAILED = auto()


class Observation(NamedTuple):
    """A result and, for a task that runs, the end of its monitor time."""

    result: Result
    until: float = math.inf


def monitor(task: Task, period: float, now: float, *, strict: bool = False, since: float = math.inf) -> Observation:
    """Judge whether the task has been ready for `period` seconds without a break.

    An exit or a failed health check within the period fails the task. With `strict`, so does any later crash or failed
    check. A task that had recovered before `since` is monitored anew from its recovery.
    """
    match phase := classify(task):
        case Phase.COMPLETED | Phase.FAILED | Phase.UNHEALTHY:
            has_fault = True
        case _:
            has_fault = bool(_faults(task)) and ready_since(task) >= since
    if has_fault:
        has_lasted = task.proven or _time_to_fault(task) >= period
        return Observation(Result.PASSED if has_lasted and (phase is Phase.COMPLETED or not strict) else Result.FAILED)
    if not is_started_and_healthy(task):
        return Observation(Result.PASSED if task.proven else Result.UNKNOWN)
    until = ready_since(task) + period
    return Observation(Result.PASSED if task.proven or until <= now else Result.WATCHING, until)


def _faults(task: Task) -> list[Timestamp]:
    """Return when the task first turned unhealthy, and when it first exited to be restarted in place."""
    faults = [task.unhealthy_at_on_node] if task.HasField("unhealthy_at_on_node") else []
    if task.status.container.local_restarts:
        faults.append(task.status.container.first_ended_at)
    return faults


def _time_to_fault(task: Task) -> float:
    """Return for how long a task was ready before its first fault; negative if it is not known to have been ready."""
    run = ran_for(task)
    # A node that never confirmed the task may have recorded its exit too late.
    if run is None or (is_terminal(task) and task.HasField("confirmation_asked_at")):
        return -math.inf
    if task.status.container.served_ports_closed:
        # The ports closed before the fault, at an unknown time.
        return 0.0
    return min([run, *(seconds_of(fault) - seconds_of(task.running_since_on_node) for fault in _faults(task))])


def started_at(task: Task, period: float) -> float:
    """Return the time from which the task may take over from another; infinite unless it runs and is healthy.

    A program that is about to fail also runs briefly, so a task without a health check must pass the monitor time.
    """
    if task.status.container.healthy or not period:
        return monitor(task, 0.0, now=0.0).until
    return math.inf if classify(task) is Phase.PORTS_CLOSED else monitor(task, period, now=0.0).until


def is_crash_looping(task: Task, history: Iterable[Task], now: float = 0.0, long_run: float = _LONG_RUN) -> bool:
    """Whether the slot of `task` keeps restarting. `history` are the slot's tasks. `now` matters only if it runs."""
    exits = [old for old in history if ended_by_itself(old) and old.spec.container == task.spec.container]
    # The counters stay correct when the task history limit has removed older tasks.
    is_job = task.job_iteration.index > 0
    counted = max(task.restarts.short_runs, task.restarts.attempts if is_job else 0)
    if max(len(exits), counted + ended_by_itself(task)) < CRASH_LOOP_FAILURES:
        return False
    last_exits = sorted(exits, key=stopped_at)[1 - CRASH_LOOP_FAILURES :]
    longest = max((ran_for(old) or 0.0 for old in last_exits), default=0.0)
    is_running = task.HasField("running_since") and not is_terminal(task)
    if is_running and now - ran_since(task) >= max(_MIN_RECOVERY, 2 * longest):
        return False
    return is_job or longest < long_run


def is_recovering(task: Task, history: Collection[Task], now: float) -> bool:
    """Whether a running task follows a crash, and has yet to run for long enough to rule out a crash loop."""
    follows_crash = task.restarts.short_runs or any(old.id == task.replaces and ended_by_itself(old) for old in history)
    return (bool(follows_crash) and now - ran_since(task) < _MIN_RECOVERY) or is_crash_looping(task, history, now)


def has_crashed_recently(task: Task, history: Collection[Task], now: float) -> bool:
    """Like `is_recovering`, but an exit with status 0 is no crash: a worker may exit by design after some work."""
    last_exits = sorted(filter(ended_by_itself, history), key=stopped_at)[1 - CRASH_LOOP_FAILURES :]
    has_crash = any(classify(old) is Phase.FAILED for old in last_exits)
    return (has_crash or not task.restarts.after_success) and is_recovering(task, history, now)


def is_expected_to_crash(task: Task, history: Collection[Task], now: float) -> bool:
    """Whether a ready task is only between two crashes: it follows one, and has not outlived the crashed tasks yet."""
    if not is_recovering(task, history, now):
        return False
    runs = [ran_for(old) for old in sorted(filter(ended_by_itself, history), key=stopped_at)]
    if runs and (runs[0] or 0.0) >= STABLE_AFTER:
        # The run before the first crash says nothing about the next ones.
        del runs[0]
    recent = [run for run in runs[1 - CRASH_LOOP_FAILURES :] if run is not None]
    if task.status.container.healthy and not recent:
        return False
    return now - ran_since(task) < max(2 * max(recent, default=0.0), STABLE_AFTER)


def ran_since(task: Task) -> float:
    """Return when the managers learned that the task was running, or else that it had terminated."""
    return seconds_of(task.running_since) if task.HasField("running_since") else stopped_at(task)


def launched_at(task: Task) -> float:
    """Return when the program of a starting task was launched, or else the time of its last report."""
    status = task.status
    since = status.container.started_at if status.container.HasField("started_at") else status.timestamp
    return seconds_of(status.applied_at) - max(0.0, seconds_of(status.timestamp) - seconds_of(since))


def ready_since(task: Task) -> float:
    """Return when the task started, or last recovered from a failed health check or a restart in place."""
    return max(ran_since(task), seconds_of(task.recovered_at))


def stopped_at(task: Task) -> float:
    """Return when the managers learned that the task had stopped."""
    status = task.status
    return seconds_of(status.applied_at if status.HasField("applied_at") else status.timestamp)


def ran_for(task: Task) -> float | None:
    """Return how many seconds a terminated task ran, or None if it never started."""
    if not task.HasField("running_since_on_node"):
        return None
    container = task.status.container
    ran_once = container.HasField("first_ended_at") and not container.local_restarts
    end = container.first_ended_at if ran_once else task.status.timestamp
    return max(0.0, seconds_of(end) - seconds_of(task.running_since_on_node))


def seconds_of(stamp: Timestamp) -> float:
    return stamp.seconds + stamp.nanos / 1e9
