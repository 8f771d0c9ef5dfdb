"""The real driver's reports, snapshots and reactions to a failed or full disk, on virtual time."""

import asyncio
import errno
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from flota.manager.raft.interface import NoQuorum, ProposalDropped, Stopping
from flota.specs.rules.cluster import MAX_LEASE
from flota.v1.raft_pb2 import RaftMessage
from tests.simulation.raft.storm import OF_NO_INTEREST as DATA


def fail(*_):
    raise OSError(errno.EIO, "Input/output error")


def count(logs, words):
    return sum(words in line["event"] for line in logs)


def test_leadership_that_was_lost_and_regained_is_reported_as_two_changes(play):
    async def story(world, leader):
        changes = leader.leadership()
        assert await anext(changes)
        await leader.transfer_leadership("m2")
        await world.until(world.leader, 3)
        assert (leader.led_term, leader.last_outage) == (None, None)
        await world.leader().transfer_leadership("m1")
        await world.until(lambda: leader.is_leader, 3)
        assert [await anext(changes), await anext(changes)] == [False, True]
        await leader.transfer_leadership("m2")
        assert not await anext(changes)
        await world.crash("m1")
        assert [leads async for leads in changes] == []

    play(story)


def test_a_stopped_leader_no_longer_leads(play):
    async def story(world, leader):
        await world.stop("m1")
        assert not leader.is_leader
        with pytest.raises(Stopping):
            await leader.propose(DATA)

    play(story, size=1)


def test_the_leaderless_time_excludes_the_former_leaders_read_lease(play):
    async def story(world, _):
        await world.crash("m1")
        await world.until(world.leader, 3)
        leader = world.leader()
        without_lease = leader.leaderless_seconds
        leader.config = replace(leader.config, lease=MAX_LEASE)
        assert leader.leaderless_seconds == pytest.approx(without_lease - MAX_LEASE)

    play(story)


def test_a_pending_proposal_fails_soon_after_the_quorum_is_lost(play):
    async def story(world, leader):
        assert leader.commit_error is None
        world.cut_everybody_off()
        async with asyncio.timeout(3):
            with pytest.raises(ProposalDropped, match="lost its quorum"):
                await leader.propose(DATA)
        assert isinstance(leader.commit_error, NoQuorum)

    play(story)


def test_a_leader_with_a_failed_disk_is_replaced_and_catches_up_later(play):
    async def story(world, leader):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(leader._storage, "persist", fail)
            with pytest.raises(NoQuorum, match="cannot write to its disk"):
                await leader.propose(DATA)
            assert not leader.is_leader
            world.write_times["m1"] = (2, 2)
            await world.until(world.leader, 3)
            await asyncio.sleep(5)
        await world.until(lambda: leader.raft.log.stable == world.leader().raft.log.stable, 10)
        assert not leader.disk_problem

    with capture_logs() as logs:
        play(story)
    assert [count(logs, words) for words in ("cannot be written", "can be written again", "took long")] == [1, 1, 1]


@pytest.mark.parametrize(("size", "full", "transfers"), [(1, "m1", 0), (3, "m2", 0), (3, "m1", 1), (2, "m1 m2", 2)])
def test_a_leader_with_a_full_disk_hands_over_once(play, monkeypatch, size, full, transfers):
    async def story(world, leader):
        term = world.term
        for name in full.split():
            monkeypatch.setattr(world.nodes[name]._storage._writer.reserve, "refill", lambda _: False)
        await leader.propose(DATA)
        await asyncio.sleep(5)
        assert [name for name, node in world.nodes.items() if node.is_on_reserve] == full.split()
        assert world.term == term + transfers

    with capture_logs() as logs:
        play(story, size=size)
    assert count(logs, "the disk is full") == len(full.split())
    assert not count(logs, "the disk is slow")


@pytest.mark.parametrize("limit", [{"snapshot_entries": 11}, {"snapshot_bytes": 10 * len(DATA)}])
def test_a_snapshot_is_taken_at_either_limit_and_some_entries_are_kept(play, limit):
    async def story(world, leader):
        leader.config = replace(leader.config, keep_entries=3, max_snapshots=2, **limit)
        log = leader.raft.log
        for _ in range(10):
            assert log.snapshot.index == 1
            await leader.propose(DATA)
            await asyncio.sleep(0.1)
        assert (log.snapshot.index, log.first_index) == (12, 10)
        assert len(list(world.directory.glob("m1/snapshots/*.snap"))) == 2

    play(story, size=1)


@pytest.mark.parametrize("restarts", [False, True])
def test_renewed_keys_replace_every_file_with_an_old_key(play, restarts):
    async def story(world, leader):
        leader.config = replace(leader.config, max_snapshots=3)
        if restarts:
            leader._storage.renew_keys(None)
            await world.crash("m1")
            await world.start("m1")
        else:
            await leader.renew_keys(None)
        node = world.nodes["m1"]
        await world.until(lambda: len(node.keys.ids) == 1, 3)
        await asyncio.sleep(1)
        snapshot = node.raft.log.snapshot
        await node.propose(DATA)
        await asyncio.sleep(1)
        assert node.raft.log.snapshot == snapshot

    play(story, size=1)


def test_old_keys_are_removed_after_the_next_entry_if_the_first_attempt_fails(play, monkeypatch):
    async def story(world, leader):
        attempts = []

        def fail():
            attempts.append(None)
            raise OSError(5, "Input/output error")

        with monkeypatch.context() as patched:
            patched.setattr(leader._storage, "forget_old_keys", fail)
            await leader.renew_keys(None)
            await asyncio.sleep(3)
        assert (len(attempts), len(leader.keys.ids)) == (1, 2)
        await leader.propose(DATA)
        await world.until(lambda: len(leader.keys.ids) == 1, 3)

    play(story, size=1)


def test_a_slow_local_snapshot_does_not_replace_a_newer_one_from_the_leader(play):
    async def story(world, leader):
        follower, loop = world.nodes["m2"], asyncio.get_running_loop()
        usual = follower.config
        loop.occupy(follower._snapshots._writer, 30)
        follower.config = replace(usual, snapshot_entries=1)
        await leader.propose(DATA)
        await asyncio.sleep(1)
        follower.config = usual

        world.cut = {("m1", "m2")}
        leader.config = replace(leader.config, snapshot_entries=1, keep_entries=0)
        for _ in range(5):
            await leader.propose(DATA)
            await asyncio.sleep(0.1)
        world.cut = set()
        newest = leader.raft.log.snapshot.index
        await world.until(lambda: follower.raft.log.snapshot.index == newest, 10)
        await asyncio.sleep(30)
        assert follower.raft.log.snapshot.index == follower._storage.newest_snapshot()[0].index == newest

    play(story)


@pytest.mark.parametrize("fails", [False, True])
def test_discarding_a_snapshot_logs_only_a_failure(play, monkeypatch, fails):
    async def story(world, leader):
        arrival = leader.begin_snapshot(RaftMessage(snapshot={"index": 9, "term": 1}))
        await arrival.write(b"state")
        with capture_logs() as logs, monkeypatch.context() as patch:
            if fails:
                patch.setattr(arrival.draft, "discard", fail)
            arrival.discard()
            await asyncio.sleep(1)
        assert count(logs, "cannot be removed") == fails
        if fails:
            arrival.draft.discard()

    play(story, size=1)
