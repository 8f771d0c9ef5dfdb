"""What a running member writes before it answers, and what it does while its disk is slow, full or broken."""

import asyncio
import threading
from dataclasses import replace

import pytest

from flota.manager.raft import disk_reserve
from flota.manager.raft.interface import NoQuorum
from flota.manager.raft.log_writer import BlockingThread
from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import Entry, MemberTimings
from tests.unit.manager.raft.cores import configuration
from tests.unit.manager.raft.driver import begin, conf_entry, driven, failing, follow


@driven
async def test_a_term_a_vote_and_an_entry_are_each_on_disk_before_the_answer(driver):
    await driver.start()
    driver.disk.write_time = 0.02
    for kind, fields in (
        ("VOTE", {}),
        ("VOTE", {"index": 1, "log_term": 1}),
        ("APPEND", {"index": 1, "log_term": 1, "entries": [Entry(index=2, term=2)]}),
    ):
        await driver.receive(2, kind, term=2, context=b"transfer", **fields)
        assert not driver.peers.sent
        await asyncio.sleep(0.02)
        assert driver.peers.take(f"{kind}_RESPONSE")
    await driver.append(commit=2)
    await asyncio.sleep(0.02)
    assert driver.metric("sync_seconds_sum") == pytest.approx(0.06)
    raft = (await driver.open()).raft
    assert (raft.term, raft.voted_for, raft.log.last_index) == (2, 2, 2)


@driven
async def test_a_membership_change_is_applied_only_once_its_commit_is_on_disk(driver):
    node = await driver.start()
    await driver.append(conf_entry(remove=3))
    driver.disk.write_time = 0.02
    await driver.append(commit=2)
    assert len(node.members) == 3
    await asyncio.sleep(0.02)
    assert len(node.members) == 2
    assert (await driver.open()).raft.log.committed == 2


@pytest.mark.parametrize(("commit", "at_once"), [(2, 1), (3, 2), (4, 2), (5, 2)])
@driven
async def test_committed_entries_that_are_on_disk_do_not_wait_for_the_next_write(driver, commit, at_once):
    await driver.start()
    await driver.append(Entry(data=b"2"), Entry(data=b"3"))
    driver.disk.write_time = 0.02
    await driver.append(Entry(data=b"4"), Entry(data=b"5"), commit=commit)
    assert len(driver.state.values) == at_once
    await asyncio.sleep(0.02)
    assert len(driver.state.values) == commit - 1


@driven
async def test_a_follower_applies_and_answers_heartbeats_while_it_writes_a_new_term(driver):
    await driver.start()
    await driver.append(Entry(data=b"a"))
    driver.disk.write_time = 1
    await driver.append(commit=2, term=3)
    await driver.receive(2, "HEARTBEAT", term=3)
    assert driver.state.values == [b"a"]
    assert driver.peers.take("HEARTBEAT_RESPONSE")


@driven
async def test_a_leader_batches_behind_a_quick_write_but_does_not_wait_for_a_slow_one(driver):
    node = await driver.lead()
    leadership = await follow(node.leadership())
    await asyncio.sleep(0.15)
    driver.disk.write_time = 1
    for data in (b"a", b"b"):
        await begin(node.propose(data))
    assert node.raft.log.last_index == 3
    await asyncio.sleep(0.05)
    assert (await begin(node.propose(b"c"))).result() == (5, b"c")
    assert (await begin(node.read_barrier())).done()
    await driver.receive(2, "HEARTBEAT", term=3)
    assert leadership == [True, False]


@driven
async def test_a_slow_write_extends_elections_while_it_lasts_and_afterwards(driver):
    node = await driver.open()
    driver.disk.write_time = 0.52
    await begin(node.propose(b"a"))
    await asyncio.sleep(0.3)
    assert node.timings.report.write_ms == 250
    await asyncio.sleep(1)
    assert (node.timings.report.write_ms, node.raft.write_ticks) == (500, 20)


@driven
async def test_a_leader_with_a_failed_disk_sends_nothing_and_retries_until_it_can_write(driver):
    node = await driver.lead()
    problems = await follow(node.problems())
    with failing(Storage, "persist"):
        assert isinstance((await begin(node.propose(b"a"))).exception(), NoQuorum)
        driver.peers.sent.clear()
        driver.disk.write_time = 0.3
        await asyncio.sleep(0.9)
    assert (driver.peers.sent, driver.state.values, driver.metric("sync_failures_total")) == ([], [], 2)
    await asyncio.sleep(1)
    assert (problems, driver.state.values) == (["", "[Errno 5] Input/output error", ""], [b"a"])


@driven
async def test_a_retried_write_applies_no_entry_twice_and_ends_the_problem(driver):
    node = await driver.start()
    await driver.append(Entry(data=b"a"))
    problems = await follow(node.problems())
    with failing(Storage, "persist"):
        await driver.append(Entry(), commit=2)
    await asyncio.sleep(0.5)
    assert (driver.state.values, list(map(bool, problems))) == ([b"a"], [False, True, False])


@driven
async def test_a_failed_transfer_to_a_quicker_disk_is_not_repeated_at_once(driver):
    node = await driver.lead()
    asyncio.get_running_loop().jump(20)
    driver.peers.servicer.timings = {2: MemberTimings(), 3: MemberTimings()}
    driver.patch.setattr(node.timings, "record_lag", lambda _: None)
    driver.disk.write_time = 30
    await node.propose(b"a")
    await asyncio.sleep(1.7)
    driver.peers.ignoring = {2}
    await asyncio.sleep(1.2)
    assert [sent.to for sent in driver.peers.take("TIMEOUT_NOW")] == [2]
    await asyncio.sleep(1)
    assert not driver.peers.take("TIMEOUT_NOW")


@driven
async def test_a_slow_disk_does_not_redirect_a_requested_transfer(driver):
    node = await driver.lead()
    driver.peers.servicer.timings = {2: MemberTimings(), 3: MemberTimings()}
    driver.disk.write_time = 30
    await node.propose(b"a")
    await begin(node.transfer_leadership("m3"))
    await asyncio.sleep(2.5)
    assert {sent.to for sent in driver.peers.take("TIMEOUT_NOW")} == {3}


@driven
async def test_a_member_with_a_full_disk_hands_over_once_it_leads_and_notices_free_space(driver):
    node = await driver.start()
    driver.patch.setattr(disk_reserve.Reserve, "refill", lambda *_: False)
    await driver.append(Entry())
    await driver.receive(2, "TIMEOUT_NOW")
    await asyncio.sleep(0.5)
    assert driver.peers.take("TIMEOUT_NOW")
    await driver.append(term=4)
    driver.patch.setattr(disk_reserve.Reserve, "refill", lambda *_: True)
    await asyncio.sleep(0.6)
    assert not node.is_on_reserve


async def test_the_log_thread_finishes_its_calls_in_order_before_it_stops():
    thread, threads = BlockingThread("test"), []
    thread.shutdown()
    for _ in range(2):
        calls = [thread.call(lambda: threads.append(threading.current_thread())) for _ in range(2)]
        failure = thread.call(lambda: 1 / 0)
        thread.shutdown()
        assert threads[-1] is threads[-2]
        assert not threads[-1].is_alive()
        with pytest.raises(ZeroDivisionError):
            await asyncio.gather(*calls, failure)
    assert len(threads) == 4


@driven
async def test_a_backlog_is_applied_in_full_during_a_slow_write(driver):
    raft = (await driver.start()).raft
    raft.config = replace(raft.config, max_apply_bytes=1)
    driver.disk.write_time = 1
    await driver.append(Entry(data=b"a"), Entry(data=b"b"))
    await asyncio.sleep(0.05)
    await driver.append(commit=3)
    assert driver.state.values == [b"a", b"b"]


@driven
async def test_a_new_leader_is_announced_between_two_writes(driver):
    leaders = await follow((await driver.start()).leaders())
    driver.disk.write_time = 0.02
    for _ in range(6):
        await driver.append(Entry())
    assert leaders == ["", "m2:2377"]


@driven
async def test_a_leader_with_a_full_disk_hands_over_only_to_a_reachable_voter(driver):
    node = await driver.start(configuration([1, 2], [3]))
    driver.peers.ignoring = {3}
    await driver.receive(2, "TIMEOUT_NOW")
    driver.peers.servicer.problems[2] = "EIO"
    driver.patch.setattr(disk_reserve.Reserve, "refill", lambda *_: False)
    await begin(node.propose(b"a"))
    assert not driver.peers.take("TIMEOUT_NOW")
    driver.peers.servicer.problems.clear()
    await asyncio.sleep(0.5)
    assert driver.peers.take("TIMEOUT_NOW")


@driven
async def test_a_removal_does_not_count_as_another_time_without_a_leader(driver):
    node = await driver.lead()
    outage = node.last_outage
    node.mark_removed("removed")
    await asyncio.sleep(0.2)
    assert node.last_outage == outage


@driven
async def test_a_failed_disk_suspends_the_leadership_until_a_write_succeeds(driver):
    node = await driver.open()
    with failing(Storage, "persist"):
        with pytest.raises(NoQuorum):
            await node.propose(b"a")
        await asyncio.sleep(0.6)
    assert (node.is_leader, node.awaits_disk) == (False, True)
    await asyncio.sleep(0.5)
    assert (node.is_leader, node.awaits_disk) == (True, False)


@driven
async def test_members_whose_disks_are_all_full_do_not_keep_handing_over(driver):
    driver.deadline.reschedule(1010)
    await asyncio.sleep(1000)
    node, refills = await driver.lead(), []
    driver.patch.setattr(disk_reserve.Reserve, "refill", lambda _, size: refills.append(size))
    await begin(node.propose(b"a"))
    assert driver.peers.take("TIMEOUT_NOW")
    await driver.receive(2, "TIMEOUT_NOW", term=3)
    refills.clear()
    await asyncio.sleep(1.1)
    assert (node.is_leader, driver.peers.take("TIMEOUT_NOW"), len(refills)) == (True, [], 2)


@driven
async def test_a_heartbeat_does_not_wait_for_a_write_that_has_just_begun(driver):
    node = await driver.lead()
    await asyncio.sleep(0.13)
    driver.disk.write_time = 1
    await begin(node.propose(b"a"))
    assert not driver.peers.take("HEARTBEAT")
    await asyncio.sleep(0.01)
    assert driver.peers.take("HEARTBEAT")


@pytest.mark.parametrize("write_time", [0.001, 1])
@driven
async def test_a_backlog_does_not_block_the_event_loop(driver, write_time):
    raft = (await driver.start()).raft
    raft.config = replace(raft.config, max_apply_bytes=1)
    driver.disk.write_time, order = write_time, []

    def apply(index, data):
        order.append(index)
        asyncio.get_running_loop().call_soon(order.append, "other work")

    driver.state.apply = apply
    await driver.append(Entry(data=b"a"), Entry(data=b"b"))
    await asyncio.sleep(0.05)
    await driver.append(commit=3)
    assert order == [2, "other work", 3, "other work"]
