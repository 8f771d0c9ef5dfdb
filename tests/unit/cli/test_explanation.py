"""The text of `service explain`."""

import pytest

from flota.cli.output.explanation import explanation
from flota.v1.control_pb2 import ExplainServiceResponse
from flota.v1.types_pb2 import TaskState


@pytest.mark.parametrize(("message", "shown"), [("running pre_start", ": running pre_start"), ("starting", "")])
def test_a_starting_task_says_what_it_waits_for(message: str, shown: str) -> None:
    answer = ExplainServiceResponse()
    answer.service.spec.replicated.replicas = 1
    task = answer.tasks.add().task
    task.desired_state = TaskState.TASK_STATE_RUNNING
    task.status.state, task.status.message = TaskState.TASK_STATE_STARTING, message
    shown_lines = explanation(answer, {}, history=False, nodes=False)
    assert "\n".join(shown_lines).rstrip().endswith(f"starting, wanted running{shown}")
