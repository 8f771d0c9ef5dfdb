"""Storms in which disks are swapped, nodes and services are removed, and the backup target comes and goes.

The promise of disasters.py holds throughout, and one of the commands that flota prints always ends a task's wait.
Each seeded bug breaks the promise.
"""

import asyncio

import pytest

from flota.manager.homes.placement import homes
from flota.manager.homes.states import forgotten_copies, lineages
from flota.worker.volumes import identities, storage_markers
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run
from tests.simulation.volumes.disasters import BackupWorld
from tests.simulation.volumes.stories import begin_move

SERVICES = {
    "saved": {},
    "copied": {"mount": "copies=2,every=8s", "plan": ""},
    "both": {"mount": "copies=2,every=8s"},
}
KINDS = ("lose_node", "unmount_disk", "unmount_data", "roll_back", "roll_back_past_reboot", "new_swarm", "move")
_MAX_REMEDIES = 25


class Disasters:
    def __init__(self, world):
        self.world, self.rng = world, world.rng

    async def strike(self, kinds):
        name = self.rng.choice(list(SERVICES))
        await asyncio.sleep(self.rng.uniform(10, 30))
        await getattr(self, self.rng.choice(kinds))(name, self.world.home_of(name))
        await self.recover()

    async def lose_node(self, name, machine):
        await self.world.remove_node(machine)
        await self.world.add_node()
        await self._maybe_redeploy(name)

    async def unmount_disk(self, name, machine):
        await self._swap(name, machine, "volumes")

    async def unmount_data(self, name, machine):
        await self._swap(name, machine, f"volumes/{name}/_data")

    async def roll_back(self, name, machine):
        path = self.rng.choice(["volumes", f"volumes/{name}/_data"])
        image = machine.image_of(path)
        await asyncio.sleep(self.rng.choice([2, 30]))
        await self._swap(name, machine, path, image)

    async def roll_back_past_reboot(self, name, machine):
        image = machine.image_of("volumes")
        await machine.lose_power()
        machine.boot()
        await asyncio.sleep(30)
        await self._swap(name, machine, "volumes", image)

    async def new_swarm(self, name, machine):
        await self.world.remove_service(name)
        await self.world.forget_homes(name)
        await self.world.deploy_database(name, **SERVICES[name])

    async def move(self, name, machine):
        await begin_move(self.world, name, self.rng.choice(list(self.world.store.nodes)).id)
        await asyncio.sleep(20)

    async def _swap(self, name, machine, path, other=None):
        former = await machine.swap(path, other)
        await self._maybe_redeploy(name)
        await asyncio.sleep(25)
        if self.rng.random() < 0.4:
            await machine.swap(path, former)

    async def _maybe_redeploy(self, name):
        if self.rng.random() < 0.6:
            self.world.restic.is_reachable = self.rng.random() < 0.5
            await self.world.remove_service(name)
            await self.world.deploy_database(name, **SERVICES[name])
            await asyncio.sleep(10)
            self.world.restic.is_reachable = True

    async def recover(self):
        """An operator who runs any of the printed commands."""
        world = self.world
        for _ in range(_MAX_REMEDIES):
            await asyncio.sleep(15)
            if all(map(world.runs_now, SERVICES)):
                return
            for wait in [wait for name in SERVICES for wait in world.waits(name)[:1]]:
                if commands := [remedy.command for remedy in wait.remedies if remedy.command]:
                    await self._remedy(wait.volume, self.rng.choice(commands))
        raise AssertionError(
            f"no command ends the wait: {[world.waits(name) for name in SERVICES]}\n{world.snapshot()}"
        )

    async def _remedy(self, name, command):
        outcome = await self.world.run_command(command)
        if not isinstance(outcome, BaseException):
            await asyncio.sleep(10)
            assert self.world.term is None or not self.world.waits(name), f"`{command}` has not ended the wait"

    async def change_leaders(self):
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / 60))
            self.world.stop_leader()
            await asyncio.sleep(1)
            self.world.start_leader()


async def storm(seed, kinds=KINDS, disasters=5):
    async with BackupWorld(seed).alive(3) as world:
        world.ledger.latency, world.ledger.fails = (0.001, 0.1), 0.02
        for name, settings in SERVICES.items():
            await world.deploy_database(name, **settings)
        await world.until(lambda: all(map(world.runs_now, SERVICES)))
        faults = Disasters(world)
        world.spawn(faults.change_leaders())
        for _ in range(disasters):
            await faults.strike(kinds)
        await asyncio.sleep(1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_no_task_starts_on_less_data_than_flota_knows_of(seed):
    run(storm(seed))


# Name → the disaster that shows the bug, and the patches.
BUGS = {
    "DoesNotSearchBackups": ("lose_node", [(homes, "backup_searches", lambda *_: ())]),
    "IgnoresForgottenCopies": ("lose_node", [(forgotten_copies, "holders", lambda *_: [])]),
    "IgnoresMarks": ("unmount_data", [(storage_markers, "fault", lambda _: "")]),
    "IgnoresLineage": (
        "roll_back_past_reboot",
        [(lineages, "difference", lambda *_: ""), (identities, "difference", lambda *_: "")],
    ),
}
# The first seed to try for each bug, to keep the search short.
FIRST = {"DoesNotSearchBackups": 2, "IgnoresForgottenCopies": 1}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_storm_finds_the_bug(bug, monkeypatch):
    kind, replacements = BUGS[bug]
    for replacement in replacements:
        monkeypatch.setattr(*replacement)
    first = FIRST.get(bug, 0)
    for seed in range(first, first + 40):
        found = ""
        try:
            run(storm(seed, [kind]))
        except* BrokenRule as errors:
            found = str(errors.exceptions[0])
        except* AssertionError:
            pass
        if "less data than flota knows of" in found:
            return
    pytest.fail(f"no seed showed {bug}")
