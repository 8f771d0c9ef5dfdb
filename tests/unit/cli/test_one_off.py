"""Only a command that ended by itself has an exit status."""

import pytest

from flota.cli.failures import CommandFailed
from flota.cli.streams.one_off import exit_status
from flota.v1.objects_pb2 import Task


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
def test_an_exit_code_of_0_is_no_success_for_a_task_that_did_not_complete(fields, said):
    with pytest.raises(CommandFailed, match=said):
        exit_status(Task(**fields))
