"""Storms over volumes that are moved, copied and promoted: partitions, stalls, crashes, a lost disk, new leaders and
commits whose outcome is unknown. The promises of promises.py hold throughout, and afterwards everything runs again and
has its copies. Each seeded bug of bugs.py breaks one of them.

`make soak SEEDS=2000` runs more seeds.
"""

import asyncio

import pytest

from flota.manager.volumes.copies.plan import common_copies
from flota.v1.volume_copies_pb2 import PromoteVolumeRequest
from tests.simulation.orchestration import storms
from tests.simulation.orchestration.clocks import LeadersClock, any_step, step_workers_clocks
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run
from tests.simulation.volumes.bugs import BUGS
from tests.simulation.volumes.stories import begin_move, deploy
from tests.simulation.volumes.world import World

SERVICES = {
    "auto": [f"source={name},copies=2,every=8s,on-loss=copy,lease=8s" for name in ("data", "wal")],
    "manual": ["source=files,copies=3,every=8s,lease=8s"],
    "shared": ["source=share,volume-opt=type=nfs,volume-opt=device=:/export,lease=8s"],
}


class Storm(storms.Storm):
    has_lost_a_disk = False

    def act(self):
        """Faults mostly hit a machine with a writer."""
        faults = [self.cut, self.cut, self.one_way, self.stall, self.stall_then_cut, self.crash, self.power, self.disk]
        others = [self.new_leader, self.new_leader, self.update, self.drain, self.move, self.move, self.give_up]
        action = self.rng.choice(faults + others)
        writers = [program.machine for program in self.world.promises.programs if program.ended is None]
        machine = self.rng.choice(self.world.machines + 2 * writers)
        needs = {machine} if action in (*faults, self.give_up) else {action}
        if not needs & self._busy:
            self._busy |= needs
            self._under_way.append(self.world.spawn(action(machine)))
            self._under_way[-1].add_done_callback(lambda _: self._busy.difference_update(needs))

    async def stall_then_cut(self, machine):
        machine.set(stalled=True)
        await asyncio.sleep(self.rng.uniform(3, 8))
        await self._cut_for(machine, 20)

    async def give_up(self, machine):
        """An operator mistakes a partitioned node for a dead one."""
        machine.cut()
        await asyncio.sleep(4.5)
        await self.drain(machine)
        machine.set()

    async def disk(self, machine):
        homes = self.world.store.volume_homes.by("node", machine.id)
        if homes and all(common_copies([home]) for home in homes) and not self.has_lost_a_disk:
            self.has_lost_a_disk = True
            await machine.lose_disk()
            await asyncio.sleep(self.rng.choice([1, 20]))
            machine.boot()

    async def move(self, machine):
        await begin_move(self.world, self.rng.choice(["data", "files"]), machine.id)

    async def operate(self):
        """An operator who promotes whenever flota lets them."""
        while True:
            await asyncio.sleep(self.rng.uniform(1, 8))
            await self.world.on_the_leader(self.world.service.PromoteVolume(PromoteVolumeRequest(name="files"), None))


class DiskStorm(Storm):
    """Disks also fail for a while, and daemons are slow to restart."""

    async def stall(self, machine):
        machine.fail_disk(self.rng.choice(["read-only", "EIO", "system disk"]))
        # Many disks recover in the middle of their failover.
        await asyncio.sleep(self.rng.uniform(6, 25))
        machine.fail_disk("")

    one_way = disk = stall

    async def crash(self, machine):
        await machine.stop(in_order=True)
        await asyncio.sleep(self.rng.uniform(10, 40))
        machine.start()


class SteppingStorm(Storm):
    """Clocks also step: the leader's, the workers', and from one leader to the next."""

    def __init__(self, world):
        super().__init__(world)
        self._clock = LeadersClock(world)
        world.spawn(step_workers_clocks(world, self.rng))
        world.spawn(self.accept_unknown_age())

    async def accept_unknown_age(self):
        """A step erases a copy's age. If its home is lost before the next sync cycle, the failover asks the user."""
        while True:
            await asyncio.sleep(30)
            if any("the age of the copy is unknown" in home.copy_trouble for home in self.world.store.volume_homes):
                promotion = self.world.service.PromoteVolume(PromoteVolumeRequest(name="data"), None)
                await self.world.on_the_leader(promotion)

    def act(self):
        if self.rng.random() < 0.4:
            self.world.spawn(self._clock.step(any_step(self.rng)))
        super().act()

    async def new_leader(self, _):
        await self._clock.fail_over(any_step(self.rng))


def is_well(world, service_ids):
    homes = list(world.store.volume_homes)
    is_copied = len(homes) == 3 and all(home.copies and not home.copy_trouble for home in homes)
    runs = all(world.up(id) and len(world.programs(id)) == 1 for id in service_ids)
    return runs and is_copied and not any(home.former_homes for home in homes)


async def storm(seed, kind=Storm, seconds=120):
    async with World(seed).alive(4) as world:
        await set_swarm(world)
        world.ledger.latency, world.ledger.fails = (0.001, 0.1), 0.03
        faults = kind(world)
        faults.services = [await deploy(world, name, mounts) for name, mounts in SERVICES.items()]
        await world.until(lambda: is_well(world, faults.services))
        world.spawn(faults.operate())
        elapsed = asyncio.get_running_loop().time
        end = elapsed() + seconds
        while elapsed() < end:
            faults.act()
            await asyncio.sleep(faults.rng.expovariate(1 / 6))
        await faults.end()
        await asyncio.sleep(12)
        try:
            await world.until(lambda: is_well(world, faults.services), 200)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{list(world.store.volume_homes)}") from None
        await asyncio.sleep(0.5)
        if not faults.has_lost_a_disk:
            world.promises.check_nothing_is_destroyed()
        return world.promises


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_storm(seed):
    run(storm(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_storm_with_clock_steps(seed):
    run(storm(seed, SteppingStorm))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_storm_with_failing_disks(seed):
    run(storm(seed, DiskStorm))


def broken_promise(seed):
    """Run a storm and return the violated guarantee, if any. Other failed assertions do not count."""
    found = ""
    try:
        run(storm(seed))
    except* BrokenRule as errors:
        found = str(errors.exceptions[0]).splitlines()[0]
    except* AssertionError:
        pass
    return found


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_storm_finds_the_bug(bug, monkeypatch):
    first, promise, replacements = BUGS[bug]
    for where, name, other in replacements:
        monkeypatch.setattr(where, name, other)
    assert any(promise in broken_promise(seed) for seed in range(first, first + 80)), f"no seed showed {bug}"
