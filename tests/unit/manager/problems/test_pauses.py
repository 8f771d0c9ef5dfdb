"""Alarms count only real downtime."""

import pytest

from flota.manager.problems.rules.nodes import DOWN
from flota.manager.problems.rules.services import REPLICAS
from flota.manager.problems.tracker import Tracker
from flota.v1.objects_pb2 import Node, Service

NODE_DOWN = DOWN.problem(Node(id="w1"), "text", "")
SHORT = REPLICAS.problem(Service(id="web"), "text", "")
SHORT_FOR_THE_NODE = REPLICAS.problem(Service(id="web"), "text", "", cause=NODE_DOWN.id)


@pytest.mark.parametrize(
    ("problems", "seconds_of_30", "first_alarm"),
    [([NODE_DOWN, SHORT_FOR_THE_NODE], 12, None), ([NODE_DOWN], 20, 15), ([SHORT], 10, 180)],
)
def test_the_time_between_outages_does_not_count(problems, seconds_of_30, first_alarm):
    tracker = Tracker([])
    alarms = []
    for now in range(600):
        tracker.advance({problem.id: problem for problem in problems if now % 30 < seconds_of_30}, now)
        alarms += [now for problem in tracker.listed({}, now) if not problem.pending]
    assert min(alarms, default=None) == first_alarm
