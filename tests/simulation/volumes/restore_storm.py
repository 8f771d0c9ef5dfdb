"""Random histories of moves, failed disks, stopped daemons, lost attributes, prunes and restored snapshots.

restores.py has the guarantees. In addition, every printed command must work.
"""

import asyncio
from functools import partial

from flota.manager.volumes.copies.plan import is_wanted_copied
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.volumes.restores import SnapshotWorld
from tests.simulation.volumes.snapshots import drop_attributes, staggered
from tests.simulation.volumes.stories import begin_move

SERVICES = {"auto": "copies=2,every=8s,on-loss=copy,lease=8s", "manual": "copies=2,every=8s,lease=8s"}
# In every third history, "manual" has no copies.
_WITHOUT_COPIES = "lease=8s"
_MAX_COMMANDS = 20
# A command may meet a failed commit, or a lease that has yet to expire.
_ATTEMPTS = 4
# Virtual seconds after which a history hangs.
_TIMEOUT = 3600


class Storm:
    def __init__(self, world):
        self.world, self.rng = world, world.rng

    async def strike(self, interrupts):
        """Cause a fault, and restore machines: after the recovery from it, or in the middle of that."""
        world = self.world
        order = self.rng.sample([*world.machines, None], k=len(world.machines) + 1)
        # Staggered snapshots reach into the fault.
        taking = world.spawn(staggered(world, order, self.rng.choice([0, 0, 3, 9])))
        await asyncio.sleep(self.rng.choice([0.01, 0.01, 20]))
        name = self.rng.choice(list(SERVICES))
        first_home = world.home_of(name)
        if interrupts:
            await asyncio.sleep(10)
        faults = [self.idle, self.move, self.move, self.fail_disk, self.stop_daemon, self.lose_power, self.change_disk]
        await self.rng.choice(faults)(name)
        await (asyncio.sleep(self.rng.uniform(0, 6)) if interrupts else self.recover())
        restored = [
            machine for machine in world.machines if self.rng.random() < (0.7 if machine is first_home else 0.25)
        ]
        if self.rng.random() < 0.25:
            restored = world.machines
        snapshots = await taking
        # A node that is away meanwhile lets the restored volume count past its state.
        away = [machine for machine in world.machines if machine not in restored and self.rng.random() < 0.25]
        for machine in away:
            await machine.lose_power()
        await world.restore(snapshots, restored, managers=self.rng.random() < 0.7)
        await asyncio.sleep(self.rng.choice([10, 120]) if away else 0)
        for machine in away:
            machine.boot()
        await self.recover()
        for command, rows in (await world.kept_states()).items():
            if self.rng.random() < 0.5:
                world.promises.note_removal(rows)
                await self.type(command, world.kept_states)

    async def keep_pruning(self):
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / 12))
            await self.rng.choice(self.world.machines).prune()

    async def type(self, command, printed):
        for _ in range(_ATTEMPTS):
            if not isinstance(answer := await self.world.run_command(command), Exception):
                return
            await asyncio.sleep(5)
            if command not in await printed():
                return
        raise BrokenRule(f"`{command}` is refused: {answer}\n{list(self.world.store.volume_homes)}")

    async def lose_power(self, name):
        machine = self.world.home_of(name)
        await machine.lose_power()
        await asyncio.sleep(self.rng.choice([3, 25]))
        machine.boot()

    async def change_disk(self, name):
        await self.move(name)
        await asyncio.sleep(10)
        await drop_attributes(self.rng.choice([self.world.home_of(name), *self.world.machines]))

    async def idle(self, name):
        """Only rows are written."""

    async def move(self, name):
        await begin_move(self.world, name, self.rng.choice(self.world.machines).id)

    async def fail_disk(self, name):
        machine = self.rng.choice([self.world.home_of(name), *self.world.machines])
        machine.fail_disk(self.rng.choice(["read-only", "EIO", "system disk"]))
        await asyncio.sleep(self.rng.choice([3, 10, 20]))
        if self.rng.random() < 0.5:
            await self.world.run_command("flota volume promote manual")
        machine.fail_disk("")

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
            offers = {name: commands for name in SERVICES if (commands := await world.choices(name))}
            copied = (home for home in world.store.volume_homes if is_wanted_copied(home, world.store))
            is_copied = all(home.copies and not home.copy_trouble for home in copied)
            is_tidy = not any(home.former_homes for home in world.store.volume_homes)
            if not offers and is_copied and is_tidy and all(map(world.runs_now, SERVICES)):
                # A node takes a moment to report a directory that it has renamed.
                await asyncio.sleep(3)
                named_rows = set().union(*(await world.kept_states()).values())
                for name in SERVICES:
                    world.promises.check_nothing_is_hidden(name, named_rows)
                return
            for name, commands in offers.items():
                await self.type(self.rng.choice(commands), partial(world.choices, name))
        raise AssertionError(f"no command helps: {offers}\n{list(world.store.volume_homes)}\n{world.snapshot()}")


async def storm(seed, strikes=2):
    async with SnapshotWorld(seed).alive(3) as world, asyncio.timeout(_TIMEOUT):
        world.ledger.latency, world.ledger.fails = (0.001, 0.1), 0.02
        for name, mount in (SERVICES if seed % 3 else SERVICES | {"manual": _WITHOUT_COPIES}).items():
            await world.deploy_database(name, mount, plan="")
        faults = Storm(world)
        await faults.recover()
        world.spawn(faults.keep_pruning())
        for _ in range(strikes):
            await faults.strike(interrupts=seed % 2 == 1)
