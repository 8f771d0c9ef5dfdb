"""Runtime: manages the containers of one node, from images' layers to exit codes.

    create   everything up to the moment before the program starts (create.py)
    launch   one byte into crun's fifo
    wait     conmon's pidfd, then its exit file
    remove   SIGKILL to the first process (its PID namespace dies with it), then groups, mounts and files

A container outlives the worker that created it: `stop` leaves them running, and `adopt` finds them again. The files are
authoritative (RUN/tasks/ID, STATE/tasks/ID, see rootfs.py); the state in memory is derived from them.

Commands in containers are in commands.py, access to their files in roots.py, and their directories in directories.py.
The files that outlast them are in kept_files/, and the repairs of the host in host_repairs.py.
The runtime never decides when a container starts or stops, and knows nothing about images, networks and health checks.
"""

import asyncio
import os
import re
import resource
import signal
from collections.abc import AsyncIterator, Callable, Mapping, Sequence, Set
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from flota.base.background import to_the_end
from flota.base.files.path_checks import exists
from flota.base.notifier import Notifier
from flota.base.threads import Threads
from flota.base.timer_alignment import aligned
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import SubordinateIds
from flota.v1.tasks_pb2 import TaskStats
from flota.v1.types_pb2 import ResourceRequirements, Throttle
from flota.worker.files import private_directories
from flota.worker.kept_files.carry_over import CarryOver
from flota.worker.kept_files.implicit_volumes import ImplicitVolumes
from flota.worker.kept_files.node_files import KeptFiles
from flota.worker.kept_files.saving import Saving
from flota.worker.kept_files.upkeep import Upkeep
from flota.worker.logs.rotation import Rotation, Rule
from flota.worker.logs.shipping.shipper import Shipper
from flota.worker.runtime import machine
from flota.worker.runtime.cgroups import cgroup_tuning
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.cgroups.memory_groups import MemoryGroups, Shortage
from flota.worker.runtime.cgroups.pause import Freezer
from flota.worker.runtime.cgroups.usage import Gauges
from flota.worker.runtime.configuration import cdi, debug_target, host_options, limits
from flota.worker.runtime.configuration.exec_spec import Execution
from flota.worker.runtime.container import (
    BadContainer,
    Container,
    ContainerError,
    ContainerState,
    Exit,
    Phase,
    PlacedFile,
    Running,
)
from flota.worker.runtime.create import Maker, rotation_of
from flota.worker.runtime.execution import start_failures
from flota.worker.runtime.execution.commands import Commands
from flota.worker.runtime.execution.monitor import Monitored, Record, boot_id
from flota.worker.runtime.execution.oci import Program
from flota.worker.runtime.execution.processes import Completed
from flota.worker.runtime.execution.watchdogs import Watchdogs
from flota.worker.runtime.filesystem import mounts, rootfs
from flota.worker.runtime.filesystem.directories import Directories, unmount_and_delete
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.filesystem.roots import Roots
from flota.worker.runtime.host_repairs import HostRepairs, inspect_host
from flota.worker.runtime.known_containers import KnownContainers
from flota.worker.runtime.security import apparmor, user_namespace
from flota.worker.runtime.security.capabilities import effective
from flota.worker.runtime.security.seccomp_cache import Filters
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.workspace import Workspace
from flota.worker.volumes.store import Volumes

_log = structlog.get_logger("runtime")

_END_LIMIT = 10.0
_LEAVE_LIMIT = 5.0
_LEAVE_PAUSE = 0.005
_SHARES_INTERVAL = 1.0
# A change of a container counts as recent for these seconds, in which its owner records it too.
_RECENT = 3.0
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")


class Runtime:
    """The containers of this node. One instance per worker; all methods on the event loop."""

    def __init__(
        self,
        *,
        run_directory: Path,
        state_directory: Path,
        layers_directory: Path,
        cgroup_parent: str,
        users: SubordinateIds | None = None,
    ) -> None:
        """`run_directory` is RUN, `state_directory` is STATE, and `layers_directory` has the images' layers.

        `users` is the host ID range for the containers' user namespace; None disables the remapping.
        """
        self._run = run_directory.absolute()
        self._users = UserNamespace(self._run, state_directory.absolute(), users) if users is not None else None
        # Where Roots mounts stopped containers and images.
        self._inspected = run_directory.absolute() / "looked-at"
        self._program = Program(run_directory.absolute() / "runtime")
        self._directories = Directories(self._run, state_directory.absolute(), self._program.state_root)
        self._layers = layers_directory.absolute()
        self._cgroup_parent = cgroup_parent
        self._containers = KnownContainers()
        self._warming_up: asyncio.Future[None] | None = None
        self._changes, self._recent_until = Notifier(), 0.0
        self._rotation = Rotation()
        self.shipper = Shipper(state_directory.absolute() / "shipping", self._directories.states)
        self._moves_are_free = False
        # Describes the container that uses the most memory, for the error of an OOM kill on a full node.
        self.largest_user: Callable[[], str] = str
        self.take_memory_sample: Callable[[], dict[str, int] | None] = lambda: None
        self.described_devices = cdi.Reader()
        self.volumes = Volumes(state_directory.absolute() / "volumes")
        implicit = ImplicitVolumes(self._directories, self.volumes, lambda: self._maker.users)
        carrying = CarryOver(self._directories, self.volumes, implicit, lambda: self._mounter)
        self.kept_files = KeptFiles(implicit, carrying, Saving(self._directories, self.volumes))
        self.upkeep = Upkeep(self.volumes, self._directories.bundles)

    async def start(self) -> None:
        """Check and prepare the machine. Raises RuntimeUnavailable."""
        found = inspect_host(self._cgroup_parent)
        profile = apparmor.DefaultProfile(enabled=found.apparmor)
        await profile.ensure()
        found = replace(found, apparmor_profile=profile.was_loaded)
        self._cgroups = Cgroups(found)
        self.memory = MemoryGroups(found, self._cgroups.locate, self._run / "memory-limit")
        self._freezer = Freezer(self._program, self._cgroups)
        await self._program.find()
        # Each container takes two descriptors, for which the default limit is often too low.
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        await self._prepare_files()
        self._mounter = mounts.Mounter(self._layers)
        # Some calls wait for a disk, and removals use CPU time.
        self._threads = Threads("runtime", 4 + (os.cpu_count() or 1))
        # The kernel has one lock for changes of control groups: more threads would only wait for it.
        self._cgroup_thread = Threads("cgroups")
        await self._in_thread(self._cgroups.prepare)
        self.watchdogs = Watchdogs(
            self._directories.bundles,
            self._cgroups,
            self._cgroup_thread,
            lambda id: self._containers.require(id).pidfd(),
        )
        found = machine.with_swap_known(found)
        shared = self._containers, self._directories, self._program
        self.host = HostRepairs(*shared, profile, self._cgroups, self._cgroup_thread, self._threads, found)
        self._gauges = Gauges(found, self._cgroups.locate)
        filters = Filters(self._program.state_root)
        self._maker = Maker(
            lambda: self.host.machine,
            self._program,
            self._cgroups,
            self._mounter,
            self.volumes,
            self._threads,
            self._cgroup_thread,
            filters,
            self.described_devices,
            self._run / "docker.sock",
            self._users,
        )
        self.commands = Commands(*shared, self._freezer, self._threads, found, profile)
        self.roots = Roots(*shared, self._mounter, self.volumes, self._threads, self._inspected)
        self._moves_are_free = await self._in_thread(cgroup_tuning.free)
        await self._in_thread(rootfs.make_skeleton, self._directories.skeleton)
        await self._in_thread(unmount_and_delete, self._inspected)
        await self._rotation.start()
        await self.shipper.start()
        self._compiling = asyncio.create_task(self._compile(filters))

    async def _prepare_files(self) -> None:
        for directory in (
            self._directories.bundles,
            self._directories.states,
            self._inspected,
            self._program.state_root,
        ):
            private_directories.directory(directory)
        await asyncio.to_thread(self.volumes.restrict_access)
        record = self.volumes.directory.parent / "worker/write-errors.json"
        await asyncio.to_thread(self.volumes.write_errors.load, record, boot_id())
        await self.volumes.mark_unmarked()
        if self._users is None:
            await asyncio.to_thread(user_namespace.forget, self._run)
        else:
            await asyncio.to_thread(self._users.prepare)
            # The containers' root must be able to traverse this directory to mount what is below, but not to list it.
            os.chown(self._directories.bundles, -1, self._users.ids.first_group)
            self._directories.bundles.chmod(0o710)

    async def _compile(self, filters: Filters) -> None:
        if self._program.name == "crun" and self.host.machine.seccomp:
            await self._mounter.call(filters.compile_default, effective((), (), self.host.machine.capabilities))

    async def maintain_shares(self, running: Callable[[], Sequence[Task]]) -> None:
        """Keep setting each stack's cgroup weight and memory protection from its running tasks' reservations."""
        while True:
            await self._cgroup_thread.call(partial(self._cgroups.apply_shares, running()))
            await self._until_changed()
            await asyncio.sleep(aligned(_SHARES_INTERVAL))

    async def _until_changed(self) -> None:
        """Wait until a container has recently been created, started, updated, ended or removed."""
        await self._changes.wait_for(lambda: asyncio.get_running_loop().time() < self._recent_until)

    def _note_change(self) -> None:
        self._recent_until = asyncio.get_running_loop().time() + _RECENT
        self._changes.notify()

    async def stop(self) -> None:
        """Stop watching the containers. They and their monitors keep running."""
        for one in self._containers.values():
            one.close()
        self._containers.clear()
        self._compiling.cancel()
        await asyncio.wait([self._compiling])
        await self.shipper.stop()
        await self._rotation.stop()
        await self._in_thread(self._cgroups.close)
        self.volumes.write_errors.close()
        self._mounter.stop()
        self._threads.stop()
        self._cgroup_thread.stop()
        self._program.close()

    @property
    def name(self) -> str:
        """The OCI runtime in use: crun or runc."""
        return self._program.name

    @property
    def version(self) -> str:
        """The version of the OCI runtime."""
        return self._program.version

    @property
    def state_directories(self) -> Path:
        """The parent of each container's directory with its log."""
        return self._directories.states

    def log_file(self, container_id: str) -> Path:
        """The container's log, written by conmon."""
        return self._directories.paths(container_id).log

    def anonymous_volumes(self, container_id: str) -> Path:
        """The directory of the container's anonymous volumes, which are kept as long as its log."""
        return self._directories.anonymous_volumes(container_id)

    async def create(self, container: Container) -> bool:
        """Create a container and everything it needs, up to the moment before its program starts.

        Returns whether it starts on a new or empty volume.
        On failure it cleans up, and raises BadContainer if a retry would not help, or else ContainerError.
        """
        if not _ID.fullmatch(container.id):
            raise BadContainer(f"invalid container id {container.id!r}: letters, digits, _ . and -")
        if container.task.existing_volumes:
            await self._in_thread(self.volumes.check_existing, container.task)
        if container.task.one_off.target_id:
            await self._create_beside(container, container.task.one_off.target_id)
            return False
        return await self._create(container)

    async def _create_beside(self, container: Container, target_id: str) -> None:
        target = self._containers.get(target_id)
        if target is not None and target.is_alive:
            if not self._program.started(target_id):
                # The target's main process is still the OCI runtime itself, which has host files open.
                raise BadContainer("the program of the task to debug has not started yet")
            try:
                paths = self._directories.paths(target_id)
                await self._create(await self._in_thread(debug_target.beside, container, target.record.pid, paths))
            except (OSError, ContainerError) as error:
                if target.is_alive:
                    raise error if isinstance(error, BadContainer) else BadContainer(str(error)) from None
        # Check again afterwards: if the target had exited, its PID could have led to another process's namespaces.
        if target is None or not target.is_alive:
            await self.remove(container.id)
            raise BadContainer("the task to debug has ended")

    async def _create(self, container: Container) -> bool:
        async with self._containers.locked(container.id):
            if container.id in self._containers or (
                not container.again and await self._in_thread(exists, self._directories.paths(container.id).state)
            ):
                raise ContainerError(f"container {container.id} exists already")
            await self.host.ensure_profile()
            self.warm_up()
            try:
                if container.order is not None:
                    await self.shipper.begin(container.id, container.order)
                record, has_new_volume = await self._maker.make(container, self._directories.paths(container.id))
            except BaseException as error:
                try:
                    await to_the_end(self._undo(container.id, keep_files=container.again))
                except ContainerError:
                    _log.exception("cannot clean up after a container that was not created", container=container.id)
                if isinstance(error, OSError):
                    raise ContainerError(f"the container could not be created: {error}") from None
                raise
            self._follow(container.id, record, rotation_of(container))
        return has_new_volume

    def warm_up(self) -> None:
        """Warm up the kernel's cgroup lock before a container is created. Cheap, may be called at any time."""
        if not self._moves_are_free and (self._warming_up is None or self._warming_up.done()):
            self._warming_up = self._threads.call(self._cgroups.warm_up)

    async def launch(self, container_id: str) -> Running:
        """Start a created container's program. Raises ContainerError."""
        await self._freezer.rested(container_id)
        one = self._containers.require(container_id)
        await self._program.start(container_id, one.signal)
        self._note_change()
        return Running(one.record.pid, container_id)

    def runs(self, container_id: str) -> bool:
        """Whether the container exists and has not ended, so that more output may follow."""
        return self._containers.runs(container_id)

    def is_alive(self, container_id: str) -> bool:
        """Whether the container's main process exists right now."""
        one = self._containers.get(container_id)
        return one is not None and one.is_alive

    async def until_dead(self, container_id: str) -> None:
        """Wait until `is_alive` is false, even if the container's monitor is blocked."""
        if (one := self._containers.get(container_id)) is not None:
            await one.until_dead()

    async def wait(self, container_id: str) -> Exit:
        """Wait for the container to exit, even if it was adopted. Raises ContainerError if it is unknown."""
        return await asyncio.shield(self._containers.require(container_id).exit)

    async def signal(self, container_id: str, number: int) -> None:
        """Send a signal to the container's first process, and resume it if it is paused. No error if it has ended."""
        one = self._containers.get(container_id)
        if one is not None:
            one.signal(number)
            try:
                await self._freezer.thaw(container_id)
            except ContainerError:
                # The signal may have terminated the container already.
                if self._cgroups.is_frozen(container_id):
                    raise

    def is_paused(self, container_id: str) -> bool:
        """Whether the container is paused."""
        return self._freezer.is_frozen(container_id) and self.runs(container_id)

    async def pause(self, container_id: str) -> None:
        """Freeze all processes of the container until `resume` or `signal`. Raises ContainerError."""
        if not self.runs(container_id) or not self._program.started(container_id):
            raise ContainerError(f"container {container_id} does not run")
        await self._freezer.freeze(container_id)

    def resting(self, container_ids: Sequence[str]) -> AbstractContextManager[None]:
        """Delay health checks and execs in these containers during the block, while a helper freezes them."""
        return self._freezer.resting(container_ids)

    async def resume(self, container_id: str) -> None:
        """Resume a paused container. Raises ContainerError."""
        await self._freezer.thaw(container_id)

    async def update(self, container_id: str, wanted: ResourceRequirements, lifted: Sequence[Throttle] = ()) -> None:
        """Change a running container's limits, and remove the I/O limits `lifted`. For a stopped one, only validate.

        Raises BadContainer (invalid limits), ContainerError.
        """
        try:
            resources = limits.changed_resources(wanted, self.host.machine.ability)
        except ValueError as error:
            raise BadContainer(str(error)) from None
        if not self.runs(container_id):
            return
        if lifted and "io" not in self.host.machine.missing_controllers:
            resources |= host_options.without_limits(lifted)
        await self._program.update(container_id, resources, self._directories.paths(container_id).bundle)
        self._note_change()
        if not wanted.pids_limit:
            try:
                await self._in_thread(self._cgroups.allow_processes, container_id)
            except OSError as error:
                raise ContainerError(f"the limit of processes could not be lifted: {error}") from None

    async def execute(self, container_id: str, argv: Sequence[str], *, limit: float) -> Completed:
        """Run a health check or hook in the container; see Commands.execute."""
        return await self.commands.execute(container_id, argv, limit=limit)

    async def run_hook(self, container_id: str, wanted: Execution, *, limit: float) -> Completed:
        """Run a lifecycle hook in the container; see Commands.run_hook."""
        return await self.commands.run_hook(container_id, wanted, limit=limit)

    async def share_lease(self, holder_id: str, container_id: str) -> None:
        """See Watchdogs.share_lease."""
        await self.watchdogs.share_lease(holder_id, container_id)

    async def append_log(self, source_id: str, container_id: str) -> None:
        """Append the log of the exited container `source_id` to the log of `container_id`. Raises OSError.

        `container_id` must not have started yet.
        """

        def append() -> None:
            with suppress(FileNotFoundError), self.log_file(container_id).open("r+b") as log:
                log.seek(0, os.SEEK_END)
                log.write(self.log_file(source_id).read_bytes())

        await self._in_thread(append)

    def upper_directory(self, container_id: str) -> Path:
        """The directory with a container's changes: the upper directory of its overlay."""
        return self._directories.paths(container_id).state / "upper"

    async def members(self, container_id: str) -> set[int]:
        """Return the host PIDs of a container's processes. Raises ContainerError."""
        self._containers.require(container_id)
        return await self._in_thread(self._cgroups.members, container_id)

    def members_now(self, container_id: str) -> set[int]:
        """Like `members`, but blocking, and empty unless the container is running. Call it in a thread."""
        return self._cgroups.members(container_id) if self.runs(container_id) else set()

    @asynccontextmanager
    async def workspace(self, container_id: str, skeleton: Path) -> AsyncIterator[Workspace]:
        """Provide a workspace for the duration of a build step. `skeleton` is its container's lowest layer."""
        await self.host.ensure_profile()
        try:
            yield Workspace(
                self._maker,
                ContainerPaths(
                    self._directories.bundles / container_id, self._directories.states / container_id, skeleton
                ),
            )
        finally:
            await self.remove(container_id)

    async def usage(self, container_ids: Sequence[str]) -> Mapping[str, TaskStats]:
        """Current resource usage of running containers; ended ones are left out."""
        return await self._in_thread(self.usage_now, container_ids)

    def usage_now(self, container_ids: Sequence[str]) -> Mapping[str, TaskStats]:
        """Like `usage`, but blocking. Call it in a thread."""
        known = ((one, self._containers.get(one)) for one in container_ids)
        return self._gauges.read({one: it.record.pid for one, it in known if it is not None and not it.has_ended})

    def attach_socket(self, container_id: str) -> Path:
        """conmon's socket for input and output of the container's main program."""
        return self._directories.paths(container_id).bundle / "attach"

    def monitor_pid(self, container_id: str) -> int:
        """The process id of the container's conmon. Raises ContainerError."""
        return self._containers.require(container_id).record.monitor

    def control_fifo(self, container_id: str) -> Path:
        """conmon's fifo for the size of the container's main terminal."""
        return self._directories.paths(container_id).bundle / "ctl"

    async def edit_hosts(self, container_id: str, change: Callable[[str], str]) -> None:
        """Rewrite /etc/hosts of a running container with `change`. Raises OSError."""
        await self._in_thread(rootfs.edit_hosts, self._directories.paths(container_id), change)

    async def renew_files(self, container_id: str, files: tuple[PlacedFile, ...]) -> bool:
        """Update a running container's secrets and configs, and return whether any changed. Raises OSError."""
        return await self._in_thread(rootfs.renew_files, self._directories.paths(container_id), files)

    async def remove(self, container_id: str, *, keep_log: bool = False, keep_files: bool = False) -> None:
        """Remove a container and its files, killing it if it is running. No error if it does not exist.

        `keep_log` keeps its log and anonymous volumes, and `keep_files` keeps everything that it wrote. Raises
        ContainerError if the removal is incomplete, in which case a retry may help.
        """
        async with self._containers.locked(container_id):
            await to_the_end(self._discard(container_id, keep_log=keep_log, keep_files=keep_files))

    async def adopt(self, again: Set[str] = frozenset()) -> dict[str, ContainerState]:
        """Find the containers of earlier workers, and watch them. Incompletely created ones are removed.

        The containers in `again` may be restarted, so their files are kept. If only files are left of such a container,
        it is not returned.
        """
        result = {}
        records = await self._in_thread(self._directories.scan, again)
        await self._cgroup_thread.call(partial(self._cgroups.adopt, records.keys()))
        for container_id, record in records.items():
            if record is None:
                try:
                    await self.remove(container_id, keep_files=container_id in again)
                except ContainerError:
                    _log.exception("cannot clean up after a half-created container", container=container_id)
                continue
            one = self._containers.get(container_id)
            if one is None:
                one = self._follow(container_id, record, Rule.read(self._directories.bundles / container_id))
            if one.has_ended:
                result[container_id] = ContainerState(Phase.ENDED, exit=one.exit.result())
            else:
                self._program.finish_start(container_id, one.signal)
                phase = Phase.RUNNING if self._program.started(container_id) else Phase.CREATED
                result[container_id] = ContainerState(phase, pid=record.pid)
        for container_id in result:
            self.watchdogs.end_freeze(container_id)
        self.shipper.ship_remaining()
        self._freezer.adopt(name for name, one in result.items() if one.phase == Phase.RUNNING)
        return result

    def _follow(self, container_id: str, record: Record, rule: Rule | None) -> Monitored:
        paths = self._directories.paths(container_id)
        one = Monitored(record, paths.bundle, partial(self._with_cause, container_id))
        self._containers[container_id] = one
        self._note_change()
        one.exit.add_done_callback(lambda _: self._note_change())
        if rule is not None:
            self._rotation.follow(container_id, paths.log, rule)
        self.shipper.follow(container_id, paths.log, one.exit)
        return one

    def _with_cause(self, container_id: str, ended: Exit) -> Exit:
        # conmon's `oom` file is unreliable: on cgroup v1 it appears for every container when the parent group runs out
        # of memory.
        shortage = self.memory.shortage(container_id)
        if shortage is Shortage.NODE:
            return replace(ended, oom_killed=True, node_was_full=True, largest_user=self.largest_user())
        if shortage is not None:
            return replace(ended, oom_killed=True)
        return start_failures.explain(ended, self._directories.paths(container_id))

    async def _undo(self, container_id: str, *, keep_files: bool) -> None:
        # Wait until the mounting thread is idle: it finishes its work even after the caller was cancelled.
        await self._mounter.call(int)
        await self._discard(container_id, keep_files=keep_files)

    async def _discard(self, container_id: str, *, keep_log: bool = False, keep_files: bool = False) -> None:
        one = self._containers.get(container_id)
        if one is not None and not one.has_ended:
            await self.signal(container_id, signal.SIGKILL)
            try:
                async with asyncio.timeout(_END_LIMIT):
                    await asyncio.shield(one.exit)
            except TimeoutError:
                raise ContainerError(f"container {container_id} does not end though it was killed") from None
        await self._leave_group(container_id)
        await self.watchdogs.until_gone(container_id)
        await self._rotation.unfollow(container_id)
        if not keep_log and not keep_files:
            await self.shipper.detach(container_id, self._directories.paths(container_id).log)
        try:
            # Delete the files last, and the bundle very last: after an interruption, the bundle shows that cleanup is
            # due.
            if keep_files:
                self.volumes.note_stopped(container_id)
            else:
                await self.volumes.release(container_id)
            await self._in_thread(self._directories.delete, container_id, keep_log, keep_files)
        except OSError as error:
            raise ContainerError(f"container {container_id} could not be removed: {error}") from None
        self._containers.pop(container_id, None)
        self._note_change()
        self._freezer.forget(container_id)

    async def _leave_group(self, container_id: str) -> None:
        deadline = asyncio.get_running_loop().time() + _LEAVE_LIMIT
        stack = os.path.dirname(self._cgroups.locate(container_id))
        while not await self._cgroup_thread.call(partial(self._cgroups.remove, container_id)):
            if asyncio.get_running_loop().time() > deadline:
                raise ContainerError(f"processes of container {container_id} do not end though they were killed")
            await self._in_thread(self._cgroups.kill, container_id)
            await asyncio.sleep(_LEAVE_PAUSE)
        # The monitor of a partly created container may still be exiting. After the deadline, `repair_cgroups` retries.
        while stack and not await self._cgroup_thread.call(partial(self._cgroups.remove_if_unused, stack)):
            if asyncio.get_running_loop().time() > deadline:
                return
            await asyncio.sleep(_LEAVE_PAUSE)

    async def _in_thread[T](self, function: Callable[..., T], *args: Any) -> T:
        return await self._threads.call(partial(function, *args))
