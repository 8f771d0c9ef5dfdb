"""Joins, removals and leadership transfers of the real driver, on virtual time."""

import asyncio

import pytest

from flota.manager.raft.interface import MembershipRefused, NotLeader, RaftError
from flota.rpc.errors import InvalidArgument
from flota.v1.raft_pb2 import ConfChange, Member
from tests.simulation.raft.storm import OF_NO_INTEREST as DATA


def voters(node):
    return sorted(member.node_id for member in node.members if member.voter)


def test_a_follower_refers_every_change_to_the_leader(play):
    async def story(world, _):
        follower = world.nodes["m2"]
        for request in (
            follower.changes.join("m9", "m9", 0),
            follower.remove_member("m9"),
            follower.transfer_leadership(),
        ):
            with pytest.raises(NotLeader, match="the leader is at m1"):
                await request

    play(story)


def test_a_node_joins_only_with_its_own_address_and_raft_id(play):
    async def story(world, leader):
        with pytest.raises(InvalidArgument, match=r"another node \(m3\) answers"):
            await leader.changes.join("m2", "m3", 0)
        with pytest.raises(InvalidArgument, match="belongs to m3"):
            await leader.changes.join("m2", "m2", world.nodes["m3"].id)
        own_id = world.nodes["m2"].id
        assert (await leader.changes.join("", "m2", own_id)).raft_id == own_id
        assert voters(leader) == ["m1", "m2", "m3"]

    play(story)


def test_a_node_that_joins_again_replaces_its_former_member(play):
    async def story(world, leader):
        former_id = world.nodes["m3"].id
        await leader.changes.join("m3", "m3", 0)
        await asyncio.sleep(3)
        assert leader.raft.conf.removed == [former_id]
        assert voters(leader) == ["m1", "m2"]

    play(story)


def test_the_last_manager_can_neither_leave_nor_hand_over(play):
    async def story(_, leader):
        with pytest.raises(MembershipRefused, match="the last manager"):
            await leader.remove_member("m1")
        with pytest.raises(RaftError, match="no other manager"):
            await leader.transfer_leadership()

    play(story, size=1)


def test_a_removal_that_would_end_the_quorum_is_refused_at_once(play):
    async def story(world, leader):
        await world.crash("m3")
        async with asyncio.timeout(0.5):
            with pytest.raises(MembershipRefused, match="bring m3 back first"):
                await leader.remove_member("m2")
            await leader.remove_member("m3")
        assert voters(leader) == ["m1", "m2"]

    play(story)


def test_a_removal_does_not_count_on_a_paused_member(play):
    async def story(world, leader):
        pause = asyncio.create_task(world.pause("m3", 20))
        with pytest.raises(MembershipRefused, match="bring m3 back first"):
            await leader.remove_member("m2")
        await pause

    play(story)


def test_a_change_waits_for_the_one_in_flight(play):
    async def story(world, leader):
        world.slow_down_disks(0.1, 0.1)
        step = ConfChange.Change(type=ConfChange.TYPE_ADD_LEARNER, member=Member(raft_id=9, node_id="m9", address="m9"))
        await asyncio.gather(leader.propose_conf_change(ConfChange(changes=[step])), leader.remove_member("m3"))
        assert [member.node_id for member in leader.members] == ["m1", "m2", "m9"]

    play(story)


def test_a_removed_leader_stops_taking_part(play):
    async def story(world, leader):
        await leader.remove_member("m1")
        assert leader.removed.is_set()
        await world.until(world.leader, 3)
        assert voters(world.leader()) == ["m2", "m3"]

    play(story)


def test_a_member_that_is_told_of_its_removal_neither_leads_nor_follows(play):
    async def story(world, leader):
        term = leader.raft.term
        leader.mark_removed("removed")
        assert not leader.is_leader
        await world.until(world.leader, 3)
        assert leader.raft.term == term

    play(story)


@pytest.mark.parametrize("name", ["m2", "m3"])
def test_leadership_goes_to_the_named_member(play, name):
    async def story(world, leader):
        for invalid in ("m1", "m9"):
            with pytest.raises(RaftError, match=f"{invalid} is not a manager that could lead"):
                await leader.transfer_leadership(invalid)
        world.slow_down_disks(1.5, 1.5)
        await leader.propose(DATA)
        await leader.transfer_leadership(name)
        assert await leader.wait_for_leader() == name
        await leader.finish_transfer()

    play(story)


def test_a_transfer_to_a_dead_member_fails_and_the_leader_continues(play):
    async def story(world, leader):
        await world.crash("m2")
        async with asyncio.timeout(5):
            with pytest.raises(RaftError, match="in time"):
                await leader.transfer_leadership("m2")
        await leader.propose(DATA)

    play(story)


def test_an_idle_group_commits_nothing(play):
    async def story(_, leader):
        last_index = leader.raft.log.last_index
        await asyncio.sleep(3)
        assert leader.raft.log.last_index == last_index

    play(story)


def test_a_membership_change_is_reported_until_it_is_applied(play):
    async def story(world, leader):
        world.slow_down_disks(0.2, 0.2)
        removal = asyncio.create_task(leader.remove_member("m3"))
        await world.until(lambda: leader.raft.is_changing_membership, 3)
        await removal
        assert not leader.raft.is_changing_membership

    play(story)


def test_a_removal_ends_when_its_leader_is_deposed(play):
    async def story(world, leader):
        pause = asyncio.create_task(world.pause("m3", 20))
        removal = asyncio.create_task(leader.remove_member("m2"))
        await asyncio.sleep(0.05)
        await leader.transfer_leadership("m2")
        with pytest.raises(NotLeader):
            await removal
        await pause

    play(story)
