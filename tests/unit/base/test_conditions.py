"""Node conditions: when they are listed, and their limits."""

import asyncio

import pytest

from flota.base import background, conditions
from flota.base.conditions import CARRY_OVER, CAUSE_INTERVAL, MAX_LISTED, MAX_TEXT_LENGTH, PERSISTENCE, Code, Conditions
from flota.manager.dispatcher import sanitizing
from flota.v1.objects_pb2 import NodeCondition, NodeDescription
from flota.worker.agent.clock_skew import skew
from flota.worker.cluster.saved_conditions import SavedConditions

CODE = Code.NETWORK_NOT_APPLIED


class Node(Conditions):
    def __init__(self):
        self.now = 0.0
        super().__init__(lambda: self.now)

    def causes_after(self, seconds):
        self.now += seconds
        return [one.cause for one in self.listed()]


def test_a_condition_is_listed_once_it_has_persisted_and_until_it_is_cleared():
    node = Node()
    node.report(CODE, "network a", "refused")
    assert node.causes_after(PERSISTENCE - 1) == []
    node.report(CODE, "network a", "refused again")
    assert node.causes_after(1) == ["refused again"]
    node.clear(CODE, "network a")
    assert node.causes_after(0) == []
    node.report(CODE, "network a", "refused")
    assert node.causes_after(1) == []


def test_the_cause_of_a_listed_condition_changes_at_most_once_per_interval():
    node = Node()
    node.report(CODE, "a", "first", after=0)
    node.now += 1
    node.report(CODE, "a", "second", after=0)
    assert node.causes_after(CAUSE_INTERVAL) == ["first"]
    node.report(CODE, "a", "third", after=0)
    assert node.causes_after(0) == ["third"]


def test_a_condition_with_a_ttl_needs_a_repeated_failure_and_then_expires():
    node = Node()
    node.report(CODE, "a", "once", ttl=60)
    assert node.causes_after(30) == []
    node.report(CODE, "a", "again", ttl=60)
    assert node.causes_after(59) == ["again"]
    assert node.causes_after(1) == []


def test_a_with_block_is_listed_only_while_it_is_overdue():
    node = Node()
    with node.during(Code.TASK_STUCK, "t", "it does not end", after=30):
        assert node.causes_after(29) == []
        assert node.causes_after(1) == ["it does not end"]
    assert node.listed() == []


def test_retain_clears_only_other_subjects_of_the_same_code():
    node = Node()
    for code, subject in ((CODE, "a"), (CODE, "b"), (Code.TASK_STUCK, "b")):
        node.report(code, subject, "", after=0)
    node.retain(CODE, {"a"})
    assert [(one.code, one.subject) for one in node.listed()] == [(CODE, "a"), (Code.TASK_STUCK, "b")]


def test_a_restarted_worker_lists_saved_conditions_until_they_are_rechecked_or_expire(tmp_path):
    old = SavedConditions(tmp_path)
    old.save(NodeDescription(conditions=[NodeCondition(code=CODE, subject=one, cause=one) for one in "abc"]))
    old.close()
    old.save(NodeDescription())
    node = Node()
    node.carry_over(SavedConditions(tmp_path).load().conditions)
    node.retain(CODE)
    node.report(CODE, "a", "found again")
    node.clear(CODE, "b")
    assert node.causes_after(0) == ["a", "c"]
    assert node.causes_after(PERSISTENCE) == ["found again", "c"]
    node.retain(CODE)
    assert node.causes_after(0) == ["c"]
    assert node.causes_after(CARRY_OVER - PERSISTENCE) == []


def test_the_file_is_removed_when_no_condition_remains(tmp_path):
    saved = SavedConditions(tmp_path)
    saved.save(NodeDescription(hostname="w1", silent_ports={"t": 80}))
    assert SavedConditions(tmp_path).load() == NodeDescription(silent_ports={"t": 80})
    saved.save(NodeDescription(hostname="w1"))
    assert list(tmp_path.iterdir()) == []


def test_many_conditions_of_one_code_do_not_hide_the_daemons_conditions():
    node = Node()
    for number in range(5000):
        node.report(CODE, f"network {number}", "file \udcff\n" + "x" * 9999, after=0)
    node.set_of_daemon([NodeCondition(code=Code.TASK_STUCK)])
    listed = node.listed()
    assert len(listed) == MAX_LISTED
    assert listed[-1].code == Code.TASK_STUCK
    assert len(listed[0].cause) == MAX_TEXT_LENGTH
    assert listed[0].cause.startswith("file ? x")


def test_many_routes_of_one_service_do_not_hide_another_service():
    node = Node()
    for number in range(MAX_LISTED):
        node.report(Code.ROUTE_FAILING, f"blog{number}.test", "", after=0, service_id="blogs")
    node.report(Code.ROUTE_FAILING, "shop.test", "", after=0, service_id="shop")
    assert {one.service_id for one in node.listed()} == {"blogs", "shop"}


def test_the_leader_limits_the_conditions_that_a_node_reports():
    told = NodeDescription(conditions=[NodeCondition(code="new", subject=str(n), cause="x" * 999) for n in range(99)])
    stored = sanitizing.described(told).conditions
    assert (len(stored), len(stored[0].cause), stored[0].code) == (MAX_LISTED, MAX_TEXT_LENGTH, "new")


def test_a_background_task_that_keeps_raising_is_a_condition(monkeypatch):
    node = Node()
    monkeypatch.setattr(conditions, "report", node.report)
    seen = []

    async def run():
        seen.append(node.causes_after(PERSISTENCE))
        if len(seen) < 3:
            raise KeyError("gone")

    asyncio.run(background.lasting(run, "the loop"))
    assert seen == [[], [], ["KeyError: 'gone'"]]
    assert node.causes_after(90) == []


@pytest.mark.parametrize(("leader_time", "ahead"), [(100.0, 0), (129.0, 0), (95.0, 5), (137.0, -7)])
def test_a_slow_heartbeat_does_not_count_as_clock_skew(leader_time, ahead):
    assert skew(100.0, leader_time, 130.0) == ahead


def test_a_condition_names_its_service_and_changes_severity_immediately():
    conditions = Conditions()
    for cause, degraded in (("down", False), ("slow", True), ("down again", False)):
        conditions.report(Code.NAME_SERVER_DOWN, "192.0.2.53", cause, after=0, degraded=degraded, service_id="web")
        assert [(one.cause, one.degraded, one.service_id) for one in conditions.listed()] == [(cause, degraded, "web")]
