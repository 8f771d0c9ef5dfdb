"""Tasks run in their stack's control group only when no node can be downgraded to a release without such groups."""

from random import Random

import pytest

from flota.manager.orchestrator.model.tasks import new_task
from flota.v1.objects_pb2 import Cluster, Service
from flota.v1.types_pb2 import TaskState


@pytest.mark.parametrize(("level", "expected"), [(5, False), (6, True)])
def test_the_feature_level_decides_the_layout(level: int, expected: bool) -> None:
    task = new_task(Cluster(feature_level=level), Service(), 1, "", TaskState.TASK_STATE_RUNNING, 0, Random(1))
    assert task.in_stack_cgroup == expected
