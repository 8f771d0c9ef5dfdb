"""A one-off command has an exit status only if it exited by itself."""

import pytest

from flota.cli.streams.one_off import exit_status, kill_reason
from flota.terminal.failures import CommandFailed
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.container import Exit


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        (
            {"status": {"state": "TASK_STATE_SHUTDOWN"}, "interrupted": True, "decisions": [{"text": "drained"}]},
            "drained",
        ),
        ({"status": {"state": "TASK_STATE_FAILED", "error": "cannot start"}}, "cannot start"),
        ({"status": {"state": "TASK_STATE_RUNNING"}, "desired_state": "TASK_STATE_REMOVE"}, "removed"),
    ],
)
def test_exit_code_0_is_not_success_for_a_task_that_did_not_complete(fields, said):
    with pytest.raises(CommandFailed, match=said):
        exit_status(Task(**fields))


@pytest.mark.parametrize(
    ("error", "oom_killed", "is_shown"),
    [
        (Exit(137).describe(), False, False),
        (Exit(137, oom_killed=True).describe(), True, True),
        ("evicted: the disk is nearly full", False, True),
        ("killed: its node could not renew its lease", False, True),
    ],
)
def test_a_kill_by_the_node_is_explained(error, oom_killed, is_shown):
    container = {"exit_code": 137, "oom_killed": oom_killed}
    task = Task(status={"state": "TASK_STATE_FAILED", "error": error, "container": container})
    if error == Exit(137).describe():
        task.status.causes.append(task.status.CAUSE_OWN_EXIT)
    assert (exit_status(task), kill_reason(task)) == (137, error if is_shown else "")
