"""A single replica with a host-mode port leaves its node only if the node may be at fault."""

from dataclasses import replace

import pytest

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.failures import Failures
from flota.v1.objects_pb2 import Task


@pytest.mark.parametrize(("runs", "leaves"), [([20] * 9, False), ([1] * 4, False), ([3] * 5, True), ([0], True)])
def test_crashes_count_against_the_node(runs, leaves):
    failures, ports = Failures(), [{"publish_mode": "PUBLISH_MODE_HOST", "published_port": 80}]
    for number, run in enumerate(runs):
        task = Task(id=str(number), service_id="web", node_id="a", slot=1, endpoint={"ports": ports})
        task.MergeFrom(Task(running_since={}, status={"state": "TASK_STATE_FAILED", "applied_at": {"seconds": run}}))
        failures.note(task)
    demand = Demand.of(task, is_single=True)
    assert bool(failures.by_node(demand, 30)) == leaves
    assert failures.by_node(replace(demand, ports=()), 30)
