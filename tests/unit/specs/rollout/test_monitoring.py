"""The monitor time and the crash loop, as tables of reported histories."""

import copy

import pytest

from flota.manager.reports.task_status import note_start
from flota.specs.rollout.monitoring import Result, has_crashed_recently, is_crash_looping, monitor
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState, TaskStatus

RUNNING = TaskState.TASK_STATE_RUNNING
UNKNOWN, WATCHING, PASSED, FAILED = Result
REPORTS = {
    "starts": {"state": TaskState.TASK_STATE_STARTING},
    "runs": {"state": RUNNING},
    "unhealthy": {"state": RUNNING, "container": {"unhealthy": True}},
    "crashes": {"state": TaskState.TASK_STATE_FAILED},
    "exits": {"state": TaskState.TASK_STATE_COMPLETE},
    "stopped": {"state": TaskState.TASK_STATE_SHUTDOWN},
    "lost": {"state": TaskState.TASK_STATE_FAILED, "lost": True},
}


def reported(history: str) -> Task:
    """Return a task after reports such as "runs 10, crashes 12". Its node's clock is an hour ahead."""
    task = Task(desired_state=RUNNING)
    for report, at in map(str.split, history.split(",")):
        stored, task = task, copy.deepcopy(task)
        times = {"applied_at": {"seconds": int(at)}, "timestamp": {"seconds": int(at) + 3600}}
        task.status.CopyFrom(TaskStatus(**REPORTS[report], **times))
        note_start(stored, task)
    return task


@pytest.mark.parametrize(
    ("history", "result", "strict_result"),
    [
        ("starts 10", UNKNOWN, UNKNOWN),
        ("runs 26", WATCHING, WATCHING),
        ("runs 25", PASSED, PASSED),
        ("starts 10, crashes 20", FAILED, FAILED),
        ("runs 10, crashes 14", FAILED, FAILED),
        ("runs 10, crashes 15", PASSED, FAILED),
        ("runs 10, exits 14", FAILED, FAILED),
        ("runs 10, exits 15", PASSED, PASSED),
        ("runs 10, unhealthy 12", FAILED, FAILED),
        ("runs 10, unhealthy 12, crashes 22", FAILED, FAILED),
        ("runs 10, unhealthy 12, runs 13", FAILED, FAILED),
        ("runs 10, unhealthy 12, runs 13, unhealthy 20", FAILED, FAILED),
        ("runs 10, unhealthy 16, runs 17", PASSED, FAILED),
        ("runs 10, stopped 20", UNKNOWN, UNKNOWN),
        ("runs 10, lost 12", UNKNOWN, UNKNOWN),
    ],
)
def test_only_time_spent_ready_proves_a_task(history, result, strict_result):
    assert monitor(reported(history), 5, 30, since=0).result is result
    assert monitor(reported(history), 5, 30, since=0, strict=True).result is strict_result


def test_a_task_that_recovered_before_a_retry_is_monitored_from_its_recovery():
    task = reported("runs 10, unhealthy 12, runs 27")
    assert monitor(task, 5, 30, strict=True, since=28) == (WATCHING, 32)


@pytest.mark.parametrize(
    ("runs", "running_for", "is_looping"),
    [
        ([1, 1], None, False),
        ([1, 1, 1], None, True),
        ([600, 1, 599], None, True),
        ([1, 600, 1], None, False),
        ([1, 1, 1], 29, True),
        ([1, 1, 1], 30, False),
        ([1, 50, 1], 99, True),
        ([1, 50, 1], 100, False),
    ],
)
def test_crash_loops(runs, running_for, is_looping):
    history = [reported(f"runs {1000 * n}, crashes {1000 * n + run}") for n, run in enumerate(runs, 1)]
    task = reported("starts 5000" if running_for is None else "runs 5000")
    assert is_crash_looping(task, history, 5000 + (running_for or 0)) == is_looping
    task.spec.container.image = "another version"
    assert not is_crash_looping(task, history)


@pytest.mark.parametrize(
    ("ends", "has_crashed"),
    [
        ("exits exits exits", False),
        ("exits exits crashes", True),
        # A damaged program may end in both ways, but an old crash says nothing about a worker that exits by design.
        ("exits crashes exits", True),
        ("crashes exits exits", False),
    ],
)
def test_an_exit_with_status_0_is_no_crash(ends, has_crashed):
    history = [reported(f"runs {10 * n}, {end} {10 * n + 2}") for n, end in enumerate(ends.split(), 1)]
    task = reported("runs 40")
    task.restarts.short_runs, task.restarts.after_success = 3, ends.endswith("exits")
    assert has_crashed_recently(task, history, 41) == has_crashed
