"""Random histories of moves, failed disks, stopped daemons and restored snapshots. restores.py has the guarantees."""

import asyncio

from tests.simulation.volumes.restores import SnapshotWorld
from tests.simulation.volumes.stories import begin_move

SERVICES = {"auto": "copies=2,every=8s,on-loss=copy,lease=8s", "manual": "copies=2,every=8s,lease=8s"}
_MAX_COMMANDS = 20
# Virtual seconds after which a history hangs.
_TIMEOUT = 3600


class Storm:
    def __init__(self, world):
        self.world, self.rng = world, world.rng

    async def strike(self, interrupts):
        """Cause a fault, and restore machines: after the recovery from it, or in the middle of that."""
        world, snapshots = self.world, self.world.take_snapshots()
        name = self.rng.choice(list(SERVICES))
        first_home = world.home_of(name)
        if interrupts:
            await asyncio.sleep(10)
        await self.rng.choice([self.idle, self.move, self.fail_disk, self.stop_daemon])(name)
        await (asyncio.sleep(self.rng.uniform(0, 6)) if interrupts else self.recover())
        restored = [
            machine for machine in world.machines if self.rng.random() < (0.7 if machine is first_home else 0.25)
        ]
        # A node that is away meanwhile lets the restored volume count past its state.
        away = [machine for machine in world.machines if machine not in restored and self.rng.random() < 0.25]
        for machine in away:
            await machine.lose_power()
        await world.restore(snapshots, restored, managers=self.rng.random() < 0.7)
        await asyncio.sleep(self.rng.choice([10, 120]) if away else 0)
        for machine in away:
            machine.boot()
        await self.recover()

    async def idle(self, name):
        """Only rows are written."""

    async def move(self, name):
        await begin_move(self.world, name, self.rng.choice(self.world.machines).id)

    async def fail_disk(self, name):
        machine = self.rng.choice([self.world.home_of(name), *self.world.machines])
        machine.set_read_only(True)
        await asyncio.sleep(self.rng.choice([3, 10, 20]))
        if self.rng.random() < 0.5:
            await self.world.run_command("flota volume promote manual")
        machine.set_read_only(False)

    async def stop_daemon(self, name):
        machine = self.world.home_of(name)
        await machine.stop(in_order=True)
        await asyncio.sleep(self.rng.choice([3, 10, 20]))
        machine.start()

    async def recover(self):
        """An operator runs any of the printed commands, until all services run and have their copies."""
        world = self.world
        for _ in range(_MAX_COMMANDS):
            await asyncio.sleep(20)
            world.promises.check_nothing_is_destroyed()
            offers = [commands for name in SERVICES if (commands := await world.choices(name))]
            is_copied = all(home.copies and not home.copy_trouble for home in world.store.volume_homes)
            if not offers and is_copied and all(map(world.runs_now, SERVICES)):
                for name in SERVICES:
                    world.promises.check_nothing_is_hidden(name)
                return
            for commands in offers:
                await world.run_command(self.rng.choice(commands))
        raise AssertionError(f"no command helps: {offers}\n{list(world.store.volume_homes)}\n{world.snapshot()}")


async def storm(seed, strikes=2):
    async with SnapshotWorld(seed).alive(3) as world, asyncio.timeout(_TIMEOUT):
        world.ledger.latency, world.ledger.fails = (0.001, 0.1), 0.02
        for name, mount in SERVICES.items():
            await world.deploy_database(name, mount, plan="")
        faults = Storm(world)
        await faults.recover()
        for _ in range(strikes):
            await faults.strike(interrupts=seed % 2 == 1)
