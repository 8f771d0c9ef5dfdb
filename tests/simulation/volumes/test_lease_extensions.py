"""A task keeps its lease while it reaches a majority of the managers, and the leader ends it only after its lease."""

import asyncio
import math
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import grpc
import pytest

from flota.base.background import cancel
from flota.manager.volumes.leases import WriterLeases
from flota.manager.volumes.leases.extensions import LeaseExtensions
from flota.rpc.errors import Unavailable
from flota.specs.task_states import is_terminal
from flota.specs.volumes.copies import margin
from flota.v1.raft_pb2 import Entry
from flota.v1.volume_copies_pb2 import RenewLeasesResponse
from flota.worker.volumes.leases import LeaseLink, Leases
from tests.simulation.scenes import on_virtual_time
from tests.simulation.virtual_time import VirtualClock
from tests.simulation.volumes.managers import member
from tests.unit.manager.volumes.swarm import Volumes

LEASE = 20
MANAGERS = (1, 2, 3)


class LeasingManagers(Volumes):
    """Three managers, of which the first may lead, and node a with its watchdog."""

    def __init__(self):
        super().__init__()
        self.now = asyncio.get_running_loop().time
        self.until = math.inf
        self.term = 1
        self.renewals_arrive = True
        # The seconds that a message takes, by (caller, manager).
        self.delays = {}
        self.rafts = {id: member(id, MANAGERS) for id in MANAGERS}
        self.managers = {}
        for id in MANAGERS:
            self.restart(id)
        self.leader = WriterLeases(self.store, VirtualClock(), lambda: self.term, self.managers[1])

    def restart(self, id):
        self.managers[id] = LeaseExtensions(self.store, partial(self.rafts.get, id), self.ask_for_leader)

    async def lease(self, task_id, until):
        self.until = until

    def leased_until(self, task_id):
        return self.until

    @property
    def has_ended(self):
        return is_terminal(self.store.tasks.get("task0"))

    async def call(self, caller, id, handle):
        await asyncio.sleep(self.delays.get((caller, id), 0.01))
        answer = handle(self.managers[id])
        await asyncio.sleep(self.delays.get((caller, id), 0.01))
        return answer

    async def ask_for_leader(self, voter, node_id):
        return await self.call("leader", voter.raft_id, lambda manager: manager.last_extension(node_id))

    async def extend(self, id, task_ids):
        return await self.call("node", id, lambda manager: manager.extend("a", task_ids))

    async def renew(self, task_ids, seconds):
        if not self.renewals_arrive:
            await asyncio.sleep(seconds)
            raise Unavailable("no answer")
        return await self.leader.renew("a", task_ids)

    def cut(self, caller, *ids):
        self.delays |= {(caller, id): 1000 for id in ids}

    async def watch(self, seconds):
        for _ in range(seconds):
            await asyncio.sleep(1)
            assert not self.has_ended or self.now() >= self.until + margin(LEASE), "two writers"


@asynccontextmanager
async def running():
    scene = await LeasingManagers().fill(f"copies=2,lease={LEASE}s")
    leases = Leases(lambda: scene)
    loops = scene.leader.run(), leases.run(scene.renew), leases.extend_overdue(lambda: MANAGERS, scene.extend)
    tasks = list(map(asyncio.create_task, loops))
    try:
        await leases.acquire((await scene.add_task("a")).id, LEASE)
        scene.renewals_arrive = False
        yield scene
        assert not any(task.done() for task in tasks)
    finally:
        await cancel(*tasks)


@pytest.mark.parametrize("term", [None, 1])
@on_virtual_time
async def test_a_lease_lasts_as_long_as_a_majority_answers(term):
    async with running() as scene:
        scene.term = term
        scene.cut("node", 1)
        await scene.watch(100)
        assert scene.until > scene.now()
        scene.cut("node", 2)
        scene.term = 1
        await scene.watch(27)
        assert scene.has_ended


@on_virtual_time
async def test_a_lease_that_has_run_out_is_not_extended():
    async with running() as scene:
        scene.delays = {("node", id): 2 for id in MANAGERS}
        scene.until = until = scene.now() + 3
        await scene.watch(20)
        assert scene.until == until


@on_virtual_time
async def test_a_restarted_manager_assumes_an_extension():
    async with running() as scene:
        scene.cut("node", 1)
        await scene.watch(60)
        scene.cut("node", 2)
        scene.restart(2)
        await scene.watch(27)
        assert scene.has_ended


@pytest.mark.parametrize("is_applied", [False, True])
@on_virtual_time
async def test_a_majority_must_agree_on_the_membership(is_applied):
    async with running() as scene:
        scene.cut("node", 1)
        if is_applied:
            scene.rafts[2] = member(2, [2, 3, 4])
        else:
            scene.rafts[2].log.append([Entry(index=1, term=1, type=Entry.TYPE_CONF_CHANGE)])
        await scene.watch(LEASE + 1)
        assert scene.until < scene.now()


@on_virtual_time
async def test_the_leader_restarts_its_timers_when_the_managers_change():
    async with running() as scene:
        scene.cut("node", 1)
        await scene.watch(60)
        scene.cut("node", 2, 3)
        scene.rafts[1] = member(1, [1])
        await scene.watch(27)
        assert scene.has_ended


@on_virtual_time
async def test_no_task_is_ended_during_its_lease_in_random_histories():
    for rng in map(Random, range(30)):
        async with running() as scene:
            for term in range(2, 14):
                scene.renewals_arrive = rng.random() < 0.15
                scene.term = rng.choice([None, term, *[scene.term or term] * 6])
                links = [(caller, id) for caller in ("node", "leader") for id in MANAGERS]
                scene.delays = {link: rng.choice([0.01, 0.01, 2, 4, 1000]) for link in links}
                if rng.random() < 0.3:
                    scene.restart(rng.choice([2, 3]))
                await scene.watch(rng.randint(1, 20))


class FarNode(LeasingManagers):
    """The node uses its real LeaseLink, on a line with a delay of its own in each direction."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng
        self.up = self.down = [0.01]

    async def across(self, handle):
        await asyncio.sleep(self.rng.choice(self.up))
        answer = await handle()
        await asyncio.sleep(self.rng.choice(self.down))
        return answer


class Channel:
    """A connection and its stubs. The first call waits for three round trips."""

    def __init__(self, scene, manager):
        self.scene, self.manager, self.handshakes = scene, manager, 3

    async def __aenter__(self):
        return self

    async def close(self, *_):
        pass

    __aexit__ = close

    def get_state(self):
        return grpc.ChannelConnectivity.READY

    async def call(self, handle, seconds):
        try:
            async with asyncio.timeout(seconds):
                while self.handshakes:
                    await self.scene.across(partial(asyncio.sleep, 0))
                    self.handshakes -= 1
                return await self.scene.across(handle)
        except TimeoutError:
            raise Unavailable("no answer") from None

    async def RenewLeases(self, request, **options):
        renew = partial(self.scene.leader.renew, "a", request.task_ids)
        return RenewLeasesResponse(task_ids=await self.call(renew, options["timeout"]))

    async def ExtendLeases(self, request, **options):
        return await self.call(partial(self.scene.extend, self.manager, request.task_ids), options["timeout"])


@pytest.mark.parametrize("seed", range(12))
@on_virtual_time
async def test_a_far_node_keeps_its_lease_and_stops_before_its_successor_with_any_delays(monkeypatch, seed):
    rng = Random(seed)
    scene = await FarNode(rng).fill(f"copies=2,lease={LEASE}s")
    monkeypatch.setattr("flota.worker.volumes.leases.lease_channel", lambda _, id, __: Channel(scene, id))
    for stub in ("WriterLeasesStub", "LeaseExtensionsStub"):
        monkeypatch.setattr(f"flota.worker.volumes.leases.{stub}", lambda channel: channel)
    leases = Leases(lambda: scene)
    link = LeaseLink(None, lambda: MANAGERS, lambda: 2)
    tasks = [asyncio.create_task(scene.leader.run()), asyncio.create_task(link.run(leases))]
    scene.up = [rng.uniform(0, 2)]
    scene.down = [2 - scene.up[0]]
    await leases.acquire((await scene.add_task("a")).id, LEASE)
    for _ in range(30):
        await scene.watch(1)
        assert scene.until > scene.now()
    for _ in range(4):
        scene.up, scene.down = (rng.sample([0, 0.1, 1, 3, 9, 19, 1000], 2) for _ in range(2))
        await scene.watch(rng.randint(5, 20))
    # The last answer is as late as an answer can be.
    scene.up, scene.down = [0], [rng.uniform(10, 19)]
    await scene.watch(3)
    scene.up = [1000]
    await scene.watch(2 * LEASE + 10)
    assert scene.has_ended
    assert not any(task.done() for task in tasks)
    await cancel(*tasks)
