"""The classification of tasks, as a table."""

from itertools import product

import pytest
from google.protobuf import text_format

from flota.specs import task_states
from flota.specs.rollout.lifecycle import Phase, classify
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import NodeState, TaskState

DOWN = Node(status={"state": NodeState.NODE_STATE_DOWN})
UNHEALTHY = "status { container { unhealthy: true } }"
CLOSED = "status { container { served_ports_closed: true } }"
UNREADY = "status { unready: true }"


def task_in(state: str, desired: str, fields: str = "") -> Task:
    task = text_format.Parse(fields, Task())
    task.status.state = TaskState.Value(f"TASK_STATE_{state}")
    task.desired_state = TaskState.Value(f"TASK_STATE_{desired}")
    return task


@pytest.mark.parametrize(
    ("state", "desired", "fields", "phase"),
    [
        ("NEW", "RUNNING", "", Phase.PENDING),
        ("PENDING", "READY", "standby: true", Phase.PENDING),
        ("PENDING", "READY", "standby: true status { error: 'no node' }", Phase.UNSCHEDULABLE),
        ("ASSIGNED", "RUNNING", "status { error: 'trying again' }", Phase.STARTING),
        ("READY", "READY", "standby: true on_trial: true", Phase.STANDBY),
        ("READY", "READY", "", Phase.STARTING),
        ("STARTING", "RUNNING", "on_trial: true", Phase.STARTING),
        ("STARTING", "COMPLETE", "", Phase.STARTING),
        ("RUNNING", "RUNNING", "on_trial: true", Phase.ON_TRIAL),
        ("RUNNING", "RUNNING", "", Phase.READY),
        ("RUNNING", "COMPLETE", "", Phase.READY),
        ("RUNNING", "RUNNING", UNHEALTHY, Phase.UNHEALTHY),
        ("RUNNING", "RUNNING", f"on_trial: true {UNREADY}", Phase.UNHEALTHY),
        ("RUNNING", "RUNNING", CLOSED, Phase.PORTS_CLOSED),
        ("RUNNING", "RUNNING", f"on_trial: true {CLOSED}", Phase.PORTS_CLOSED),
        ("STARTING", "RUNNING", CLOSED, Phase.STARTING),
        ("RUNNING", "SHUTDOWN", CLOSED, Phase.STOPPING),
        ("RUNNING", "SHUTDOWN", "set_aside {}", Phase.UNREACHABLE),
        ("RUNNING", "SHUTDOWN", UNHEALTHY, Phase.STOPPING),
        ("PREPARING", "REMOVE", "", Phase.STOPPING),
        ("SHUTDOWN", "RUNNING", "", Phase.STOPPED),
        ("FAILED", "SHUTDOWN", "interrupted: true", Phase.STOPPED),
        ("COMPLETE", "SHUTDOWN", "", Phase.COMPLETED),
        ("FAILED", "RUNNING", "", Phase.FAILED),
        ("REJECTED", "READY", "standby: true", Phase.FAILED),
        ("FAILED", "RUNNING", "status { lost: true }", Phase.LOST),
        ("ORPHANED", "SHUTDOWN", "", Phase.LOST),
    ],
)
def test_phases(state: str, desired: str, fields: str, phase: Phase) -> None:
    task = task_in(state, desired, fields)
    assert classify(task, Node()) is phase
    assert classify(task, DOWN) is (phase if task_states.is_terminal(task) else Phase.UNREACHABLE)


def test_exactly_the_ready_tasks_get_traffic() -> None:
    states = [name.removeprefix("TASK_STATE_") for name, _ in TaskState.items()]
    for state, desired, fields in product(states, states, ("", UNHEALTHY, UNREADY, "on_trial: true")):
        task = task_in(state, desired, fields)
        assert (classify(task) is Phase.READY) == task_states.is_ready(task)
