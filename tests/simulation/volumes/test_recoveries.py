"""Recoveries from the loss of the managers and a random set of nodes, at random moments of a month (month.py).

Each service gets the newest recoverable data that was in use, or the plan asks (record.py). Planning changes nothing,
so the month goes on after each loss. Carrying out a plan is tested in tests/unit/manager/recovery and tests/cluster.
"""

import asyncio
import io
import shutil
import tempfile
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import pytest

from flota.base.restic.repository import Repository, choose
from flota.cli.recovery import evidence, inventory
from flota.cli.recovery.backup_selection import choose_sources
from flota.cli.recovery.catalog import Catalog
from flota.manager.volumes.backups import in_place, state_digest
from flota.manager.volumes.backups.series import planned
from flota.rpc.backups import read_backup
from flota.v1.backups_pb2 import BackupRepository
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostVolume
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import journal, receiver
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run
from tests.simulation.volumes.month import User, World
from tests.simulation.volumes.record import rows_in
from tests.simulation.volumes.restic import Snapshot


class Losses:
    def __init__(self, world):
        self.world, self.rng = world, Random(world.seed)
        self.sources, self.state_losses = Counter(), []

    async def strike_at_random(self):
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / 6))
            if self.world.restic.kept.get("swarm"):
                with self.world.restic.without_delays():
                    await self._recover(self.rng.sample(self.world.machines, self.rng.choice([0, 0, 1, 2])))

    async def _plan(self, machines):
        listed = {name: await snapshots(name) for name in self.world.restic.kept}
        file = self._stored("swarm", choose(listed.pop("swarm"), "").id).files["stdin"]
        backup, catalog = read_backup(io.BytesIO(file), "the backup"), Catalog()
        state = inventory.State.parse(backup.snapshot(b""))
        for name, found in listed.items():
            catalog.add("nas", name, found, state.cluster.id)
        recovery = evidence.plan_recovery(state, backup.header.created_at, catalog, {})
        catalog.nodes = [
            Node(id=one.id, description={"volumes": all_described(Volumes(one.volumes.directory))}) for one in machines
        ]
        choose_sources(recovery, catalog, {})
        return state, recovery

    def _stored(self, volume, id):
        return next(one for one in self.world.restic.kept[volume] if one.id == id)

    async def _recover(self, machines):
        state, recovery = await self._plan(machines)
        record = self.world.promises
        self.state_losses.append(record.check_state(state))
        backups = [(name, one.rows) for name, kept in self.world.restic.kept.items() for one in kept]
        on_disks = (data for one in machines for data in one.volumes.directory.glob("*/_data"))
        survivors = [(data.parent.name.removesuffix(".copy"), usable_rows(data)) for data in on_disks]
        for service in state.services.values():
            [mount] = service.spec.task.container.mounts
            unplanned = LostVolume(source=LostVolume.SOURCE_EMPTY)
            volume = next((one for one in recovery.volumes if one.volume.name == mount.source), unplanned)
            if volume is unplanned and any(name == mount.source for name, _ in survivors):
                # The state predates the volume. The scheduler finds it on a node, which test_disasters.py checks.
                continue
            self.sources[LostVolume.Source.Name(volume.source) if volume.source else "asks"] += 1
            if volume.source:
                record.check_data(service.spec.annotations.name, mount.source, self._rows(volume), backups, survivors)

    def _rows(self, volume):
        name = volume.volume.name
        if volume.source == LostVolume.SOURCE_BACKUP:
            return self._stored(name, volume.snapshot_id).rows
        if volume.source == LostVolume.SOURCE_EMPTY:
            return []
        name += ".copy" if volume.source == LostVolume.SOURCE_COPY else ""
        return usable_rows(self.world.machine(volume.holder_id).volumes.mountpoint(name))


def usable_rows(data):
    """A move writes unfrozen data into a copy, which a promotion rolls back to its last complete state."""
    if data.parent.suffix != ".copy":
        return rows_in(data)
    with tempfile.TemporaryDirectory() as folder:
        receiver.recover(duplicate := shutil.copytree(data.parent, Path(folder, "copy")))
        return rows_in(duplicate / "_data") if journal.state(duplicate)[1] else []


async def snapshots(name):
    return await Repository(BackupRepository(url="/nas", volume=name * (name != "swarm"), password=b"x")).snapshots()


async def month(seed):
    async with World(seed).alive() as world:
        losses = Losses(world)
        world.spawn(losses.strike_at_random())
        await User(world).spend_month()
        return losses


@pytest.mark.parametrize("seed", seeds(2))
def test_each_service_gets_the_newest_data_that_was_in_use_or_the_plan_asks(seed):
    losses = run(month(seed))
    print(f"{len(losses.state_losses)} losses cost up to {max(losses.state_losses):.0f} s of changes; {losses.sources}")
    # A plan that always asks would keep the promise too.
    assert losses.sources["asks"] < losses.sources.total() / 2


def _nothing(*_):
    return ()


# Name → the first seed to try, words of the expected error, and the functions that do nothing.
BUGS = {
    "ServicesAreNoChange": (1, "lacks the changes", [(state_digest, "_of_service")]),
    "IgnoresLaterBackups": (2, "given up", [(evidence, "_conflicts")]),
    "IgnoresSurvivors": (0, "older data", [(Catalog, "survivors")]),
    "ForgetsRestores": (1, "given up", [(in_place, "_request_backups"), (inventory, "_trace")]),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_month_finds_the_bug(bug, monkeypatch):
    first, words, functions = BUGS[bug]
    for owner, name in functions:
        monkeypatch.setattr(owner, name, _nothing)
    for seed in range(first, first + 20):
        found = ""
        try:
            run(month(seed))
        except* BrokenRule as errors:
            found = str(errors.exceptions[0])
        if words in found:
            print(f"seed {seed}: {found}")
            return
    pytest.fail(f"no seed showed {bug}")


def test_the_default_plan_leaves_the_target_of_another_swarm_alone():
    async def story():
        async with World(0).alive(1) as world:
            other = Snapshot("1", datetime.now(UTC), "other swarm", [], {}, {}, 0.0)
            world.restic.kept["swarm"], world.restic.made["swarm"] = [other], []
            await asyncio.sleep(30)
            assert (world.restic.made["swarm"], planned(world.store), list(world.store.backup_statuses)) == ([], {}, [])

    run(story())
