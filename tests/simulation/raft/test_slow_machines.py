"""Progress and safety of the real driver with slow disks, throttled processors and pauses, at the default timeouts.

Even seeds have three members and odd seeds five. Seeds 2, 5, 8, … use read leases.
"""

import asyncio

import pytest

from flota.base.background import cancel
from flota.manager.raft.core import Role
from flota.manager.raft.interface import NoQuorum
from flota.manager.raft.quorum_watch import QuorumWatch
from tests.examples import soak
from tests.simulation.raft.storm import OF_NO_INTEREST as DATA

SEEDS = [1, 2, *soak(range(3, 20))]
HANGS = (1000, 1000)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("is_measured", [False, True])
@pytest.mark.parametrize("write_time", [(1.25, 1.25), (2, 5)])
def test_slow_disks_elect_a_leader(play, seed, is_measured, write_time):
    async def story(world, leader):
        world.slow_down_disks(*write_time)
        if is_measured:
            await leader.propose(DATA)
        term, candidates = world.term + 1, set()

        def has_election_ended():
            cores = (node.raft for node in world.nodes.values())
            candidates.update(raft.id for raft in cores if raft.term == term and raft.role is Role.CANDIDATE)
            return world.leader() or world.term > term

        await world.crash("m1")
        reading = asyncio.create_task(world.nodes["m2"].read_barrier())
        await world.until(has_election_ended, 30)
        if not is_measured and len(candidates) > 1 and world.term > term:
            # Members that have not measured their disks yet do not yield to a rival. The vote may then be split, or
            # depend on a disk that is slower than the timeout allows for. The next election must succeed.
            await cancel(reading)
            reading, term = world.nodes["m2"].read_barrier(), term + 1
        await reading
        await world.leader().propose(DATA)
        assert world.term == term

    play(story, seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_election_timeouts_grow_without_any_measurement_and_shrink_again(play, seed):
    async def story(world, _):
        world.delay = (1.0, 1.0)
        await world.crash("m1")
        await world.until(world.leader, 60)
        assert world.leader().last_outage.failed_elections
        world.delay = (0.001, 0.005)
        await world.start("m1")
        await asyncio.sleep(3)
        await world.crash(world.leader().member.node_id)
        await world.until(world.leader, 1.5)

    play(story, seed * 2)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_with_equally_slow_disks_the_leader_stays_writes_succeed_and_reads_do_not_wait(play, size):
    async def story(world, leader):
        async def write():
            for _ in range(3):
                await leader.propose(DATA)

        term = world.term
        world.slow_down_disks(2, 5)
        writers = asyncio.gather(*(write() for _ in range(10)))
        while not writers.done():
            await asyncio.wait_for(leader.read_barrier(), 0.3)
            await asyncio.sleep(0.3)
        await writers
        assert world.term == term
        assert "m1 (" in leader.quorum.slow_disks()

    play(story, size=size)


def test_a_write_to_a_hung_disk_fails_in_the_end_and_names_the_disk(play):
    async def story(world, leader):
        world.slow_down_disks(*HANGS)
        with pytest.raises(NoQuorum, match=r"within 75 s.*Slow disks: m1 \(7\d"):
            await leader.propose(DATA)
        await leader.read_barrier()

    play(story, size=1)


@pytest.mark.parametrize(("hung", "is_replaced"), [(["m1"], True), (["m1", "m2"], False), (["m2"], False)])
def test_a_leader_steps_down_only_for_a_quorum_of_quicker_disks(play, hung, is_replaced):
    async def story(world, leader):
        world.write_times = dict.fromkeys(hung, (10, 10))
        writing = asyncio.create_task(leader.propose(DATA))
        await asyncio.sleep(3)
        assert world.leader() is not None
        assert (world.leader() is not leader) == is_replaced
        await writing
        assert (world.leader() is not leader) == is_replaced

    play(story)


def test_a_leader_with_a_slow_disk_commits_through_the_others_until_it_is_replaced(play, monkeypatch):
    monkeypatch.setattr(QuorumWatch, "quicker_member", lambda _: None)

    async def story(world, leader):
        world.write_times = {"m1": (5, 5)}
        # A snapshot is due when the first write ends, at which time the state is ahead of the log on disk.
        for _ in range(30):
            await asyncio.wait_for(leader.propose(DATA), 0.3)
        await asyncio.sleep(3)
        # Only the log stays slow, so a snapshot could overtake it.
        loop, call = asyncio.get_running_loop(), leader._disk.thread.call

        async def slowly(write):
            await asyncio.sleep(5)
            return await call(write)

        world.write_times = {}
        leader._disk.thread.call = lambda write: loop.create_task(slowly(write))
        await world.until(lambda: leader.raft.log.snapshot.index > 25, 10)
        assert leader.durable_index >= leader.raft.log.snapshot.index
        assert leader.is_leader

    play(story)


@pytest.mark.parametrize("seed", SEEDS)
def test_throttled_members_keep_their_leader_and_fail_over_quickly_afterwards(play, seed):
    async def story(world, _):
        throttles = [asyncio.create_task(world.throttle(name, 1.5)) for name in world.names]
        await asyncio.sleep(15)
        await world.until(world.leader, 15)
        leader, term = world.leader(), world.term
        for _ in range(10):
            await leader.propose(DATA)
        assert world.term == term
        for throttle in throttles:
            throttle.cancel()
        await asyncio.sleep(40)
        await world.crash(leader.member.node_id)
        await world.until(world.leader, 1.5)

    play(story, seed)


@pytest.mark.parametrize("seed", [*SEEDS, 20])
def test_random_slowness_keeps_reads_linearizable_and_lets_writes_through(play, seed):
    async def story(world, _):
        random = world.random
        clients = [asyncio.create_task(world.clients.run()) for _ in range(3)]
        for _ in range(3):
            world.write_times = {name: (0.001, random.choice((0.01, 1.25, 5))) for name in world.names}
            paused, throttled = random.sample(world.names, 2)
            throttle = asyncio.create_task(world.throttle(throttled, random.choice((0.3, 1.5))))
            await world.pause(paused, random.choice((1, 5, 10)))
            async with asyncio.timeout(60):
                while not await world.clients.write("x"):  # noqa: ASYNC110 - it tries again
                    await asyncio.sleep(0.2)
            throttle.cancel()
            await asyncio.wait([throttle])
            if (leader := world.leader()) is not None:
                await world.pause(leader.member.node_id, 3)
        for client in clients:
            client.cancel()

    play(story, seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_the_next_leader_knows_the_time_without_one_although_most_members_restarted(play, seed):
    async def story(world, _):
        for name in world.names[:-1]:
            await world.crash(name)
        survivor = world.nodes[world.names[-1]]
        await asyncio.sleep(10)
        assert survivor.commit_error.may_be_pause
        await asyncio.sleep(30)
        assert not survivor.commit_error.may_be_pause
        for name in world.down():
            await world.start(name)
        await world.until(world.leader, 5)
        assert 38 < world.leader().last_outage.seconds < 45

    play(story, seed)


def test_the_partition_of_one_member_is_no_time_without_a_leader(play):
    async def story(world, _):
        world.cut = {pair for name in ("m1", "m2") for pair in ((name, "m3"), ("m3", name))}
        await asyncio.sleep(20)
        await world.crash("m1")
        world.cut.clear()
        await world.until(world.leader, 5)
        assert world.leader().last_outage.seconds < 5

    play(story)
