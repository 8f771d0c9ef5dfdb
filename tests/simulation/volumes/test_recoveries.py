"""Recoveries from the loss of the managers and a random set of nodes, at random moments of a month (month.py).

Each service gets the newest recoverable data that was in use, or the plan asks (record.py). Planning changes nothing,
so the month goes on after each loss. The last loss is real: a new swarm carries out the plan.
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

from flota.admin.recovery import decisions, evidence, inventory, steps
from flota.admin.recovery.backup_selection import choose_sources
from flota.admin.recovery.catalog import Catalog
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.snapshots import choose
from flota.manager.recovery import state as first_state
from flota.manager.volumes.backups import in_place, state_digest
from flota.manager.volumes.backups.series import planned
from flota.rpc.backups import read_backup
from flota.v1.backups_pb2 import (
    BackupRepository,
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    StartRecoveredServicesRequest,
)
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostVolume
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import journal
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run
from tests.simulation.volumes.month import RecoveryWorld, User
from tests.simulation.volumes.record import now, rows_in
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
                    await self._check_plan(self._survivors())

    def _survivors(self):
        return self.rng.sample(self.world.machines, self.rng.choice([0, 0, 1, 2]))

    async def lose_and_recover(self):
        world, record, machines, lost_at = self.world, self.world.promises, self._survivors(), now()
        world.stop_leader()
        # A worker would miss a cancellation that coincides with the end of its session.
        await asyncio.sleep(0.5)
        await asyncio.gather(*(one.lose_power() for one in world.machines))
        record.is_lost, record.found = True, {}
        remains = self._remains(machines)
        data, recovery, catalog = await self._plan([])
        recovery.began_at.FromSeconds(int(world.clock.now()))
        await world.start_over(first_state.prepare_state(data, recovery, world.clock.now()), machines)
        recovery = await self._carry_out(recovery, catalog)
        await asyncio.sleep(30)
        undecided = {id for one in recovery.volumes if not one.source for id in one.service_ids}
        assert record.found.keys() == {name for name in record.branches if world.service_id(name) not in undecided}
        for name, (volume, rows) in record.found.items():
            record.check_data(name, volume, rows, *remains, lost_at)
        assert record.runs["daily-once"]
        record.check_runs()

    async def _carry_out(self, recovery, catalog):
        """Make the calls of `flota recover`, and leave its questions unanswered."""
        calls, catalog.nodes = self.world.recoveries, list(self.world.store.nodes)
        ids = {one.description.hostname: one.id for one in catalog.nodes}
        pairs = {id: ids[name] for id, name in steps.node_mapping(recovery, [], list(ids)).items()}
        recovery = await calls.PlanRecovery(PlanRecoveryRequest(replacements=pairs, nodes_joined=True), None)
        recovery = await calls.PlanRecovery(PlanRecoveryRequest(choices=decisions.changes(recovery, catalog, {})), None)
        for index, volume in enumerate(recovery.volumes):
            if volume.source:
                await calls.RecoverVolume(RecoverVolumeRequest(index=index), None)
        return await calls.StartRecoveredServices(StartRecoveredServicesRequest(), None)

    async def _plan(self, machines):
        listed = {name: await snapshots(name) for name in self.world.restic.kept}
        file = self._stored("swarm", choose(listed.pop("swarm"), "").id).files["stdin"]
        backup, catalog = read_backup(io.BytesIO(file), "the backup"), Catalog()
        state = inventory.State.parse(data := backup.snapshot(b""))
        for name, found in listed.items():
            catalog.add("nas", name, found, state.cluster.id)
        recovery = evidence.plan_recovery(state, backup.header.created_at, catalog, {})
        catalog.nodes = [
            Node(id=one.id, description={"volumes": all_described(Volumes(one.volumes.directory))}) for one in machines
        ]
        choose_sources(recovery, catalog, {})
        return data, recovery, catalog

    def _stored(self, volume, id):
        return next(one for one in self.world.restic.kept[volume] if one.id == id)

    def _remains(self, machines):
        backups = [(name, one.rows) for name, kept in self.world.restic.kept.items() for one in kept]
        on_disks = (data for one in machines for data in one.volumes.directory.glob("*/_data"))
        return backups, [(data.parent.name.removesuffix(".copy"), usable_rows(data)) for data in on_disks]

    async def _check_plan(self, machines):
        data, recovery, _ = await self._plan(machines)
        state, record = inventory.State.parse(data), self.world.promises
        self.state_losses.append(record.check_state(state))
        backups, survivors = self._remains(machines)
        for service in (one for one in state.services.values() if one.spec.task.container.mounts):
            [mount] = service.spec.task.container.mounts
            unplanned = LostVolume(source=LostVolume.SOURCE_EMPTY)
            volume = next((one for one in recovery.volumes if one.volume.name == mount.source), unplanned)
            if volume is unplanned and any(name == mount.source for name, _ in survivors):
                # The state predates the volume. The scheduler finds it on a node, which test_disasters.py checks.
                continue
            self.sources[LostVolume.Source.Name(volume.source) if volume.source else "asks"] += 1
            if volume.source:
                record.check_data(
                    service.spec.annotations.name, mount.source, self._rows(volume), backups, survivors, now()
                )

    def _rows(self, volume):
        name = volume.volume.name
        if volume.source == LostVolume.SOURCE_BACKUP:
            return self._stored(name, volume.snapshot_id).rows
        if volume.source == LostVolume.SOURCE_EMPTY:
            return []
        name += ".copy" if volume.source == LostVolume.SOURCE_COPY else ""
        return usable_rows(self.world.machine(volume.holder_id).volumes.mountpoint(name))


def usable_rows(data):
    """A promotion finishes an interrupted pass, and refuses a copy that has no complete state."""
    if data.parent.suffix != ".copy":
        return rows_in(data)
    with tempfile.TemporaryDirectory() as folder:
        journal.replay(duplicate := shutil.copytree(data.parent, Path(folder, "copy")))
        return rows_in(duplicate / "_data") if journal.state(duplicate)[1] else []


async def snapshots(name):
    return await Repository(BackupRepository(url="/nas", volume=name * (name != "swarm"), password=b"x")).snapshots()


async def month(seed, only_plans=False, **options):
    async with RecoveryWorld(seed).alive() as world:
        losses = Losses(world)
        strikes = world.spawn(losses.strike_at_random())
        await User(world).spend_month(with_jobs=not only_plans, **options)
        if not only_plans:
            await User(world).pass_midnight()
            strikes.cancel()
            async with asyncio.timeout(300):
                await losses.lose_and_recover()
        return losses


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_each_service_gets_the_newest_data_that_was_in_use_or_the_plan_asks(seed):
    losses = run(month(seed))
    print(f"{len(losses.state_losses)} losses cost up to {max(losses.state_losses):.0f} s of changes; {losses.sources}")
    # A plan that always asks would keep the promise too.
    assert losses.sources["asks"] < losses.sources.total() / 2


def _nothing(*_):
    return ()


# Name → the first seed to try, words of the expected error, and the functions that do nothing.
BUGS = {
    "RepeatsRuns": (0, "was repeated", [(first_state, "end_interrupted_runs")]),
    "ServicesAreNoChange": (1, "lacks the changes", [(state_digest, "_of_service")]),
    "IgnoresLaterBackups": (2, "given up", [(evidence, "_conflicts")]),
    "IgnoresSurvivors": (0, "older data", [(Catalog, "survivors")]),
    "ForgetsRestores": (1, "given up", [(in_place, "_request_backups"), (inventory, "_trace")]),
}
# The user's actions, for a bug that most other actions would hide by causing a backup.
ACTIONS = {"ServicesAreNoChange": ["update"], "IgnoresLaterBackups": ["change_volume"], "ForgetsRestores": ["restore"]}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_month_finds_the_bug(bug, monkeypatch):
    first, words, functions = BUGS[bug]
    for owner, name in functions:
        monkeypatch.setattr(owner, name, _nothing)
    options = {"actions": ACTIONS[bug]} if bug in ACTIONS else {}
    for seed in range(first, first + 20):
        found = ""
        try:
            run(month(seed, bursts=0) if bug == "RepeatsRuns" else month(seed, only_plans=True, **options))
        except* BrokenRule as errors:
            found = str(errors.exceptions[0])
        if words in found:
            print(f"seed {seed}: {found}")
            return
    pytest.fail(f"no seed showed {bug}")


def test_the_default_plan_leaves_the_target_of_another_swarm_alone():
    async def story():
        async with RecoveryWorld(0).alive(1) as world:
            other = Snapshot("1", datetime.now(UTC), "other swarm", [], {}, {}, 0.0)
            world.restic.kept["swarm"], world.restic.made["swarm"] = [other], []
            await asyncio.sleep(30)
            assert (world.restic.made["swarm"], planned(world.store), list(world.store.backup_statuses)) == ([], {}, [])

    run(story())
