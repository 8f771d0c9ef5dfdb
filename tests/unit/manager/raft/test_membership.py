import pytest

from flota.manager.raft.membership import MembershipError, apply_change, apply_if_possible, find, may_vote
from flota.v1.raft_pb2 import ConfChange, Member
from tests.unit.manager.raft.cores import change, configuration

JOINT = apply_change(configuration(), change(add_voter=4, add_learner=3))
WITHOUT_3 = apply_change(configuration(), change(remove=3))


@pytest.mark.parametrize(
    ("conf", "invalid", "reason"),
    [
        (JOINT, change(remove=2), "joint already"),
        (configuration(), change(), "not joint"),
        (configuration([1]), change(add_learner=1), "last voter"),
        (WITHOUT_3, change(add_learner=3), "must join under a new id"),
    ],
)
def test_an_invalid_change_leaves_the_configuration_as_it_is(conf, invalid, reason):
    with pytest.raises(MembershipError, match=reason):
        apply_change(conf, invalid)
    assert apply_if_possible(conf, invalid) is conf


def test_a_removal_can_be_repeated():
    conf = apply_change(WITHOUT_3, change(remove=3))
    assert (conf.voters, conf.learners, find(conf, 3)) == ([1, 2], [], None)


def test_a_demoted_voter_votes_until_the_joint_configuration_is_left():
    joint = apply_change(configuration(), change(add_voter=4, add_learner=3))
    assert (may_vote(joint, 3), joint.learners) == (True, [])
    left = apply_change(joint, change())
    assert (may_vote(left, 3), left.learners) == (False, [3])


def test_a_new_address_changes_one_member_and_needs_no_joint_configuration():
    moved = change(add_learner=4)
    moved.changes.add(type=ConfChange.TYPE_UPDATE, member=Member(raft_id=2, address="new:2377"))
    conf = apply_change(configuration(), moved)
    assert [member.address for member in conf.members] == ["m1:2377", "new:2377", "m3:2377", ""]
    assert (conf.voters, conf.voters_outgoing) == ([1, 2, 3], [])


@pytest.mark.parametrize("details", [{}, {"node_id": "new"}, {"address": "new:2377"}])
def test_a_promotion_keeps_the_members_details_unless_it_has_its_own(details):
    before = configuration(learners=[4])
    promotion = change(add_voter=4)
    promotion.changes[0].member.MergeFrom(Member(**details))
    expected = Member(raft_id=4, **details) if details else find(before, 4)
    assert apply_change(before, promotion).members == [*before.members[:3], expected]


def test_leaving_a_joint_configuration_leaves_no_trace_of_it():
    left = apply_change(apply_change(configuration(), change(remove=2, add_learner=3)), change())
    expected = configuration([1], [3])
    expected.removed.append(2)
    assert left == expected


def test_the_last_step_for_a_member_counts():
    assert not apply_change(configuration(), change(add_learner=3, add_voter=3)).learners_next


def test_only_the_newest_removals_are_remembered():
    conf = configuration()
    conf.removed.extend(range(10, 1010))
    assert apply_change(conf, change(remove=3)).removed == [*range(11, 1010), 3]
