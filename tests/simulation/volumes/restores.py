"""Extends disasters.py with machines and managers that are restored from snapshots, and disks that turn read-only.

The guarantees are judged by the rows that programs wrote:

1. Two programs of a service never run at once.
2. A row leaves the disks only with the restore of the last disk that has it.
3. A service runs without a surviving row only after a failover or a user's choice, or while a problem says so.

What an unfinished transfer has written into a copy is of no one point in time, and does not count.
"""

import asyncio
import os
import shutil
from collections import defaultdict
from contextlib import asynccontextmanager

from flota.v1.control_pb2 import CreateBackupMessage
from flota.v1.features import LEVEL
from flota.worker.volumes.transfer import incoming, journal
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.volumes import disasters, promises
from tests.simulation.volumes.record import rows_in
from tests.unit.manager.problems.support import found


def _consistent_data(directory):
    if incoming.is_complete(directory):
        return directory / "incoming/_data"
    is_unfinished = directory.suffix == ".copy" and not journal.state(directory)[1]
    return directory / ("nothing" if is_unfinished else "_data")


class Promises(promises.Promises):
    """Each service writes to the volume of its own name."""

    def __init__(self, world):
        super().__init__(world)
        self._destroyed = set()
        self._given_up = defaultdict(set)
        self._has_chosen = set()

    def permit(self, name):
        self._has_chosen.add(name)

    def check(self):
        for home in self._world.store.volume_homes:
            if self._homes.get(home.id, home).promoted != home.promoted:
                self.permit(home.name)
            self._homes[home.id] = home

    def started(self, program):
        name = program.task.service_annotations.name
        if self._world.programs(program.task.service_id):
            self._break(f"two writers of {name}")
        self.programs.append(program)
        path = program.machine.volumes.mountpoint(name) / "rows"
        self._files.append((program, [os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)]))

    def _write(self, program, files):
        if not program.machine.is_read_only:
            super()._write(program, files)

    def on_disks(self, name=""):
        directories = self._world.folder.glob(f"*/volumes/{name}*")
        return {row for directory in directories for row in rows_in(_consistent_data(directory))}

    def note_restore(self):
        self._destroyed = self._written.keys() - self.on_disks()
        self._homes = {home.id: home for home in self._world.store.volume_homes}

    def check_nothing_is_destroyed(self):
        if lost := self._written.keys() - self._destroyed - self.on_disks():
            raise BrokenRule(f"{len(lost)} rows are on no disk")

    def check_nothing_is_hidden(self, name):
        """Call this while the service runs and no problem is listed."""
        [program] = self._world.programs(self._world.service_id(name))
        lacking = self.on_disks(name) - set(rows_in(program.machine.volumes.mountpoint(name)))
        if name in self._has_chosen:
            self._has_chosen.remove(name)
            self._given_up[name] |= lacking
        if hidden := lacking - self._given_up[name]:
            raise BrokenRule(f"{name} silently runs without {len(hidden)} rows")


class Machine(disasters.Machine):
    def open_volumes(self):
        (self.disk / "volumes").mkdir(exist_ok=True)
        return super().open_volumes()

    def set_read_only(self, is_read_only):
        self.fail_disk("read-only" if is_read_only else "")


class SnapshotWorld(disasters.BackupWorld):
    machine_kind, promises_kind = Machine, Promises

    async def swarm_file(self):
        yield CreateBackupMessage(data=b"state")

    @asynccontextmanager
    async def alive(self, nodes=3):
        async with super().alive(nodes):
            await set_swarm(self, level=LEVEL)
            yield self
            self.promises.check_nothing_is_destroyed()

    def take_snapshots(self):
        """Return the state of the managers, and an image of each machine's volumes."""
        images = {machine: machine.image_of("volumes") for machine in self.machines}
        return (list(self.store.snapshot()()), self.store.index), images

    async def restore(self, snapshots, machines, *, managers):
        """Switch the machines off for longer than a lease, and start them from their snapshots."""
        state, images = snapshots
        if managers:
            self.stop_leader()
        for machine in machines:
            await machine.lose_power()
        await asyncio.sleep(12)
        self.promises.check_nothing_is_destroyed()
        for machine in machines:
            shutil.rmtree(machine.volumes.directory)
            shutil.copytree(images[machine], machine.volumes.directory)
            # A real worker removes the containers that were on the snapshot.
            for user in machine.volumes.directory.glob("*/users/*"):
                user.unlink()
            machine.boot()
        if managers:
            self.ledger.restore(*state)
            for machine in self.machines:
                machine.volumes.changed()
            self.start_leader()
        self.promises.note_restore()

    async def choices(self, name):
        """Return the commands that the problem of a home that is behind prints, or else those of a waiting task."""
        for problem in await found(self.store, self.clock.now(), "volume-home-behind"):
            if problem.name == name:
                return [step.partition(": ")[2] for step in problem.fix.split("; ")]
        return [command for wait in self.waits(name) for _, command in wait.remedies if command]
