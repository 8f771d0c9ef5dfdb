"""Extends world.py with backups, disk swaps, and the removal of nodes and services.

The guarantee: no task starts on less data than flota knows of, unless a user allows it. flota knows of the data in
backups, in complete copies, and in any directory with the volume's name that a node of the swarm has reported.
"""

import asyncio
import os
import shutil
from contextlib import ExitStack, asynccontextmanager
from datetime import datetime
from itertools import takewhile
from types import SimpleNamespace
from unittest.mock import patch

from flota.integrations.restic import program
from flota.manager.homes.placement import homes
from flota.manager.operations import Operations
from flota.manager.volumes.backups.calls import BackupCalls
from flota.manager.volumes.backups.in_place import InPlaceRestores
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.manager.volumes.backups.loop import BackupLoop
from flota.manager.volumes.backups.search import BackupSearches
from flota.manager.volumes.commands.node_calls import VolumeCalls
from flota.rpc.auth.callers import Caller, set_caller
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.backup_syntax import parse_backup
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.backups_pb2 import BackupTarget, RestoreVolumeRequest
from flota.v1.objects_pb2 import Secret
from flota.v1.types_pb2 import TaskState
from flota.v1.volume_copies_pb2 import PromoteVolumeRequest
from flota.v1.volumes_pb2 import CreateNodeVolumeRequest, RemoveNodeVolumeRequest
from flota.worker.runtime.execution import processes
from flota.worker.volumes import calls as volume_calls
from flota.worker.volumes import identities, store
from flota.worker.volumes.backups import calls as backup_calls
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.volumes import promises, world
from tests.simulation.volumes.restic import Restic


class Promises(promises.Promises):
    """Each service writes to the volume of its own name."""

    def __init__(self, world):
        super().__init__(world)
        self._permitted = set()

    def check(self):
        """Skip the check of the promotion order, because a user chooses the data in these scenarios."""

    def permit(self, name):
        """A user has chosen the data with which the service's next task starts."""
        self._permitted.add(name)

    def started(self, program):
        self.programs.append(program)
        [mount] = program.task.spec.container.mounts
        if mount.read_only:
            return
        name, data = mount.source, program.machine.volumes.mountpoint(mount.source)
        found, history = _rows(data), self._history[name]
        known = max((_common(rows, history) for rows in self._known(name)), default=0)
        if name in self._permitted:
            self._permitted.remove(name)
        elif _common(found, history) < known:
            self._break(f"{name} starts on less data than flota knows of: {_common(found, history)} of {known} rows")
        history[:] = [(row, 0.0) for row in found]
        self._files.append((program, [os.open(data / "rows", os.O_WRONLY | os.O_APPEND | os.O_CREAT)]))

    def _known(self, name):
        store = self._world.store
        yield from (snapshot.rows for snapshot in self._world.restic.kept.get(name, ()))
        for node in store.nodes.by("volume", name):
            yield _rows(self._world.machine(node.id).volumes.mountpoint(name))
        stored = store.volume_homes.by("name", name)
        recorded = {(copy.node_id, copy.serial) for home in stored for copy in home.copies}
        # The task that starts has already claimed a home, which has no data yet if the volume was forgotten.
        is_forgotten = not any(home.HasField("lineage") or home.copies for home in stored)
        for node in store.nodes.by("volume", f"{name}.copy"):
            volumes = self._world.machine(node.id).volumes
            copy = volumes.get(f"{name}.copy")
            if copy is not None and copy.serial and (is_forgotten or (node.id, copy.serial) in recorded):
                yield _rows(volumes.mountpoint(copy.name))


def _rows(data):
    return (data / "rows").read_text().split() if (data / "rows").exists() else []


def _common(rows, history):
    """The length of the common prefix of `rows` and the history."""
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1][0], zip(rows, history, strict=False)))


class Agent(volume_calls.VolumeCalls):
    def __init__(self, volumes):
        self.volumes = volumes

    def record_event(self, *_, **__):
        """Events are ignored."""


class Machine(world.Machine):
    def more_servicers(self, copies):
        async def take_state(into, budget):
            for name, place in into.items():
                shutil.copytree(self.volumes.mountpoint(name), place)

        backups = backup_calls.BackupServicer(
            self.disk, self.hostname, SimpleNamespace(volumes=self.volumes), take_state, copies
        )
        self.world.spawn(backups.clean_up())
        return {"NodeBackups": backups, "Agent": Agent(self.volumes)}

    @property
    def hostname(self):
        return self.world.store.nodes.get(self.id).description.hostname

    def image_of(self, path):
        """Duplicate a directory of the disk, as a snapshot of a virtual machine does."""
        return shutil.copytree(self.disk / path, self.disk / f"image-{self.world.rng.getrandbits(60)}")

    async def swap(self, path, other=None):
        """Reboot with `other`, or an empty directory, in the place of a directory. Returns the former directory."""
        await self.lose_power()
        former = (self.disk / path).rename(self.disk / f"former-{self.world.rng.getrandbits(60)}")
        if other is None:
            (self.disk / path).mkdir()
        else:
            other.rename(self.disk / path)
        self.boot()
        return former


class BackupWorld(world.World):
    machine_kind, promises_kind = Machine, Promises
    swarm_file = None

    @asynccontextmanager
    async def alive(self, nodes=3):
        self.restic, clock = Restic(self), self.clock

        class VirtualDatetime(datetime):
            @classmethod
            def now(cls, zone):
                return datetime.fromtimestamp(clock.now(), zone)

        async def succeed(*_, **__):
            return SimpleNamespace(code=0)

        set_caller(Caller(Kind.CALLER_LOCAL))
        with ExitStack() as stack:
            stack.enter_context(patch.object(program, "run", self.restic.run))
            stack.enter_context(patch.object(processes, "run", succeed))
            for module in (store, identities, backup_calls):
                stack.enter_context(patch.object(module, "datetime", VirtualDatetime))
            async with super().alive(nodes):
                await set_swarm(self)
                secret = Secret(id="password", spec={"data": b"x", "annotations": {"name": "password"}})
                target = BackupTarget(id="nas", name="nas", url="/nas", password_secret="password")
                await self.store.update(lambda tx: (tx.create(secret), tx.create(target)))
                yield self

    def more_loops(self, calls):
        jobs = BackupJobs(self.store, self.clock, calls, "", self.swarm_file)
        self.backups = BackupCalls(jobs, Operations(self.store, self.clock, self.rng))
        self.volume_calls = VolumeCalls(self.store, calls, self.clock)
        return [BackupLoop(jobs), InPlaceRestores(jobs, self.rng), BackupSearches(self.store, self.clock, calls)]

    async def deploy_database(self, name, mount="", plan="schedule=@every 20s,keep-last=2", source=""):
        spec = self.spec(name)
        spec.ClearField("endpoint")
        spec.task.restart.delay.seconds = 1
        spec.task.container.mounts.append(parse_mount(f"source={source or name},target=/data,{mount}".rstrip(",")))
        spec.backups.extend([parse_backup(f"to=nas,{plan}")] if plan else [])
        return await self.create(spec)

    def service_id(self, name):
        return self.store.services.by_name(name).id

    def runs_now(self, name):
        return bool(self.programs(self.service_id(name)) and self.up(self.service_id(name)))

    def home_of(self, name):
        [home] = self.store.volume_homes.by("name", name)
        return self.machine(home.node_id)

    def waits(self, name):
        tasks = self.tasks(self.service_id(name))
        waiting = (one for one in tasks if not one.node_id and one.desired_state <= TaskState.TASK_STATE_RUNNING)
        return [wait for task in waiting for wait in homes.waits(task, self.store)]

    async def remove_node(self, machine):
        await machine.lose_power()
        await self.store.update(lambda tx: tx.remove(tx.nodes.get(machine.id)))

    async def remove_service(self, name):
        """Returns when its tasks have stopped."""
        service_id = self.service_id(name)
        await self.remove(service_id)
        await self.until(lambda: not self.programs(service_id))
        await asyncio.sleep(8)

    async def forget_homes(self, name):
        """Remove the volume's homes from the store, as in a new swarm on the old disks."""
        await self.store.update(lambda tx: [tx.remove(home) for home in tx.volume_homes.by("name", name)])

    async def run_command(self, command):
        """Run a command that flota has printed. Returns its answer or its error."""
        *words, name = command.split()
        hostname = words[words.index("--node") + 1] if "--node" in words else ""
        node_id = next((n.id for n in self.store.nodes.by("hostname", hostname)), "")
        self.promises.permit(name)
        if "promote" in words:
            request = PromoteVolumeRequest(name=name, node_id=node_id)
            work = self.service.PromoteVolume(request, None)
        elif "rm" in words:
            request = RemoveNodeVolumeRequest(node_id=node_id, request={"name": name})
            work = self.volume_calls.RemoveVolume(request, None)
        elif "restore" in words:
            newest = self.restic.kept.get(name, [])[-1:]
            request = RestoreVolumeRequest(location={"volume": name, "node_id": node_id}, name=name)
            request.in_place = "--in-place" in words
            request.snapshot_id = "".join(one.id for one in newest)
            work = self.backups.RestoreVolume(request, None)
        else:
            request = CreateNodeVolumeRequest(node_id=node_id, request={"name": name, "accept": "--accept" in words})
            work = self.volume_calls.CreateVolume(request, None)
        return await self.on_the_leader(work)
