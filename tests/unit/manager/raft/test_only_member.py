"""A group's only member does not tick while it is idle, and ticks whenever time matters again."""

import asyncio

from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import ConfChange, Member
from tests.unit.manager.raft.driver import begin, driven, failing, follow


async def idle_member(driver):
    node = await driver.open()
    await asyncio.sleep(1)
    return node


@driven
async def test_an_idle_member_neither_ticks_nor_polls_its_quorum(driver):
    node, ticks = await idle_member(driver), []
    driver.patch.setattr(node.raft, "tick", lambda: ticks.append(None))
    seen = await follow(node.watch_quorum())
    await node.read_barrier()
    await asyncio.sleep(20)
    assert (ticks, seen) == ([], [True])


@driven
async def test_the_metrics_follow_a_write(driver):
    node = await idle_member(driver)
    index, _ = await node.propose(b"a")
    await asyncio.sleep(0.2)
    assert driver.metric("commit_index") == driver.metric("applied_index") == index


@driven
async def test_a_second_member_gets_heartbeats_and_its_loss_is_noticed(driver):
    node = await idle_member(driver)
    seen = await follow(node.watch_quorum())
    added = ConfChange.Change(type="TYPE_ADD_VOTER", member=Member(raft_id=2, node_id="m2", address="m2:2377"))
    await node.propose_conf_change(ConfChange(changes=[added]))
    await asyncio.sleep(5)
    assert len(driver.peers.take("HEARTBEAT")) >= 5 // node.config.heartbeat
    assert all(seen)
    driver.peers.lose(2)
    await asyncio.sleep(1.5)
    assert (node.is_leader, seen[-1]) == (False, False)


@driven
async def test_a_slow_write_is_reported_while_it_lasts_and_then_fades(driver):
    node = await idle_member(driver)
    driver.deadline.reschedule(None)
    driver.disk.write_time = 3
    await begin(node.propose(b"a"))
    await asyncio.sleep(2.5)
    assert node.members[0].write_time > 2
    await asyncio.sleep(90)
    assert node.members[0].write_time == 0


@driven
async def test_a_failed_disk_is_reported_at_once_and_so_is_its_recovery(driver):
    node = await idle_member(driver)
    seen = await follow(node.watch_quorum())
    with failing(Storage, "persist"):
        proposal = await begin(node.propose(b"a"))
        assert proposal.exception()
        assert seen[-1] is False
    await asyncio.sleep(1)
    assert seen[-1] is True
