"""The core's timers, and its answers to late, repeated and misplaced input, which random histories rarely produce."""

from random import Random

import pytest

from flota.manager.raft.core import TRANSFER, Config, NotLeader, ProposalRefused, Raft, Role, TooMuchInFlight
from flota.manager.raft.log import RaftLog
from flota.manager.raft.membership import MembershipError
from flota.manager.raft.progress import ProgressState
from flota.v1.raft_pb2 import Entry, HardState, RaftMessage, SnapshotMeta
from tests.unit.manager.raft.cores import change, configuration, follower, leader, receive, replicate, sent, tick


def kinds(raft):
    return [(RaftMessage.Type.Name(message.type).removeprefix("TYPE_"), message.to) for message in sent(raft)]


def ticks_until_pre_vote(raft):
    sent(raft)
    for ticks in range(1, 500):
        raft.tick()
        if any(kind == "PRE_VOTE" for kind, _ in kinds(raft)):
            return ticks
    return None


def test_a_follower_sleeps_until_just_before_its_election_timeout():
    raft = follower(heartbeat_ticks=3)
    assert raft.quiet_ticks == 3
    tick(raft, 7)
    assert raft.quiet_ticks == 2


def test_a_leader_sleeps_until_its_next_heartbeat():
    raft = leader(heartbeat_ticks=3)
    raft.tick()
    assert (raft.quiet_ticks, kinds(raft)) == (2, [])
    tick(raft, 2)
    assert kinds(raft) == [("HEARTBEAT", 2), ("HEARTBEAT", 3)]


def test_only_a_member_that_has_voted_allows_for_slow_disks():
    raft = follower()
    raft.write_ticks = 20
    assert ticks_until_pre_vote(raft) == 10
    receive(raft, 2, "VOTE", term=1)
    assert ticks_until_pre_vote(raft) == 30


@pytest.mark.parametrize(("is_granted", "role"), [(True, Role.FOLLOWER), (False, Role.PRE_CANDIDATE)])
def test_the_election_timer_waits_only_for_the_write_of_a_vote(is_granted, role):
    raft = follower()
    receive(raft, 2, "VOTE" if is_granted else "APPEND_RESPONSE", term=1)
    tick(raft, 50)
    assert raft.role is role


@pytest.mark.parametrize(
    ("write_ticks", "kind", "is_answered"), [(20, "PRE_VOTE", False), (20, "VOTE", True), (0, "PRE_VOTE", True)]
)
def test_a_pre_vote_does_not_end_an_extended_election(write_ticks, kind, is_answered):
    raft = follower()
    raft.write_ticks = write_ticks
    receive(raft, 2, "VOTE", term=1)
    sent(raft)
    receive(raft, 3, kind, term=2)
    assert bool(sent(raft)) == is_answered


@pytest.mark.parametrize(
    ("allowance", "rival", "log_term", "withdraws"),
    [
        ("lag_ticks", 3, 1, True),
        ("write_ticks", 3, 1, True),
        ("", 3, 1, False),
        ("lag_ticks", 1, 1, False),
        ("lag_ticks", 3, 0, False),
    ],
)
def test_of_two_slow_pre_candidates_the_lower_id_withdraws(allowance, rival, log_term, withdraws):
    raft = Raft(2, configuration(), RaftLog(entries=[Entry(index=1, term=1)]))
    if allowance:
        setattr(raft, allowance, 5)
    raft.campaign()
    receive(raft, rival, "PRE_VOTE", term=1, index=1, log_term=log_term)
    assert (raft.role is Role.FOLLOWER) == withdraws


def test_a_follower_ignores_candidates_only_while_it_hears_from_its_leader():
    raft = follower()
    raft.lag_ticks = 20
    receive(raft, 2, "HEARTBEAT", term=1)
    sent(raft)
    receive(raft, 3, "VOTE", term=2)
    assert (raft.term, sent(raft)) == (1, [])
    tick(raft, 10)
    receive(raft, 3, "VOTE", term=2)
    assert (raft.term, raft.voted_for, raft.leader) == (2, 3, 0)


@pytest.mark.parametrize("config", [{"promises_leases": True}, {"lease_ticks": 8}])
def test_a_started_member_withholds_its_vote_except_from_a_transferee(config):
    raft = follower(**config)
    receive(raft, 3, "VOTE", term=1)
    assert raft.term == 0
    receive(raft, 2, "APPEND_RESPONSE", term=1)
    receive(raft, 3, "VOTE", term=1)
    assert sent(raft) == []
    receive(raft, 3, "VOTE", term=1, context=TRANSFER)
    assert raft.voted_for == 3


def test_a_granted_pre_vote_of_an_earlier_round_is_not_counted():
    raft = follower()
    receive(raft, 2, "APPEND_RESPONSE", term=3)
    raft.campaign()
    receive(raft, 2, "PRE_VOTE_RESPONSE", term=3)
    receive(raft, 3, "VOTE_RESPONSE", term=3)
    assert raft.role is Role.PRE_CANDIDATE
    receive(raft, 2, "PRE_VOTE_RESPONSE", term=3, reject=True)
    receive(raft, 3, "PRE_VOTE_RESPONSE", term=3, reject=True)
    assert (raft.role, raft.term) == (Role.FOLLOWER, 3)


def test_a_candidates_own_vote_counts_only_when_that_term_is_on_disk():
    raft = follower()
    receive(raft, 2, "HEARTBEAT", term=1)
    earlier_term = raft.ready()
    receive(raft, 2, "TIMEOUT_NOW", term=1)
    receive(raft, 3, "VOTE_RESPONSE", term=2)
    raft.advance(earlier_term)
    assert raft.role is Role.CANDIDATE
    sent(raft)
    assert raft.role is Role.LEADER


def test_only_granted_votes_shorten_the_leaderless_time():
    raft = follower()
    tick(raft, 10)
    receive(raft, 2, "PRE_VOTE_RESPONSE", term=1)
    sent(raft)
    receive(raft, 3, "VOTE_RESPONSE", term=1, reject=True)
    receive(raft, 2, "VOTE_RESPONSE", term=1, silence=7)
    assert (raft.role, raft.leaderless_ticks) == (Role.LEADER, 7)


@pytest.mark.parametrize(
    ("kind", "answers"), [("HEARTBEAT", ["APPEND_RESPONSE"]), ("PRE_VOTE", ["PRE_VOTE_RESPONSE"]), ("VOTE", [])]
)
def test_deposed_leaders_and_pre_candidates_are_told_the_current_term(kind, answers):
    raft = follower()
    receive(raft, 2, "APPEND_RESPONSE", term=3)
    receive(raft, 3, kind, term=2)
    assert kinds(raft) == [(answer, 3) for answer in answers]


def test_neither_a_leader_nor_a_learner_nor_a_member_that_installs_a_snapshot_campaigns():
    installing = follower()
    receive(installing, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=9, term=1, conf_state=installing.conf))
    for raft in (leader(), follower(configuration([2, 3], [1])), installing):
        role = raft.role
        raft.campaign()
        receive(raft, 2, "TIMEOUT_NOW", term=raft.term)
        assert raft.role is role


@pytest.mark.parametrize("kind", ["APPEND_RESPONSE", "HEARTBEAT_RESPONSE", "TRANSFER_LEADER", "UNSPECIFIED"])
def test_a_leader_ignores_responses_of_a_former_member(kind):
    raft = leader()
    receive(raft, 9, kind, term=1)
    raft.report_unreachable(9)
    raft.report_snapshot(9, ok=True)
    assert not raft.probes(9)
    assert not raft.ready()


def test_a_follower_answers_no_request_that_is_meant_for_the_leader():
    raft = follower()
    receive(raft, 2, "APPEND", term=1, entries=[Entry(term=1, index=1)], commit=1)
    sent(raft)
    for kind in ("READ_INDEX", "TRANSFER_LEADER", "APPEND_RESPONSE", "HEARTBEAT_RESPONSE"):
        receive(raft, 3, kind, term=1)
    assert not raft.ready()
    with pytest.raises(NotLeader):
        raft.transfer_leadership(3)
    with pytest.raises(NotLeader):
        raft.propose([Entry(data=b"a")])


def test_without_a_leader_nothing_is_forwarded():
    raft = follower(forward_proposals=True)
    for request, argument in ((raft.propose, [Entry()]), (raft.read_index, b"read"), (raft.transfer_leadership, 1)):
        with pytest.raises(NotLeader):
            request(argument)


def test_a_forwarded_membership_change_is_dropped():
    raft = leader(forward_proposals=True)
    receive(raft, 2, "PROPOSE", term=1, entries=[Entry(type=Entry.TYPE_CONF_CHANGE), Entry(data=b"forwarded")])
    raft.propose([Entry(data=b"own")])
    assert [entry.data for entry in raft.ready().entries] == [b"forwarded", b"own"]


def test_only_a_valid_membership_change_is_proposed():
    raft = leader(configuration([1]))
    with pytest.raises(MembershipError, match="last voter"):
        raft.propose_conf_change(change(remove=1))
    with pytest.raises(ProposalRefused, match="not joint"):
        raft.propose_conf_change(change())
    raft.propose([Entry(data=b"a")])
    raft.propose_conf_change(change(add_learner=2))
    assert raft.log.last_index == 3


def test_a_membership_change_from_before_a_snapshot_is_not_applied_again():
    raft = follower()
    receive(raft, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=9, term=1, conf_state=raft.conf))
    assert raft.apply_conf_change(Entry(index=9, data=change(remove=3).SerializeToString())) == configuration()


def test_a_snapshot_that_arrives_during_the_installation_of_another_is_installed_too():
    raft = follower()
    receive(raft, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=5, term=1, conf_state=raft.conf))
    installing = raft.ready()
    receive(raft, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=9, term=1, conf_state=raft.conf))
    raft.advance(installing)
    assert raft.ready().snapshot.index == 9


def test_a_snapshot_of_entries_in_the_log_only_commits_them():
    raft = follower()
    receive(raft, 2, "APPEND", term=1, entries=[Entry(term=1, index=index) for index in (1, 2, 3)])
    for index in (2, 1):
        receive(raft, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=index, term=1))
        assert (raft.ready().snapshot, raft.log.committed, raft.log.last_index) == (None, 2, 3)


@pytest.mark.parametrize(("is_delivered", "next_index"), [(True, 9), (False, 2)])
def test_a_follower_is_probed_after_its_snapshot_only_if_that_was_delivered(is_delivered, next_index):
    raft = leader()
    raft.report_snapshot(2, is_delivered)
    assert not raft.probes(2)
    raft.progress[2].become_snapshot(8)
    raft.report_unreachable(2)
    assert not raft.probes(2)
    raft.report_snapshot(2, is_delivered)
    assert raft.probes(2)
    assert raft.progress[2].next == next_index


def test_a_snapshot_goes_only_to_an_active_follower_and_ends_with_its_acknowledgement():
    raft = leader()
    raft.propose([Entry(data=b"a"), Entry(data=b"b")])
    receive(raft, 2, "APPEND_RESPONSE", term=1, index=3)
    tick(raft, 10)
    sent(raft)
    raft.log.took_snapshot(SnapshotMeta(index=3, term=1))
    raft.log.compact(3)
    raft.report_unreachable(3)
    raft.propose([Entry(data=b"c")])
    assert kinds(raft) == [("APPEND", 2)]
    receive(raft, 3, "HEARTBEAT_RESPONSE", term=1)
    assert kinds(raft) == [("SNAPSHOT", 3)]
    receive(raft, 3, "APPEND_RESPONSE", term=1, index=2)
    assert (kinds(raft), raft.progress[3].state) == ([], ProgressState.SNAPSHOT)
    receive(raft, 3, "APPEND_RESPONSE", term=1, index=3)
    assert kinds(raft) == [("APPEND", 3)]
    raft.tick()
    assert [(message.commit, message.log_term) for message in sent(raft)] == [(3, 1), (3, 1)]


@pytest.mark.parametrize(("commit", "log_term", "is_lost"), [(1, 1, False), (1, 2, True), (2, 1, True)])
def test_a_follower_rejects_a_heartbeat_that_commits_an_entry_it_lacks(commit, log_term, is_lost):
    raft = follower()
    receive(raft, 2, "APPEND", term=2, entries=[Entry(term=1, index=1)])
    sent(raft)
    receive(raft, 2, "HEARTBEAT", term=2, commit=commit, log_term=log_term)
    [response] = sent(raft)
    assert (response.reject, raft.log.committed) == (is_lost, 0 if is_lost else 1)


def test_a_follower_that_has_lost_entries_is_probed_again():
    raft = leader()
    receive(raft, 2, "HEARTBEAT_RESPONSE", term=1, reject=True)
    assert (kinds(raft), raft.progress[2].match) == ([("APPEND", 2)], 0)
    raft.propose([Entry(data=b"a")])
    assert kinds(raft) == [("APPEND", 3)]


def test_a_stale_rejection_changes_nothing():
    raft = leader()
    receive(raft, 2, "APPEND_RESPONSE", term=1, index=1, reject=True)
    assert (kinds(raft), raft.probes(2)) == ([], False)


def test_leadership_is_transferred_only_to_another_voter():
    raft = leader(configuration(learners=[4]))
    raft.transfer_leadership(1)
    with pytest.raises(ProposalRefused, match="not a voter"):
        raft.transfer_leadership(4)
    assert not raft.transferee


@pytest.mark.parametrize(("responder", "timeouts"), [(2, 10), (3, 1)])
def test_a_transfer_waits_longer_for_a_transferee_that_answers(responder, timeouts):
    raft = leader()
    raft.transfer_leadership(2)
    assert kinds(raft) == [("TIMEOUT_NOW", 2)]
    for _ in range(timeouts):
        assert raft.transferee == 2
        receive(raft, responder, "HEARTBEAT_RESPONSE", term=1)
        tick(raft, 10)
    assert (raft.role, raft.transferee) == (Role.LEADER, 0)


@pytest.mark.parametrize(("removed", "transferee"), [(2, 0), (3, 2)])
def test_the_removal_of_the_transferee_ends_the_transfer(removed, transferee):
    raft = leader()
    raft.propose_conf_change(change(remove=removed))
    raft.transfer_leadership(2)
    replicate(raft)
    assert raft.transferee == transferee


def test_a_joint_configuration_is_left_only_after_a_transfer_has_ended():
    raft = leader(heartbeat_ticks=3)
    raft.propose_conf_change(change(add_voter=4, remove=3))
    raft.transfer_leadership(2)
    replicate(raft)
    assert (raft.log.last_index, raft.quiet_ticks) == (2, 1)
    tick(raft, 12)
    assert raft.log.last_index == 3


def test_a_late_append_before_the_snapshot_is_answered_with_the_commit_index():
    raft = follower()
    receive(raft, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=5, term=1, conf_state=configuration()))
    sent(raft)
    receive(raft, 2, "APPEND", term=1, index=2, log_term=1, entries=[Entry(index=3, term=1)])
    assert [(message.reject, message.index) for message in sent(raft)] == [(False, 5)]


def test_a_follower_commits_only_entries_that_an_append_has_verified():
    raft = follower()
    receive(raft, 2, "APPEND", term=1, entries=[Entry(index=index, term=1) for index in (1, 2, 3)])
    receive(raft, 3, "APPEND", term=2, index=1, log_term=1, commit=3)
    assert raft.log.committed == 1


def test_a_new_leader_proposes_no_membership_change_before_an_inherited_one_is_applied():
    raft = follower()
    inherited = Entry(index=1, term=1, type=Entry.TYPE_CONF_CHANGE, data=change(add_learner=4).SerializeToString())
    receive(raft, 2, "APPEND", term=1, entries=[inherited])
    receive(raft, 2, "TIMEOUT_NOW", term=1)
    sent(raft)
    receive(raft, 3, "VOTE_RESPONSE", term=2)
    with pytest.raises(ProposalRefused, match="in flight"):
        raft.propose_conf_change(change(remove=2))
    replicate(raft)
    raft.propose_conf_change(change(remove=2))


@pytest.mark.parametrize(("stored", "committed"), [(0, 2), (3, 3), (9, 4)])
def test_a_stored_commit_index_is_limited_to_the_log(stored, committed):
    log = RaftLog(SnapshotMeta(index=2, term=1), [Entry(index=3, term=1), Entry(index=4, term=1)])
    assert Raft(1, configuration(), log, HardState(term=1, commit=stored)).log.committed == committed


def test_election_timeouts_are_spread_below_twice_the_shortest():
    members = (Raft(1, configuration(), RaftLog(), None, Random(seed), Config(election_ticks=3)) for seed in range(20))
    assert set(map(ticks_until_pre_vote, members)) == {3, 4, 5}


def test_failed_elections_double_the_timeout_up_to_a_limit_until_there_is_a_leader():
    raft, timeouts = follower(), []
    for term in range(1, 7):
        receive(raft, 2, "VOTE", term=term)
        timeouts.append(ticks_until_pre_vote(raft))
    assert (timeouts, ticks_until_pre_vote(raft)) == ([10, 20, 40, 80, 160, 160], 10)
    raft.write_ticks, raft.lag_ticks = 20, 3
    receive(raft, 2, "VOTE", term=7)
    receive(raft, 2, "HEARTBEAT", term=7)
    assert (raft.failed_elections, ticks_until_pre_vote(raft), raft.leader) == (0, 13, 0)


def test_a_vote_restarts_the_election_timer_but_a_pre_vote_does_not():
    for kind, term, ticks in (("VOTE", 1, 10), ("PRE_VOTE", 2, 4)):
        raft = follower()
        receive(raft, 2, "APPEND_RESPONSE", term=1)
        tick(raft, 6)
        receive(raft, 2, kind, term=term)
        assert [message.silence for message in sent(raft)] == [6 if kind == "VOTE" else 0]
        assert ticks_until_pre_vote(raft) == ticks


def test_the_election_timer_starts_when_the_vote_is_on_disk():
    raft = follower()
    receive(raft, 2, "VOTE", term=1)
    tick(raft, 7)
    assert ticks_until_pre_vote(raft) == 10


def test_a_pre_candidate_that_withdraws_after_a_failed_election_waits_longer():
    raft = follower()
    for term in (1, 2):
        receive(raft, 2, "APPEND_RESPONSE", term=term)
    raft.campaign()
    receive(raft, 3, "PRE_VOTE", term=3)
    assert ticks_until_pre_vote(raft) == 20


def test_an_extended_election_ends_also_for_a_member_that_cannot_campaign():
    raft = follower(configuration([2, 3], [1]))
    raft.write_ticks = 5
    receive(raft, 2, "VOTE", term=1)
    sent(raft)
    tick(raft, 15)
    receive(raft, 3, "PRE_VOTE", term=2)
    assert (kinds(raft), raft.quiet_ticks) == ([("PRE_VOTE_RESPONSE", 3)], 1)


@pytest.mark.parametrize(("kind", "context"), [("VOTE", TRANSFER), ("PRE_VOTE", b"")])
def test_a_member_supports_one_candidate_in_a_term(kind, context):
    raft = follower()
    receive(raft, 2, "VOTE", term=1)
    receive(raft, 3, kind, term=1, context=context)
    assert ([message.reject for message in sent(raft)], raft.voted_for) == ([False, True], 2)


def test_each_round_of_pre_votes_is_counted_afresh():
    raft = follower(configuration(range(1, 6)))
    for voter in (2, 3):
        raft.campaign()
        receive(raft, voter, "PRE_VOTE_RESPONSE", term=1)
    assert raft.role is Role.PRE_CANDIDATE


def test_a_message_of_the_leader_renews_the_promise_not_to_vote_also_for_later_terms():
    raft = follower(promises_leases=True)
    tick(raft, 9)
    receive(raft, 2, "HEARTBEAT", term=1)
    receive(raft, 3, "APPEND_RESPONSE", term=2)
    for ticks, voted_for in ((9, 0), (1, 3)):
        tick(raft, ticks)
        receive(raft, 3, "VOTE", term=3)
        assert raft.voted_for == voted_for


def test_a_leader_checks_its_quorum_later_after_a_failed_election_and_with_lag():
    raft = follower(heartbeat_ticks=50)
    receive(raft, 2, "TIMEOUT_NOW", term=1)
    sent(raft)
    receive(raft, 2, "VOTE_RESPONSE", term=2)
    raft.lag_ticks = 2
    assert (raft.failed_elections, raft.quiet_ticks) == (0, 22)
    tick(raft, 33)
    assert raft.role is Role.LEADER
    raft.tick()
    assert raft.role is Role.FOLLOWER


@pytest.mark.parametrize("kind", ["APPEND_RESPONSE", "HEARTBEAT_RESPONSE"])
def test_any_response_keeps_a_leader_which_sends_one_heartbeat_per_interval(kind):
    raft = leader(heartbeat_ticks=5)
    for _ in range(3):
        receive(raft, 2, kind, term=1)
        tick(raft, 10)
    assert kinds(raft) == [("HEARTBEAT", 2), ("HEARTBEAT", 3)] * 6


def test_a_second_transfer_gets_its_own_timeout():
    raft = leader()
    raft.transfer_leadership(2)
    receive(raft, 2, "HEARTBEAT_RESPONSE", term=1)
    assert kinds(raft) == [("TIMEOUT_NOW", 2)] * 2
    tick(raft, 5)
    raft.transfer_leadership(3)
    tick(raft, 9)
    assert raft.transferee == 3
    raft.tick()
    assert not raft.transferee


def test_a_lease_ends_with_a_membership_change_and_with_its_term():
    raft = leader(lease_ticks=8)
    receive(raft, 2, "HEARTBEAT_RESPONSE", term=1, context=raft.begin_round().to_bytes(8))
    raft.propose_conf_change(change(add_voter=4))
    assert raft.has_lease
    replicate(raft)
    assert not raft.has_lease
    receive(raft, 2, "HEARTBEAT", term=2)
    assert raft.respondents(1) == {1}


def test_the_membership_is_changing_until_a_joint_configuration_is_left():
    raft, joint = leader(), change(add_voter=4, remove=3)
    joint.explicit_leave = True
    for step in (joint, change()):
        raft.propose_conf_change(step)
        assert raft.is_changing_membership
        replicate(raft)
        assert raft.is_changing_membership == (step is joint)


def test_a_removal_commits_the_entries_that_waited_for_the_removed_member():
    raft = leader(configuration([1, 2], [3]))
    raft.propose_conf_change(change(remove=2))
    raft.propose([Entry()])
    sent(raft)
    receive(raft, 2, "APPEND_RESPONSE", term=1, index=2)
    assert [message.commit for message in sent(raft) if message.to == 3] == [2, 3]


def test_exactly_the_uncommitted_bytes_of_this_term_count_towards_the_limit():
    raft = follower(max_uncommitted_bytes=10)
    receive(raft, 2, "APPEND", term=1, entries=[Entry(index=1, term=1, data=bytes(5))])
    receive(raft, 2, "TIMEOUT_NOW", term=1)
    sent(raft)
    receive(raft, 2, "VOTE_RESPONSE", term=2)
    replicate(raft)
    raft.propose([Entry(data=bytes(5))])
    for index in (3, 4, 5):
        raft.propose([Entry(data=bytes(5))])
        with pytest.raises(TooMuchInFlight):
            raft.propose([Entry(data=bytes(1))])
        receive(raft, 2, "APPEND_RESPONSE", term=2, index=index)
        sent(raft)
    replicate(raft)
    raft.propose([Entry(data=bytes(11))])


def test_a_heartbeat_names_the_term_of_a_compacted_entry_or_commits_nothing():
    raft = leader()
    raft.propose([Entry(), Entry()])
    receive(raft, 2, "APPEND_RESPONSE", term=1, index=3)
    sent(raft)
    raft.log.took_snapshot(SnapshotMeta(index=3, term=1))
    raft.log.compact(3)
    for acknowledged, expected in ((0, (1, 1)), (2, (0, 0))):
        receive(raft, 3, "APPEND_RESPONSE", term=1, index=acknowledged)
        raft.tick()
        heartbeat = sent(raft)[-1]
        assert (heartbeat.commit, heartbeat.log_term) == expected


def test_late_messages_and_reports_move_no_index_back():
    raft = follower()
    receive(raft, 2, "APPEND", term=1, entries=[Entry(index=index, term=1) for index in (1, 2)], commit=2)
    sent(raft)
    for kind in ("APPEND", "HEARTBEAT"):
        receive(raft, 2, kind, term=1, index=2, log_term=1, commit=1)
    raft.applied(1)
    assert (raft.log.committed, raft.log.applied) == (2, 2)


def test_a_failed_snapshot_is_not_followed_by_an_append_before_the_next_response():
    raft = leader()
    raft.progress[2].become_snapshot(1)
    raft.report_snapshot(2, ok=False)
    raft.propose([Entry()])
    assert kinds(raft) == [("APPEND", 3)]


def test_a_slow_candidate_keeps_campaigning_when_it_grants_a_pre_vote():
    raft = follower()
    raft.lag_ticks = 5
    receive(raft, 2, "TIMEOUT_NOW")
    receive(raft, 3, "PRE_VOTE", term=2)
    assert raft.role is Role.CANDIDATE


def test_a_new_leader_counts_the_entries_on_its_own_disk():
    raft = follower()
    receive(raft, 2, "APPEND", term=1, entries=[Entry(index=1, term=1)])
    receive(raft, 2, "TIMEOUT_NOW", term=1)
    sent(raft)
    receive(raft, 2, "VOTE_RESPONSE", term=2)
    assert (raft.progress[1].match, raft.log.last_index) == (1, 2)


def test_a_joint_configuration_is_left_only_once():
    raft = leader()
    raft.propose_conf_change(change(add_voter=4, remove=3))
    replicate(raft)
    tick(raft, 3)
    assert raft.log.last_index == 3


def test_a_deposed_leader_forgets_its_followers_and_counts_from_its_step_down():
    raft = leader()
    raft.report_unreachable(2)
    tick(raft, 5)
    receive(raft, 2, "APPEND_RESPONSE", term=2)
    assert not raft.probes(2)
    tick(raft, 3)
    sent(raft)
    for index in (0, 1):
        receive(raft, 3, "VOTE", term=3, index=index, log_term=1)
    assert [(message.reject, message.silence) for message in sent(raft)] == [(True, 0), (False, 3)]


def test_the_leaderless_time_is_no_longer_than_the_candidates_own():
    raft = follower()
    tick(raft, 4)
    receive(raft, 2, "TIMEOUT_NOW")
    receive(raft, 2, "VOTE_RESPONSE", term=1, silence=50)
    assert raft.leaderless_ticks == 4


@pytest.mark.parametrize("kind", ["APPEND", "HEARTBEAT", "SNAPSHOT"])
def test_any_message_of_its_terms_leader_makes_a_candidate_follow(kind):
    raft = follower()
    receive(raft, 2, "TIMEOUT_NOW")
    receive(raft, 3, kind, term=1)
    assert (raft.role, raft.leader, raft.voted_for) == (Role.FOLLOWER, 3, 1)


@pytest.mark.parametrize(("context", "voted_for"), [(b"", 0), (TRANSFER, 3)])
def test_in_a_term_with_a_leader_only_a_transferee_gets_a_vote(context, voted_for):
    raft = follower()
    receive(raft, 2, "HEARTBEAT", term=1)
    receive(raft, 3, "VOTE", term=1, context=context)
    assert raft.voted_for == voted_for


def test_a_rejection_without_a_term_is_followed_to_its_hint():
    raft = Raft(1, configuration(), RaftLog(entries=[Entry(index=index, term=1) for index in (1, 2, 3)]))
    receive(raft, 2, "TIMEOUT_NOW", term=1)
    sent(raft)
    receive(raft, 2, "VOTE_RESPONSE", term=2)
    receive(raft, 2, "APPEND_RESPONSE", term=2, index=3, reject=True, reject_hint=2)
    assert sent(raft)[-1].index == 2


def test_only_the_number_of_a_later_round_confirms_a_read():
    raft = leader()
    earlier = raft.begin_round()
    raft.read_index(b"read")
    for context, reads in ((b"other", 0), (earlier.to_bytes(8), 0), ((earlier + 1).to_bytes(8), 1), (b"", 0)):
        receive(raft, 2, "HEARTBEAT_RESPONSE", term=1, context=context)
        assert len(raft.take_reads()) == reads


def test_a_transferee_forgets_its_leader_when_it_campaigns():
    raft = follower()
    for kind in ("HEARTBEAT", "TIMEOUT_NOW"):
        receive(raft, 2, kind, term=1)
    assert (raft.term, raft.leader) == (2, 0)


@pytest.mark.parametrize(("index", "log_term", "voted_for"), [(1, 3, 2), (9, 1, 0), (1, 2, 0), (2, 2, 2)])
def test_a_candidates_last_term_counts_before_the_length_of_its_log(index, log_term, voted_for):
    raft = Raft(1, configuration(), RaftLog(SnapshotMeta(index=2, term=2)))
    receive(raft, 2, "VOTE", term=4, index=index, log_term=log_term)
    assert raft.voted_for == voted_for


def test_a_heartbeat_does_not_commit_what_only_its_receiver_has():
    raft = leader(configuration(range(1, 6)))
    raft.propose([Entry()])
    receive(raft, 2, "APPEND_RESPONSE", term=1, index=2)
    raft.tick()
    assert {message.commit for message in sent(raft)} == {1}


def test_a_repeated_append_keeps_the_entries_that_followed_it():
    raft, entries = follower(), [Entry(index=index, term=7) for index in (1, 2, 3)]
    for count in (3, 1):
        receive(raft, 2, "APPEND", term=7, entries=entries[:count])
    assert raft.ready().entries == entries


def test_a_follower_with_an_applied_entry_of_its_term_does_not_lead():
    raft = follower()
    receive(raft, 2, "APPEND", term=1, entries=[Entry(index=1, term=1)], commit=1)
    sent(raft)
    assert not raft.leads


def test_a_joint_configuration_is_left_at_once_but_only_with_the_outgoing_majority():
    raft = leader(configuration([1, 2]))
    raft.propose_conf_change(change(add_voter=3, remove=2))
    replicate(raft)
    for member, committed in ((3, 2), (2, 3)):
        receive(raft, member, "APPEND_RESPONSE", term=1, index=3)
        assert raft.log.committed == committed


def test_a_restarted_single_voter_serves_no_read_before_its_election():
    log = RaftLog(entries=[Entry(index=index, term=1) for index in (1, 2)])
    raft = Raft(1, configuration([1], [2]), log, HardState(term=1, commit=1))
    receive(raft, 2, "READ_INDEX", term=1)
    assert sent(raft) == []


def test_a_committed_change_that_is_invalid_changes_nothing():
    raft = leader()
    assert raft.apply_conf_change(Entry(index=2, data=change().SerializeToString())) == configuration()
    assert sent(raft) == []
