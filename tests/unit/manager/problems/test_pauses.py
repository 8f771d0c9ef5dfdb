"""Alarms count only real downtime."""

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.problems.model import CRITICAL, View
from flota.manager.problems.rules.nodes import DOWN
from flota.manager.problems.rules.services import REPLICAS, replicas
from flota.manager.problems.tracker import Tracker
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import NodeState
from tests.unit.manager.volumes.swarm import NOW, Volumes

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


@pytest.mark.parametrize("seems_ready_for", [0, 2])
@pytest.mark.parametrize(
    ("returns_at", "start_takes", "alarms"),
    [(50, 20, False), (58, 5, False), (60, 5, False), (58, 70, True), (10, 55, True)],
)
def test_a_service_gets_its_whole_delay_after_the_alarm_of_its_node(returns_at, start_takes, alarms, seems_ready_for):
    lost = REPLICAS.problem(Service(id="web"), "text", "", severity=CRITICAL, cause=NODE_DOWN.id)
    starting = REPLICAS.problem(Service(id="web"), "text", "", severity=CRITICAL)
    tracker, after_return = Tracker([]), []
    for now in range(300):
        is_starting = 0 <= now - returns_at - seems_ready_for < start_takes
        problems = [NODE_DOWN, lost] if now < returns_at else [starting] if is_starting else []
        tracker.advance({problem.id: problem for problem in problems}, now)
        after_return += [problem for problem in tracker.listed({}, now) if now >= returns_at]
    assert any(not problem.pending for problem in after_return) == alarms


@pytest.mark.parametrize(("silence", "losses", "alarms"), [(12, 1, False), (12, 3, True), (25, 1, True)])
async def test_repeated_pauses_of_the_only_replica_raise_no_alarm(silence, losses, alarms):
    swarm, tracker = await Volumes().fill("copies=1"), Tracker([])
    await swarm.add_task("a")
    listed = []
    for second in range(600):
        now = NOW + second
        if second % 30 == 3:
            await swarm.set_state(
                "a", NodeState.NODE_STATE_DOWN, silent_since=timestamp(now - 3), may_serve=True, losses=losses
            )
        elif second % 30 == silence:
            await swarm.set_state("a", NodeState.NODE_STATE_READY)
        found = replicas.check(View(swarm.store, now), swarm.store.services.get("db"))
        tracker.advance({problem.id: problem for problem in found}, now)
        listed += tracker.listed({}, now)
    assert listed
    assert any(not problem.pending for problem in listed) == alarms


@pytest.mark.parametrize("problems", [[NODE_DOWN, SHORT_FOR_THE_NODE], [SHORT]])
@pytest.mark.parametrize("failover_at", [0, 5, 20])
def test_a_new_leader_does_not_count_the_time_between_outages(problems, failover_at):
    tracker, records = Tracker([]), {}
    for now in range(120):
        if now % 30 == failover_at:
            tracker = Tracker(records.values())
        tracker.advance({problem.id: problem for problem in problems if now % 30 < 12}, now)
        records |= {record.id: record for record in tracker.unstored(records, now)}
        records = {id: record for id, record in records.items() if not tracker.is_obsolete(record, now)}
        assert all(problem.pending for problem in tracker.listed(records, now)), now
