"""The counts and times by which a node decides on a restart in place."""

import pytest

from flota.v1.types_pb2 import TaskStatus
from flota.worker.runtime.container import Exit
from flota.worker.tasks.restarting import LocalRestarts
from flota.worker.tasks.state_machine import COMPLETE, FAILED, SHUTDOWN, Outcome, outcome_of
from tests.unit.worker.node import task
from tests.unit.worker.tasks.support import task_with

CRASH = outcome_of(Exit(1, at=990))
LIMITED = {"max_attempts": 2, "window": {"seconds": 60}}


@pytest.mark.parametrize(
    ("fields", "outcome", "delay"),
    [
        ({}, CRASH, 5),
        ({}, Outcome(FAILED, "failed"), 5),
        ({}, outcome_of(Exit(None, by_reboot=True)), None),
        ({"desired_state": SHUTDOWN}, CRASH, None),
        ({"desired_state": COMPLETE}, outcome_of(Exit(0)), None),
        ({"restart": {"delay": {"seconds": 1}}}, CRASH, 2),
        ({"restart": LIMITED, "restarts": {"recent": [940, 950]}}, CRASH, None),
        ({"restart": LIMITED, "restarts": {"recent": [939, 950], "attempts": 9}}, CRASH, 5),
    ],
)
def test_a_restart_needs_a_wanted_task_and_a_free_attempt_in_the_window(fields, outcome, delay):
    assigned = task_with(**fields)
    assert LocalRestarts(assigned, TaskStatus(), 0).ended(assigned, TaskStatus(), outcome, 1000) == delay


def test_a_status_has_the_time_of_the_first_exit_and_counts_the_restarts_of_earlier_workers():
    status = TaskStatus(container={"local_restarts": 1})
    restarts = LocalRestarts(task(), status, 0)
    restarts.ended(task(), status, CRASH, 1000)
    assert restarts.restarted(CRASH, 1005).startswith("restarted 2 times")
    restarts.ended(task(), status, outcome_of(Exit(1, at=1010)), 1010)
    restarts.describe(status)
    assert (status.container.local_restarts, status.container.first_ended_at.seconds) == (2, 990)
