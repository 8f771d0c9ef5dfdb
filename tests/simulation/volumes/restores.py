"""Extends disasters.py with machines and managers that are restored from snapshots, and disks that turn read-only.

The guarantees are judged by the rows that programs wrote:

1. Two programs of a service never run at once.
2. A row leaves the disks only with the restore of the last disk that has it, or by a `volume rm` of its volume.
3. A failover leaves behind only rows from after the time that it states, and none after a last sync.
4. A service runs without a surviving row only if a promotion or `--accept` has left that very row behind, or while an
   alarm says so. `flota status` names a volume that has the row.
5. No alarm of a restore is raised before a restore.

What an unfinished transfer has written into a copy is of no one point in time, and does not count.
"""

import asyncio
import os
import shutil
from collections import defaultdict
from contextlib import asynccontextmanager
from unittest.mock import patch

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement import replaced_volumes
from flota.manager.homes.placement.users import services_naming, writers_of_copies
from flota.manager.volumes.copies import pruning
from flota.manager.volumes.copies.kept_states import KeptStates
from flota.manager.volumes.copies.nodes import CalledNodes
from flota.rpc.errors import Unavailable
from flota.v1.control_pb2 import CreateBackupMessage
from flota.v1.volumes_pb2 import PruneNodeVolumesRequest
from flota.worker.volumes.transfer import incoming, journal
from flota.worker.volumes.users import ServiceUsers
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.volumes import disasters, promises
from tests.simulation.volumes.record import rows_in
from tests.unit.manager.problems.support import found

# The longest time in seconds from the start of a sync cycle to its arrival.
_TRANSFER_TIME = 5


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
        # The rows that a restore has left only in unfinished transfers. Their directories may be renamed later.
        self._unfinished = set()
        self._written_at = {}
        self._has_restored = False

    def permit(self, name):
        """A command excuses nothing until it has changed the home."""

    def check(self):
        for home in self._world.store.volume_homes:
            old = self._homes.get(home.id, home)
            self._homes[home.id] = home
            if not self._has_restored and (home.later_states or home.has_newest_state or home.resumed_epoch):
                self._break(f"{home.name} has an alarm of a restore")
            is_promoted = old.chosen_epoch < home.chosen_epoch
            if is_promoted and old.abandoned_epoch != old.epoch:
                self._check_failover(old, home)
            if is_promoted or (old.HasField("lineage") and old.lineage.created_at != home.lineage.created_at):
                self._given_up[home.name] |= self.on_disks(home.name) - self._rows_at(home)

    def _rows_at(self, home):
        return set(rows_in(self._world.folder / home.node_id / "volumes" / home.name / "_data"))

    def _check_failover(self, old, home):
        left = self._rows_at(old) - self._rows_at(home) - self._given_up[home.name]
        if not home.promoted.is_last_sync:
            # The time of a restored copy is that of its arrival.
            stated = seconds(home.promoted.taken_at) - _TRANSFER_TIME * self._has_restored
            left = {row for row in left if self._written_at[row] < stated - 0.001}
        if left:
            self._break(f"the failover of {home.name} loses {len(left)} more rows than it states")

    def started(self, program):
        name = program.task.service_annotations.name
        if self._world.programs(program.task.service_id):
            self._break(f"two writers of {name}")
        self.programs.append(program)
        path = program.machine.volumes.mountpoint(name) / "rows"
        self._files.append((program, [os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)]))

    def _write(self, program, files):
        if not program.machine.is_read_only:
            self._written_at[str(len(self._written))] = self._world.clock.now()
            super()._write(program, files)

    def on_disks(self, name=""):
        directories = self._world.folder.glob(f"*/volumes/{name}*")
        return {row for directory in directories for row in rows_in(_consistent_data(directory))}

    def note_removal(self, rows):
        self._destroyed |= rows

    def note_restore(self):
        self._has_restored = True
        self._destroyed = self._written.keys() - self.on_disks()
        copies = self._world.folder.glob("*/volumes/*.copy")
        self._unfinished |= {row for copy in copies for row in rows_in(copy / "_data")} & self._destroyed
        self._homes = {home.id: home for home in self._world.store.volume_homes}

    def check_nothing_is_destroyed(self):
        if lost := self._written.keys() - self._destroyed - self.on_disks():
            raise BrokenRule(f"{len(lost)} rows are on no disk")

    def check_nothing_is_hidden(self, name, named_rows):
        """Call this while the service runs and no alarm is listed. `named_rows` are in the listed kept states."""
        [program] = self._world.programs(self._world.service_id(name))
        lacking = self.on_disks(name) - set(rows_in(program.machine.volumes.mountpoint(name)))
        if unnamed := lacking - named_rows:
            raise BrokenRule(f"no problem says where {len(unnamed)} rows of {name} are")
        if hidden := lacking - self._given_up[name] - self._unfinished:
            raise BrokenRule(f"{name} silently runs without {len(hidden)} rows")


class Machine(disasters.Machine):
    def open_volumes(self):
        (self.disk / "volumes").mkdir(exist_ok=True)
        volumes = super().open_volumes()
        volumes.service_users = self._service_users
        volumes.kept_by_managers = self._kept_by_managers
        return volumes

    async def _service_users(self, names):
        store = self.world.store
        services = services_naming(names, store.services, None) | writers_of_copies(names, self.id, store)
        return ServiceUsers(services, replaced=replaced_volumes.removable(names, store.nodes.get(self.id), store))

    async def _kept_by_managers(self, names):
        world = self.world
        kept = await world.on_the_leader(pruning.kept_volumes(world.store, world.copy_nodes, self.id, names))
        if isinstance(kept, BaseException):
            raise Unavailable("no leader")
        return kept

    async def prune(self):
        """Run `volume prune --all` for this node, and return its answer or its error."""
        request = PruneNodeVolumesRequest(node_id=self.id, request={"all": True})
        return await self.world.on_the_leader(self.world.volume_calls.PruneVolumes(request, None))

    def set_read_only(self, is_read_only):
        self.fail_disk("read-only" if is_read_only else "")


class SnapshotWorld(disasters.BackupWorld):
    machine_kind, promises_kind = Machine, Promises

    async def swarm_file(self):
        yield CreateBackupMessage(data=b"state")

    @asynccontextmanager
    async def alive(self, nodes=3):
        write = journal.write_durably

        def write_in_virtual_time(path, content):
            write(path, content)
            os.utime(path, (self.clock.now(), self.clock.now()))

        with patch.object(journal, "write_durably", write_in_virtual_time):
            async with super().alive(nodes):
                await set_swarm(self)
                yield self
                self.promises.check_nothing_is_destroyed()

    def more_loops(self, calls):
        self.copy_nodes = CalledNodes(calls)
        return [*super().more_loops(calls), KeptStates(self.store, self.clock, self.copy_nodes)]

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
        return [remedy.command for wait in self.waits(name) for remedy in wait.remedies if remedy.command]

    async def kept_states(self):
        """Return the printed commands that remove kept states, each with the rows that it would delete."""
        kept = {}
        for problem in await found(self.store, self.clock.now(), "volume-state-kept"):
            if problem.kind == "node":
                command = problem.fix.rpartition(": ")[2]
                [machine] = (machine for machine in self.machines if machine.hostname == problem.name)
                kept[command] = set(rows_in(machine.volumes.mountpoint(command.split()[-1])))
        return kept
