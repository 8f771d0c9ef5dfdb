"""A month in the world of disasters.py, in which a user deploys, moves, restores and backs up at random, and jobs run.

The wall clock skips the idle days between bursts of activity.
"""

import asyncio
import copy
from contextlib import asynccontextmanager

from flota.manager.control.backups import Backups
from flota.manager.operations import Operations
from flota.manager.operations.services import runs
from flota.manager.recovery.calls import RecoveryCalls
from flota.specs.volumes.backup_syntax import DEFAULT_SWARM_BACKUP, parse_backup
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.backups_pb2 import BackUpRequest, RestoreVolumeRequest, UndoRestoreRequest
from flota.v1.control_pb2 import CreateBackupRequest
from flota.v1.objects_pb2 import Secret
from flota.v1.types_pb2 import RestartPolicy
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.volumes import disasters
from tests.simulation.volumes.record import DAY, Branch, Record, now
from tests.simulation.volumes.stories import begin_move

_MOUNTS = {"plain": "", "copied": "copies=2,every=15s"}
_BURSTS, _ACTIONS_PER_BURST = 6, 4
_ACTIONS = ("update", "add_secret", "reschedule", "back_up", "move", "change_leader", "change_volume", *["restore"] * 2)


class RecoveryWorld(disasters.BackupWorld):
    promises_kind = Record

    @asynccontextmanager
    async def alive(self, nodes=3):
        async with super().alive(nodes):
            await set_swarm(self)
            target = copy.deepcopy(self.store.backup_targets.by_name("nas"))
            target.swarm.CopyFrom(parse_backup(DEFAULT_SWARM_BACKUP))
            target.swarm_by_default = True
            await self.store.update(lambda tx: tx.update(target))
            yield self

    def more_loops(self, calls):
        loops = super().more_loops(calls)
        self.recoveries = RecoveryCalls(Operations(self.store, self.clock, self.rng), self.backups, calls)
        return loops

    def duration_of(self, task):
        """Jobs take long enough to be active in a backup."""
        return 80.0 if task.HasField("job_iteration") else None

    async def start_over(self, state, survivors):
        """Start a swarm from `state` on three new nodes, some of which have the volumes of `survivors`."""
        self.store.restore([state], self.store.index)
        self.machines.clear()
        for _ in range(3):
            await self.add_node()
        for old, new in zip(survivors, self.machines, strict=False):
            for machine in (old, new):
                machine.volumes.directory.mkdir(exist_ok=True)
            await new.swap("volumes", old.volumes.directory)
        self.start_leader()
        await asyncio.sleep(5)

    def swarm_file(self):
        return Backups(self.store, self.clock, self.rng, list).CreateBackup(CreateBackupRequest(), None)


class User:
    """A simulated user. Each action takes a service name, and logs its effect in the record."""

    def __init__(self, world):
        self.world, self.rng, self.record = world, world.rng, world.promises

    async def spend_month(self, with_jobs, bursts=_BURSTS, actions=_ACTIONS):
        for name, mount in _MOUNTS.items():
            self.record.branches[name].append(Branch(name, []))
            await self.world.deploy_database(name, mount, "schedule=@hourly,keep-last=3")
            await self._settle(name)
        if with_jobs:
            await self._create_jobs("daily", "0 0 * * *")
        for _ in range(bursts):
            self.world.clock.offset += self.rng.uniform(0.5, 1.5) * 30 * DAY / _BURSTS
            for _ in range(_ACTIONS_PER_BURST):
                await asyncio.sleep(self.rng.choice([1, 1, 5, 15, 70]))
                await getattr(self, self.rng.choice(actions))(self.rng.choice(list(_MOUNTS)))

    async def pass_midnight(self):
        """Return while jobs are active or have just completed."""
        self.world.clock.offset += DAY - (self.world.clock.now() + 30) % DAY
        await self._create_jobs("single")
        await asyncio.sleep(self.rng.uniform(40, 100))

    async def _create_jobs(self, prefix, cron=""):
        for name, condition in (("once", RestartPolicy.CONDITION_NONE), ("again", RestartPolicy.CONDITION_ON_FAILURE)):
            spec = self.world.job(f"{prefix}-{name}")
            spec.task.restart.condition = condition
            if cron:
                spec.schedule.cron = cron
            id = await self.world.create(spec)
            if cron:
                await self.world.change(id, lambda service: runs.plan_from(service, self.world.clock.now()))

    def _volume(self, name):
        return self.record.branches[name][-1].volume

    async def _settle(self, name):
        await self.world.until(lambda: self.record.branches[name][-1].written and self.world.runs_now(name))

    async def _change_spec(self, name, change):
        id = self.world.service_id(name)
        await self.world.update(id, change)
        index = self.world.store.services.get(id).spec_version.index
        self._note(lambda state: id in state.services and state.services[id].spec_version.index >= index)

    def _note(self, is_in):
        self.record.changes.append((now(), is_in))

    def _note_home(self, name):
        [home] = self.world.store.volume_homes.by("name", self._volume(name))
        self._note(lambda state: any(one.id == home.id and one.epoch >= home.epoch for one in state.homes))

    async def _decide(self, name, branch, command):
        branches = self.record.branches[name]
        branches.append(branch)
        answer = await command
        branches[-2].given_up_at = now()
        await self._settle(name)
        return answer

    async def update(self, name):
        await self._change_spec(name, lambda spec: setattr(spec.task.container, "image", f"app:{now():.0f}"))
        await asyncio.sleep(5)

    async def reschedule(self, name):
        schedule = f"{self.rng.randrange(60)} * * * *"
        await self._change_spec(name, lambda spec: setattr(spec.backups[0], "schedule", schedule))

    async def add_secret(self, _):
        name = f"secret{len(self.record.changes)}"
        await self.world.store.update(lambda tx: tx.create(Secret(id=name, spec={"annotations": {"name": name}})))
        self._note(lambda state: name in state.secrets)

    async def back_up(self, name):
        await self.world.backups.BackUp(BackUpRequest(location={"volume": self._volume(name)}), None)

    async def move(self, name):
        await begin_move(self.world, self._volume(name), self.rng.choice(self.world.machines).id)
        await self.world.until(lambda: not any(is_unfinished(one.move) for one in self.world.store.volume_homes))
        self._note_home(name)

    async def change_leader(self, _):
        self.world.stop_leader()
        await asyncio.sleep(1)
        self.world.start_leader()

    async def change_volume(self, name):
        volume = f"{name}-v{len(self.record.branches[name])}"
        update = self._change_spec(name, lambda spec: setattr(spec.task.container.mounts[0], "source", volume))
        await self._decide(name, Branch(volume, []), update)
        if self.rng.random() < 0.7:
            await self.back_up(name)

    async def restore(self, name):
        former, calls = self.record.branches[name][-1], self.world.backups
        # Choose from the two newest backups, because retention may be about to remove an older one.
        if not (backups := self.world.restic.kept.get(former.volume, [])[-2:]):
            return
        volume, backup = former.volume, self.rng.choice(backups)
        if self.rng.random() < 0.6:
            # Back up first, so that the newest backup contains data that the restore discards.
            await self.back_up(name)
        request = RestoreVolumeRequest(location={"volume": volume}, name=volume, in_place=True, snapshot_id=backup.id)
        answer = await self._decide(name, Branch(volume, backup.rows), calls.RestoreVolume(request, None))
        self._note_home(name)
        if self.rng.random() < 0.3:
            await asyncio.sleep(self.rng.choice([2, 15]))
            undo = calls.UndoRestore(UndoRestoreRequest(name=answer.kept[volume]), None)
            await self._decide(name, Branch(volume, list(former.rows)), undo)
            self._note_home(name)
