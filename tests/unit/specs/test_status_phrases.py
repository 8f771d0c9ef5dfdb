"""The phrases by which releases recognize each other's task statuses never change."""

import pytest

from flota.specs import status_phrases as phrases
from flota.v1.types_pb2 import TaskStatus

RELEASED = [
    (phrases.is_own_exit, TaskStatus(error="task: non-zero exit (1)")),
    (
        phrases.oom_cause,
        TaskStatus(error="task: non-zero exit (137): out of memory: its own limit", container={"oom_killed": True}),
    ),
    (phrases.has_lost_lease, TaskStatus(error="killed: its node could not renew its lease")),
    (phrases.has_lost_lease, TaskStatus(error="stopped: its node did not renew its lease of 20 s")),
    (phrases.awaits_readiness, TaskStatus(message="waiting for the first successful health check")),
    (phrases.awaits_readiness, TaskStatus(message="waiting until it listens on port 80")),
    (phrases.awaits_volume_move, TaskStatus(error="waits for volume data, which is being moved to w2")),
    (
        phrases.has_unmet_constraints,
        TaskStatus(error="no suitable node (scheduling constraints not satisfied on 1 node)"),
    ),
    (phrases.lacks_resources, TaskStatus(error="no suitable node (insufficient resources on 2 nodes)")),
]


@pytest.mark.parametrize(("expected", "status"), RELEASED)
def test_a_released_status_has_exactly_its_meaning(expected, status):
    assert {reader for reader, _ in RELEASED if reader(status)} == {expected}
