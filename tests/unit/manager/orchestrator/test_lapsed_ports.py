"""Which of the ports that a completed version has opened oblige a rollback from it."""

import pytest

from flota.manager.orchestrator.readiness.guess.lapsed_ports import PortHistory
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateStatus

TARGETS = {"tcp 8080": 80}


@pytest.mark.parametrize(("slots", "inherited"), [([1], {80}), ([1, 1], {80}), ([1] * 3, set()), ([1, 2] * 3, set())])
def test_only_a_crash_loop_lets_a_completed_version_s_port_lapse(slots, inherited):
    service = Service(
        spec={"task": {"container": {"image": "app:1"}}},
        previous_spec={"task": {"container": {"image": "app:2"}}},
        update_status={"state": UpdateStatus.STATE_ROLLBACK_STARTED},
    )
    crashed = [
        Task(
            id=f"task{number}",
            slot=slot,
            spec=service.previous_spec.task,
            target_ports=TARGETS,
            running_since={"seconds": 100},
            status={"state": TaskState.TASK_STATE_FAILED, "container": {"listening_ports": [80], "exit_code": 1}},
        )
        for number, slot in enumerate(slots)
    ]
    assert PortHistory(service, Task(spec=service.spec.task, target_ports=TARGETS), crashed).inherited == inherited
