"""How a member starts and stops, and what it tells its watchers."""

import asyncio

import pytest

from flota.manager.raft.core import Role
from flota.manager.raft.interface import MembershipRefused, ProposalDropped, RaftConfig
from flota.manager.raft.storage import Storage
from flota.specs.rules.cluster import MAX_LEASE
from flota.v1.raft_pb2 import ConfState, Member
from tests.unit.manager.raft.cores import configuration
from tests.unit.manager.raft.driver import NEW_ID, begin, conf_entry, driven, failing, follow, settle
from tests.unit.manager.raft.transcript import FixedTimeouts


@driven
async def test_a_new_group_begins_at_the_given_index_and_survives_a_restart(driver):
    node = await driver.open(first_index=50)
    assert await node.propose(b"a") == (52, b"a")
    await driver.open(address="new:2377", join="ignored:2377")
    assert (driver.state.values, driver.node.led_term, driver.peers.joins) == ([b"a"], 3, [])
    assert Storage.member_of(driver.directory) == Member(raft_id=node.raft.id, node_id="m1", address="new:2377")


@driven
async def test_a_joiner_waits_for_its_server_and_connects_to_the_members(driver):
    served = asyncio.Event()
    opening = await begin(driver.open(join="m2:2377", served=served.wait()))
    assert driver.peers.joins == []
    served.set()
    assert (await opening).raft.id == Storage.member_of(driver.directory).raft_id == NEW_ID
    assert (driver.peers.joins, driver.peers.addresses()) == ([("m2:2377", "m1:2377", 0)], ["m2:2377", "m3:2377"])
    with pytest.raises(MembershipRefused, match="has not received"):
        await driver.open(force_new_cluster=True)
    with failing(Storage, "save_member"):
        await driver.open()


@pytest.mark.parametrize("voters", [{"voters": [1, 2]}, {"voters": [1], "voters_outgoing": [1, 2]}])
@driven
async def test_a_member_with_other_voters_campaigns_only_after_its_election_timeout(driver, voters):
    await driver.start(ConfState(members=configuration([1, 2]).members, **voters))
    await asyncio.sleep(0.58)
    assert not driver.peers.sent
    await asyncio.sleep(0.03)
    assert driver.peers.take("PRE_VOTE")


@driven
async def test_timers_that_are_shorter_than_a_tick_are_rounded_up(driver):
    config = (await driver.start(config=RaftConfig(tick=10))).raft.config
    assert (config.heartbeat_ticks, config.election_ticks) == (1, 2)


@driven
async def test_a_crashed_member_sends_nothing_more_and_releases_callers_and_threads(driver):
    node = await driver.lead()
    leadership = await follow(node.leadership())
    await driver.crash()
    driver.peers.sent.clear()
    await asyncio.sleep(1)
    assert (leadership, driver.peers.sent, driver.peers.servicer.receiver) == ([True, None], [], None)
    assert driver.disk.is_shut_down


@driven
async def test_a_defect_in_the_state_machine_ends_the_leadership(driver):
    node = await driver.lead()
    leadership = await follow(node.leadership())
    driver.state.apply = lambda *_: 1 / 0
    with pytest.raises(ProposalDropped, match="stopping"):
        await node.propose(b"a")
    await settle()
    assert (leadership, node.is_leader) == ([True, None], False)
    assert driver.errors.pop()
    await node.renew_keys(None)


@pytest.mark.parametrize("is_removed", [False, True])
@driven
async def test_a_stopping_leader_hands_over_unless_it_was_removed(driver, is_removed):
    node = await driver.lead()
    driver.node = None
    if is_removed:
        node.mark_removed("removed")
    stopping = await begin(node.stop())
    assert bool(driver.peers.take("TIMEOUT_NOW")) != is_removed
    await stopping
    assert driver.disk.is_shut_down


@driven
async def test_a_member_leads_only_once_its_first_entry_is_applied(driver):
    node = await driver.start()
    leadership, waiting = await follow(node.leadership()), await begin(node.wait_for_leader())
    driver.peers.ignoring = {"APPEND"}
    await driver.receive(2, "TIMEOUT_NOW")
    assert (leadership, waiting.done(), node.last_outage) == ([False], False, None)
    await driver.receive(2, "APPEND_RESPONSE", term=2, index=2)
    assert (leadership, waiting.result()) == ([False, True], "")
    await asyncio.sleep(0.2)
    assert [driver.metric(name) for name in ("is_leader", "term", "commit_index", "applied_index")] == [1, 2, 2, 2]
    await driver.receive(2, "HEARTBEAT", term=3)
    assert (leadership, node.last_outage, driver.metric("is_leader")) == ([False, True, False], None, 0)


@driven
async def test_watchers_learn_at_once_of_a_leader_a_new_group_and_a_removal(driver):
    node = await driver.start()
    leaders, groups, problems = [await follow(watch()) for watch in (node.leaders, node.groups, node.problems)]
    await driver.append()
    await driver.append(conf_entry(remove=3), commit=2)
    assert (leaders, list(map(len, groups)), problems) == (["", "m2:2377"], [3, 2], [""])
    assert driver.peers.addresses() == ["m2:2377"]
    node.mark_removed("removed")
    await settle()
    assert problems == ["", "this node was removed from the swarm's managers"]


@driven
async def test_the_quorum_is_reported_when_it_may_have_ended_and_then_with_every_tick(driver):
    node = await driver.lead()
    await asyncio.sleep(1)
    driver.peers.lose(2, 3)
    seen = await follow(node.watch_quorum())
    await asyncio.sleep(0.92)
    assert seen == [True, False, False, False]


@driven
async def test_a_learner_waits_for_its_promotion(driver):
    node = await driver.start(configuration([2], [1]))
    waiting = await begin(node.wait_until_voter())
    assert not waiting.done()
    await driver.append(conf_entry(add_voter=1), commit=2)
    assert waiting.done()


@driven
async def test_the_leaderless_time_is_never_overstated(driver):
    node = await driver.lead()
    for ticks, lease, seconds in ((0, 0, 0), (21, 0, 1), (21, 0.1, 1 - MAX_LEASE)):
        node.raft.leaderless_ticks = ticks
        driver.configure(lease=lease)
        assert node.leaderless_seconds == seconds


@driven
async def test_a_member_connects_back_to_an_unknown_sender_but_not_to_a_removed_one(driver):
    conf = configuration()
    conf.removed.append(4)
    node = await driver.start(conf)
    for id in (3, 4, 5):
        node.add_sender(Member(raft_id=id, address=f"new{id}:2377"))
    assert driver.peers.addresses() == ["m2:2377", "m3:2377", "new5:2377"]


@driven
async def test_a_leader_sends_a_heartbeat_as_soon_as_a_stream_opens_in_either_direction(driver):
    node = await driver.lead()
    for connect in (node.connected, lambda: node.add_sender(node.raft.conf.members[1])):
        connect()
        await settle()
        assert driver.peers.take("HEARTBEAT")


@driven
async def test_a_suspended_member_extends_its_timeouts_and_blames_no_other_member(driver):
    node = await driver.start(configuration([1, 2]))
    await asyncio.sleep(0.3)
    assert node.raft.lag_ticks == 0
    driver.peers.last_contact = lambda id: 0.3
    asyncio.get_running_loop().jump(1.32)
    await settle()
    assert (node.timings.report.lag_ms, node.raft.lag_ticks, node.raft.role) == (1000, 40, Role.FOLLOWER)
    assert node.quorum.has_contact_with("m2:2377", within=0.1)


@driven
async def test_the_election_timeout_counts_from_the_arrival_of_a_message(driver):
    await driver.start()
    await asyncio.sleep(0.21)
    await driver.append()
    await asyncio.sleep(0.56)
    assert not driver.peers.take("PRE_VOTE")
    await asyncio.sleep(0.04)
    assert driver.peers.take("PRE_VOTE")


@driven
async def test_no_member_gets_the_id_that_stands_for_none(driver):
    driver.patch.setattr(FixedTimeouts, "getrandbits", lambda *_: 0)
    assert (await driver.open()).is_leader
    assert driver.node.raft.id


@driven
async def test_a_slow_watcher_learns_that_leadership_was_lost_in_between(driver):
    leadership = (await driver.lead()).leadership()
    assert await anext(leadership)
    await driver.receive(2, "TIMEOUT_NOW", term=3)
    assert await follow(leadership) == [False, True]


@driven
async def test_a_member_that_has_applied_its_removal_answers_nothing(driver):
    node = await driver.start()
    await driver.append(conf_entry(remove=1), commit=2)
    driver.peers.sent.clear()
    await driver.receive(2, "HEARTBEAT", term=3)
    assert (node.removed.is_set(), driver.peers.sent) == (True, [])


@driven
async def test_a_crash_leaves_no_task_and_no_delayed_message(driver):
    before = asyncio.all_tasks()
    node = await driver.lead()
    await node.propose(b"a")
    await settle()
    driver.peers.sent.clear()
    await driver.crash()
    assert asyncio.all_tasks() == before
    await node.renew_keys(None)
    await asyncio.sleep(1)
    assert driver.peers.sent == []


@driven
async def test_a_member_that_starts_long_after_the_boot_gives_the_others_time(driver):
    await asyncio.sleep(20)
    node = await driver.start()
    driver.peers.last_contact = lambda id: float("-inf")
    await asyncio.sleep(2)
    assert node.commit_error is None


@driven
async def test_watchers_learn_of_a_step_down_that_sends_and_writes_nothing(driver):
    leadership = await follow((await driver.lead()).leadership())
    driver.peers.lose(2, 3)
    await asyncio.sleep(2 * driver.node.config.election + 0.05)
    assert leadership == [True, False]
