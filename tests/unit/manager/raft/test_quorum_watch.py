"""One member's view of its group, from given times of contact and given reports."""

from types import SimpleNamespace

import pytest

from flota.manager.raft.interface import NoQuorum, RaftConfig
from flota.manager.raft.quorum_watch import QuorumWatch
from flota.manager.raft.round_trips import RoundTrips
from flota.manager.raft.timings import Timings
from flota.v1.raft_pb2 import Entry, MemberTimings
from tests.unit.manager.raft.cores import configuration, follower, leader, receive, replicate

CONFIG = RaftConfig(silence=1)


class Group:
    """The clock and the transport of member 1. All other members are connected and quick."""

    def __init__(self, raft, patch):
        patch.setattr("flota.manager.raft.quorum_watch.time", self)
        self.now = 0
        self.disk = SimpleNamespace(problem="", current_write_time=0)
        self.timings = Timings(raft, self.disk)
        self.watch = QuorumWatch(raft, self, self.disk, self.timings, CONFIG)
        self.now = 1000
        self.connected = {member.raft_id for member in raft.conf.members} - {1}
        self.heard = dict.fromkeys(self.connected, self.now)
        self.reports = {id: MemberTimings() for id in self.connected}
        self.problems = {}
        self.round_trips, self.snapshot_progress = RoundTrips(), {}

    def monotonic(self):
        return self.now

    def is_too_old(self, node_id):
        return False

    def reachable(self, id):
        return id in self.connected

    def last_contact(self, id):
        return self.heard.get(id, float("-inf"))

    def problem_of(self, id):
        return self.problems.get(id, "")

    def timings_of(self, id):
        return self.reports.get(id)


@pytest.fixture
def group(monkeypatch):
    return Group(leader(), monkeypatch)


def test_a_member_is_reachable_if_it_is_connected_healthy_and_recently_active(monkeypatch):
    group = Group(leader(configuration(range(1, 6))), monkeypatch)
    group.connected.remove(2)
    group.problems[3] = "EIO"
    group.heard[4] -= 3
    assert [member.reachable for member in group.watch.members] == [True, False, False, False, True]
    assert len(group.watch.reports()) == 2
    group.disk.problem = "EROFS"
    assert [member.disk_problem for member in group.watch.members] == ["EROFS", "", "EIO", "", ""]


def test_contact_with_an_address_is_judged_by_that_member_alone(group):
    group.heard[2] -= 3
    assert not group.watch.has_contact_with("m2:2377")
    assert group.watch.has_contact_with("m2:2377", within=4)
    assert group.watch.has_contact_with("m3:2377")


def test_a_starting_or_resumed_member_gives_the_others_time_to_be_heard(group):
    group.now, group.heard = 1.5, {}
    assert not group.watch.cannot_commit
    group.now = 1000
    group.watch.resumed()
    assert group.watch.cannot_commit
    group.heard[2] = 900
    assert not group.watch.cannot_commit


def test_a_follower_needs_only_its_leader_even_with_a_failed_disk(monkeypatch):
    raft = follower(configuration(range(1, 6)))
    group = Group(raft, monkeypatch)
    group.heard = {2: group.now}
    assert group.watch.cannot_commit
    receive(raft, 2, "HEARTBEAT", term=1)
    group.disk.problem = "EIO"
    assert not group.watch.cannot_commit


@pytest.mark.parametrize("member", [leader, follower])
def test_a_failed_disk_stops_a_leader_and_a_member_without_one(member, monkeypatch):
    group = Group(member(), monkeypatch)
    group.disk.problem = "EIO"
    with pytest.raises(NoQuorum, match="cannot write to its disk: EIO"):
        group.watch.next_check_in(group.now)


@pytest.mark.parametrize(("idle_time", "may_be_pause"), [(2, True), (500, False)])
def test_a_lost_quorum_names_the_missing_members(group, idle_time, may_be_pause):
    group.heard = {2: group.now - idle_time}
    group.problems[3] = "EIO"
    with pytest.raises(NoQuorum, match="1 of 3 managers") as raised:
        group.watch.next_check_in(group.now)
    assert "Reachable: m1 (m1:2377). Missing: m2 (m2:2377), m3 (m3:2377, its disk refuses: EIO)." in str(raised.value)
    assert raised.value.may_be_pause == may_be_pause


def test_a_timeout_names_the_slow_disks_that_a_quorum_needs_and_failed_elections(monkeypatch):
    group = Group(leader(configuration(learners=[4])), monkeypatch)
    group.connected.remove(4)
    group.reports[2].write_ms = group.reports[4].write_ms = 3000
    group.watch.measure()
    assert group.watch.next_check_in(group.now) == CONFIG.silence
    with pytest.raises(NoQuorum, match=r"did not agree .* Missing: none$"):
        group.watch.next_check_in(0)
    group.reports[3].write_ms = 2000
    group.timings.failed_elections = 2
    group.watch.measure()
    reasons = "Slow disks: m2 (3.0 s for a write), m3 (2.0 s for a write). Failed elections: 2"
    assert str(group.watch.error()).endswith(reasons)


@pytest.fixture
def writing_leader():
    """A leader with a learner. Its followers have acknowledged an entry that it is still writing."""
    raft = leader(configuration(learners=[4]))
    raft.propose([Entry(data=b"a")])
    for id in (2, 3, 4):
        receive(raft, id, "APPEND_RESPONSE", term=1, index=2)
    return raft


@pytest.mark.parametrize("obstacle", ["", "quick leader", "unreachable", "behind", "slow"])
def test_a_slow_leader_yields_to_the_quickest_voter_of_a_quicker_quorum(writing_leader, obstacle, monkeypatch):
    group = Group(writing_leader, monkeypatch)
    group.disk.current_write_time = 0.9 if obstacle == "quick leader" else 8
    group.reports[2].write_ms = 7000 if obstacle == "slow" else 100
    group.reports[3].write_ms = 50
    if obstacle == "unreachable":
        group.connected.remove(2)
    elif obstacle == "behind":
        writing_leader.progress[2].match = 1
    successor = group.watch.quicker_member()
    assert (successor and successor.node_id) == (None if obstacle else "m3")


def test_a_leader_knows_how_far_each_member_is_behind(writing_leader, monkeypatch):
    watch = Group(writing_leader, monkeypatch).watch
    assert [member.behind for member in watch.members] == [1, 0, 0, 0]
    replicate(writing_leader)
    assert [member.behind for member in watch.members] == [0, 0, 0, 0]


def test_timeouts_allow_for_the_quickest_quorum_and_for_the_leader(monkeypatch):
    raft = follower()
    group = Group(raft, monkeypatch)
    group.reports = {2: MemberTimings(write_ms=1000, lag_ms=500), 3: MemberTimings(write_ms=9000, lag_ms=2000)}
    group.watch.measure()
    assert (group.watch.timeout, group.watch.silence) == (CONFIG.request_timeout + 2, 2)
    assert group.watch.slow_disks() == "m2 (1.0 s for a write), m3 (9.0 s for a write)"
    receive(raft, 3, "HEARTBEAT", term=1)
    group.watch.measure()
    assert group.watch.silence == 5
    group.reports = {}
    group.watch.measure()
    assert (group.watch.timeout, group.watch.silence) == (CONFIG.request_timeout, 1)


@pytest.mark.parametrize(
    ("idle_time", "has_contact", "reachable", "may_be_paused"),
    [(0.5, True, True, False), (1, True, True, True), (2, False, True, True), (15, False, False, False)],
)
def test_a_member_is_given_up_in_steps(group, idle_time, has_contact, reachable, may_be_paused):
    group.now += idle_time
    member = group.watch.members[1]
    assert (member.reachable, member.may_be_paused) == (reachable, may_be_paused)
    assert group.watch.has_contact_with(member.address) == has_contact
    assert ("may only be paused" in str(group.watch.error())) == may_be_paused


def test_a_quorum_lasts_from_its_last_contact_or_until_the_end_of_the_startup_grace(group):
    for now, heard, is_lost in ((2.9, {}, False), (3, {}, True), (3, {2: 3}, False), (4, {2: 3}, True)):
        group.now, group.heard = now, heard
        assert group.watch.cannot_commit == is_lost


def test_a_caller_checks_again_at_its_deadline_and_fails_then(group):
    began = group.now - CONFIG.request_timeout
    assert [group.watch.next_check_in(began + left) for left in (0.5, 0.0001)] == [0.5, 0.001]
    with pytest.raises(NoQuorum):
        group.watch.next_check_in(began)


@pytest.mark.parametrize(("own_time", "write_ms", "yields"), [(2, 450, True), (2, 500, False)])
def test_a_leader_yields_only_to_much_quicker_disks(group, own_time, write_ms, yields):
    group.disk.current_write_time, group.timings.report.write_ms = own_time, 9000
    group.reports = dict.fromkeys((2, 3), MemberTimings(write_ms=write_ms))
    assert bool(group.watch.quicker_member()) == yields


def test_a_quicker_member_needs_only_the_entry_that_the_leader_is_writing(writing_leader, monkeypatch):
    group = Group(writing_leader, monkeypatch)
    group.disk.current_write_time = 8
    writing_leader.propose([Entry()])
    receive(writing_leader, 2, "APPEND_RESPONSE", term=1, index=3)
    assert (group.watch.quicker_member().node_id, group.watch.members[1].behind) == ("m2", 0)
    receive(writing_leader, 2, "HEARTBEAT", term=2)
    assert group.watch.quicker_member() is None


def test_a_removal_is_reported_before_a_conflict_and_that_before_a_failed_disk(group):
    group.disk.problem, group.watch.conflict = "EIO", "conflict"
    assert str(group.watch.error()) == "conflict"
    group.watch.removal = "removed"
    assert str(group.watch.error()) == "removed"
