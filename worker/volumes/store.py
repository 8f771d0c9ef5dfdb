"""Named volumes of this node: directories that outlive the tasks that use them (Docker's "local" driver).

    STATE/volumes/NAME/volume.json   labels, driver options, creation time, history (histories.py)
                      /_data         the data that containers see; with driver options, the mount point
                      /_data@list    the files that an image or a commit has put there (kept_files/list_files.py)
                      /storage.json  identifies the storage at _data (storage_markers.py)
                      /users/ID      an empty file for each container that uses the volume
                      /filling       the token of an unfinished copy of an image's content (copy_up.py)
                      /sent          the epoch in which a move sent the volume (copy_store.py)
                      /write-failure marks data whose disk has failed a write (failure_marks.py)
                      /import        the record of the last import (import_records.py)
                      /trial         the mount point for testing changed driver options

A volume is created at its first use and stays until it is removed.
"""

import asyncio
import errno
import os
import re
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from flota.base.background import in_thread
from flota.base.files import file_systems
from flota.base.files.durable_files import sync_directory, write_durably
from flota.base.files.format_versions import Unreadable, existing, json_text, read_json, to_dataclass
from flota.base.files.path_checks import is_dir, matching
from flota.rpc.errors import FailedPrecondition, NotFound, Unavailable
from flota.specs.access.passwords import hidden
from flota.specs.rules.mounts import fault_of_options
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1 import types_pb2 as types
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver, Mount, OnLoss
from flota.worker.files import private_directories
from flota.worker.runtime.container import BadContainer, ContainerError, WrongStorage
from flota.worker.runtime.filesystem import mounts, network_shares
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.volumes import driver_mounts, histories, import_records, pruning, storage_markers
from flota.worker.volumes.copy_up import has_data
from flota.worker.volumes.filling import copy_up, note_seed
from flota.worker.volumes.identities import Identities, is_marked, refusal
from flota.worker.volumes.record import BrokenVolume as BrokenVolume
from flota.worker.volumes.record import Volume as Volume
from flota.worker.volumes.transfer.tree import list_of
from flota.worker.volumes.unreadable_files import UnreadableFiles
from flota.worker.volumes.users import ServiceUsers, no_services
from flota.worker.volumes.write_errors import WriteErrors

_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_DRIVERS = ("", "local")
# The maximum seconds that a starting worker spends on marking the storage of volumes from an earlier release.
_MARKING_TIMEOUT = 5.0


class VolumeInUse(FailedPrecondition):
    """A container uses the volume. The message is for users."""


class VolumeNotFound(NotFound):
    """There is no such volume on this node. The message is for users."""


class Volumes:
    """The volumes in `directory`. `changed` is called, on any thread, when one is created, changed or removed."""

    def __init__(self, directory: Path) -> None:
        self.changed: Callable[[], None] = lambda: None
        self.service_users: Callable[[list[str]], Awaitable[ServiceUsers]] = no_services
        self.kept_by_managers: pruning.AskManagers = pruning.no_managers
        # See SessionMessage.
        self.has_lists_outside = False
        # Copies that a transfer writes to.
        self.receiving: set[str] = set()
        self.directory = directory
        self.identities = Identities(directory)
        self.branches = histories.Branches()
        self.unreadable_files = UnreadableFiles(directory, self.get, lambda: self.changed())
        self.write_errors = WriteErrors(directory, self.all, lambda: self.changed(), self._has_active_users)
        self._disk_faults = (False, False, False)
        # The last report of the volumes, which still names them after their disk has failed.
        self.last_report: list[types.Volume] = []
        # Former users whose files in `users` could not be deleted, as on a read-only disk.
        self._released: set[str] = set()
        # The users that have not released their volumes. Those of an earlier worker are known after `adopt_users`.
        self._current_users: set[str] = set()
        # Those of them that have a volume and have not stopped, so that they may write.
        self._active_users: set[str] = set()
        self._knows_all_users = False
        self._stamp: tuple[int, int, int] | None = None
        # A lock exists as long as a task holds it or waits for it.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def restrict_access(self) -> None:
        """Let only root read the volumes, which may contain passwords and setuid programs. Blocks. Raises OSError."""
        private_directories.directory(self.directory)
        for file in matching(self.directory, "*/volume.json"):
            file.chmod(0o600)

    async def use(
        self, user: str, mount: Mount, content: Path, users: UserNamespace | None = None, *, new_options: bool = False
    ) -> Path:
        """Return the data directory of the volume in `mount`, creating it if needed. `user` uses it until `release`.

        `content` is the image's directory at the mount's target, which is copied into an empty volume. `users` is the
        container's user namespace. With `new_options`, different driver options replace the volume's instead of being
        refused. Raises BadContainer, ContainerError.
        """
        name = mount.source
        if new_options:
            await self._take_over_options(mount)
        volume = await self.hold(user, mount)
        async with self.lock(name):
            data = self.directory / name / "_data"
            if volume.options and not await asyncio.to_thread(mounts.is_mounted, data):
                await self._mount(volume, mount)
        if volume.options:
            # Wait outside the lock, so that a dead server does not prevent the volume from getting new options.
            await network_shares.until_it_answers(data, tuple(sorted(volume.options.items())))
        await self.check_storage(mount)
        if not mount.volume_nocopy:
            async with self.lock(name):
                if mount.read_only and not volume.options:
                    await network_shares.call(data, partial(note_seed, content, data))
                await copy_up(content, data, users)
        return data

    async def _mount(self, volume: Volume, mount: Mount) -> None:
        """Raises WrongStorage if a device that a writer has used before is missing, otherwise ContainerError."""
        try:
            await driver_mounts.mount(volume.name, volume.options, self.mountpoint(volume.name))
        except ContainerError as error:
            recorded = await asyncio.to_thread(storage_markers.recorded, self.directory / volume.name)
            was_used = recorded != storage_markers.Mark()
            if was_used and mount.volume_on_loss != OnLoss.ON_LOSS_EMPTY:
                raise WrongStorage(str(error)) from None
            raise

    async def check_storage(self, mount: Mount) -> None:
        """Check that a held volume still has the same storage. For a writer, also advance the storage's mark.

        Raises BadContainer, OSError.
        """
        name, directory = mount.source, self.directory / mount.source
        async with self.lock(name):
            volume = await asyncio.to_thread(self.get, name)
            # Skip read-only mounts of external storage: users may replace such a directory, for example to update a web
            # site.
            if volume is None or not is_marked(volume) or (volume.options and mount.read_only):
                return
            fault = await network_shares.call(directory / "_data", partial(storage_markers.fault, directory))
            if fault and mount.volume_on_loss == OnLoss.ON_LOSS_EMPTY and not mount.read_only:
                await asyncio.to_thread(self._renew, volume)
                fault = ""
            self.identities.note_use(name, fault)
            if not fault and not mount.read_only:
                await network_shares.call(
                    directory / "_data", partial(storage_markers.advance, directory, bool(volume.options))
                )
                if not volume.options:
                    data = directory / "_data"
                    await network_shares.call(data, partial(self.branches.note_writer, data))
        self.changed()
        if fault:
            # WrongStorage makes the task wait on this node. A volume without driver options has a home node, so its
            # task is rejected instead. The replacement waits in the scheduler, where promoting a copy can unblock it.
            raise (WrongStorage if volume.options else BadContainer)(refusal(name, fault))

    async def mark_unmarked(self) -> None:
        """Mark the volumes that an earlier release has filled, and duplicate their histories.

        Empty volumes get their mark at their next use.
        """

        def mark(volume: Volume) -> None:
            directory, data = self.directory / volume.name, self.mountpoint(volume.name)
            with suppress(OSError):
                is_present = not volume.options or mounts.is_mounted(data)
                if is_present and has_data(data) and not storage_markers.has_only_seed(directory):
                    storage_markers.advance(directory, bool(volume.options))

        with suppress(TimeoutError):
            async with asyncio.timeout(_MARKING_TIMEOUT):
                for volume in await asyncio.to_thread(self.all):
                    recorded = await asyncio.to_thread(storage_markers.recorded, self.directory / volume.name)
                    if is_marked(volume) and recorded == storage_markers.Mark() and not volume.copy_of:
                        await network_shares.call(self.mountpoint(volume.name), partial(mark, volume))
                    if is_marked(volume) and not volume.options:
                        data = self.mountpoint(volume.name)
                        async with self.lock(volume.name):
                            await network_shares.call(data, partial(histories.remember, data))

    async def accept(
        self, name: str, driver: Driver, labels: Mapping[str, str], only_if_changed: bool = False
    ) -> Volume:
        """Accept the volume's current storage under a new identity, creating the volume if it does not exist.

        The new identity prevents the copies and backups of the former data from being replaced. With `only_if_changed`,
        a volume whose storage has the expected mark keeps its identity. Either settles a failed write. Raises the same
        errors as `create`.
        """
        check_name(name)
        self._check_not_received(name)
        async with self.lock(name):
            volume = await self._get_or_create(name, driver if driver.options else None, labels)
            directory = self.directory / name
            fault = (
                await network_shares.call(directory / "_data", partial(storage_markers.fault, directory))
                if only_if_changed
                else ""
            )
            await asyncio.to_thread(self.write_errors.settle, volume)
            if fault or not only_if_changed:
                volume = await asyncio.to_thread(self._renew, volume)
        self.changed()
        return volume

    def _renew(self, volume: Volume) -> Volume:
        (data := self.mountpoint(volume.name)).mkdir(0o755, exist_ok=True)
        if not volume.options and not has_data(data):
            # The listed files would count as deleted by a task.
            list_of(data).unlink(missing_ok=True)
        self.write(renewed := replace(volume, created=datetime.now(UTC).isoformat(), epoch=0, serial=0))
        return renewed

    async def hold(self, user: str, mount: Mount) -> Volume:
        """Create the volume of `mount` if needed; `user` uses it until `release`. Raises BadContainer, OSError."""
        name = mount.source
        check_name(name)
        self._check_not_received(name)
        driver = mount.volume_driver if mount.HasField("volume_driver") else None
        async with self.lock(name):
            volume = await self._get_or_create(name, driver, mount.volume_labels)
            await in_thread(self._add_user, name, user)
            return volume

    async def hold_existing(self, user: str, name: str) -> Volume | None:
        """Like `hold`, but never creates the volume, which may be moved or removed while this waits for its lock."""
        check_name(name)
        async with self.lock(name):
            if (volume := await asyncio.to_thread(self.get, name)) is not None:
                await in_thread(self._add_user, name, user)
            return volume

    def check_existing(self, task: Task) -> None:
        """Raises BadContainer unless this node has the volumes that the managers expect for the task."""
        for name in task.existing_volumes:
            expected, volume = task.expected_volumes.get(name), self.get(name)
            if expected is not None and self.identities.was_removed(name, expected):
                continue
            if volume is None:
                raise BadContainer(f"this node has lost volume {name}, and no empty one is made in its place")
            if expected is not None and is_marked(volume) and (fault := self.identities.check(volume, expected)):
                self.changed()
                raise BadContainer(refusal(name, fault))

    async def release(self, user: str) -> None:
        """Release all volumes of `user`, and unmount the ones that have no users left. Raises OSError."""
        self.note_stopped(user)
        if await asyncio.to_thread(self.is_unreadable):
            self._released.add(user)
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(self.directory))
        for held in await asyncio.to_thread(self._used_by, user):
            async with self.lock(held.name):
                try:
                    await in_thread((held / "users" / user).unlink, missing_ok=True)
                except OSError:
                    self._released.add(user)
                    raise
                volume = await asyncio.to_thread(self.get, held.name)
                # Do not unmount a disk that an operator has mounted at a volume without driver options.
                if volume is not None and volume.options and not await asyncio.to_thread(self.users, held.name):
                    await network_shares.call(("unmount", held.name), partial(mounts.unmount, held / "_data"))
        self._current_users.discard(user)

    def note_stopped(self, user: str) -> None:
        """Record that `user` writes no more, although it may keep its volumes."""
        was_active = user in self._active_users
        self._active_users.discard(user)
        if was_active and not self._has_active_users():
            # The next check of write errors releases the disk.
            self.changed()

    def _has_active_users(self) -> bool:
        return bool(self._active_users) or not self._knows_all_users

    def adopt_running(self, containers: set[str]) -> None:
        """Record which running containers of an earlier worker have volumes. Call it before `adopt_users`. Blocks."""
        with suppress(OSError):
            containers = containers & {file.name for file in matching(self.directory, "*/users/*")}
        self._active_users |= containers

    def adopt_users(self, users: set[str]) -> None:
        """Record the containers of an earlier worker that may still use volumes."""
        self._current_users |= users
        self._knows_all_users = True

    def drop_stale_users(self) -> None:
        """Release the volumes of containers that were removed while the volumes' disk was not mounted. Blocks."""
        if not self._knows_all_users:
            return
        with suppress(OSError):
            for file in matching(self.directory, "*/users/*"):
                volume = None if file.name in self._current_users else self.get(file.parent.parent.name)
                # `release` needs the file to unmount a volume with driver options.
                if volume is not None and not volume.options:
                    file.unlink(missing_ok=True)

    async def create(self, name: str, driver: Driver, labels: Mapping[str, str], user: str = "") -> Volume:
        """Create a volume, with a generated name if `name` is empty; an existing one is returned if its options match.

        `user` uses it until `release`. Raises BadContainer, OSError.
        """
        if not name:
            name, labels = secrets.token_hex(32), {**labels, ANONYMOUS: ""}
        check_name(name)
        self._check_not_received(name)
        async with self.lock(name):
            volume, data = await self._get_or_create(name, driver, labels), self.mountpoint(name)
            if user:
                await in_thread(self._add_user, name, user)
            elif not volume.options and not await network_shares.call(data, partial(has_data, data)):
                self.identities.note_requested(volume)
                self.changed()
            return volume

    async def adopt(self, data: Path) -> Volume:
        """Move the directory `data` into a new anonymous volume. Raises OSError."""
        volume = await self.create("", Driver(), {})
        # The rename replaces the empty directory atomically, because both are on the same disk.
        await asyncio.to_thread(data.rename, self.mountpoint(volume.name))
        return volume

    def mountpoint(self, name: str) -> Path:
        """The directory that containers see."""
        return self.directory / name / "_data"

    def all(self, only: Collection[str] = ()) -> list[Volume]:
        """Return all volumes, or `only` those with these names, sorted by name. An unreadable one is a BrokenVolume."""
        names = sorted(os.listdir(self.directory)) if is_dir(self.directory) else []
        return [volume for name in names if (not only or name in only) and (volume := self.get(name))]

    def directory_changed(self) -> bool:
        """Whether volumes may have changed since the last call, also by an operator's mount(8) or mv(1)."""
        before, self._stamp = self._stamp, None
        with suppress(OSError):
            status = self.directory.stat()
            self._stamp = status.st_dev, status.st_ino, status.st_ctime_ns
        faults_before = self._disk_faults
        self._disk_faults = self.is_unreadable(), self.is_read_only(), self.is_system_disk_read_only()
        return self._stamp != before or faults_before != self._disk_faults or self.identities.have_changed()

    def is_unreadable(self) -> bool:
        """Whether the volumes' disk answers with I/O errors."""
        return file_systems.is_shut_down(self.directory)

    def is_read_only(self) -> bool:
        """Whether the volumes' disk takes no writes."""
        return file_systems.is_read_only(self.directory)

    def is_system_disk_read_only(self) -> bool:
        """Whether the state directory takes no writes, so that no container can start."""
        return file_systems.is_read_only(self.directory.parent)

    def users(self, name: str) -> set[str]:
        """The containers that use a volume."""
        with suppress(FileNotFoundError):
            return set(os.listdir(self.directory / name / "users")) - self._released
        return set()

    async def remove(self, name: str) -> None:
        """Delete a volume and its data. For a volume with driver options, only the record is deleted.

        Raises VolumeNotFound, VolumeInUse, OSError.
        """
        await asyncio.to_thread(self._check_unused, name)
        named = await self.service_users([name])
        if (services := named.services.get(name)) and name not in named.replaced:
            raise VolumeInUse(
                f"volume {name} is used by service {', '.join(sorted(services))}: remove the service or its mount first"
            )
        await self._delete(name)

    async def remove_if(self, name: str, is_wanted: Callable[[Volume], bool]) -> None:
        """Delete an unused volume if `is_wanted`, which may block. No container can take it meanwhile.

        Raises VolumeNotFound, VolumeInUse, OSError.
        """
        await self._delete(name, is_wanted)

    async def prune(self, wanted: Callable[[Volume], bool]) -> tuple[list[str], dict[str, str]]:
        """Remove unused volumes for which `wanted` is true. Raises Unavailable, OSError.

        Returns their names, and the reasons for those that were kept instead (pruning.py).
        """

        def candidates() -> list[Volume]:
            readable = (one for one in self.all() if not isinstance(one, BrokenVolume))
            return [one for one in readable if not self.users(one.name) and wanted(one)]

        volumes = await asyncio.to_thread(candidates)
        named = await self.service_users([volume.name for volume in volumes])
        if named.doubt and any(ANONYMOUS not in volume.labels for volume in volumes):
            raise Unavailable(f"nothing was pruned, as only managers know which volumes services use: {named.doubt}")
        unused = [volume for volume in volumes if volume.name not in named.services]
        kept = await pruning.to_keep(unused, self.kept_by_managers)
        gone = []
        for volume in unused:
            # A transfer may have changed the volume while the managers were asked.
            if volume.name not in kept and await asyncio.to_thread(self.get, volume.name) == volume:
                with suppress(VolumeInUse, VolumeNotFound):
                    await self._delete(volume.name)
                    gone.append(volume.name)
        return gone, kept

    def _check_unused(self, name: str) -> None:
        if not _NAME.fullmatch(name) or self.get(name) is None:
            raise VolumeNotFound.of("volume", name, f"no such volume: {name}")
        if users := self.users(name):
            raise VolumeInUse(f"volume {name} is used by {', '.join(sorted(users))}")
        if name in self.receiving:
            raise VolumeInUse(f"volume {name} is a copy that is being received")

    def _check_not_received(self, name: str) -> None:
        """Fail fast on a copy that is being received, because the transfer holds its lock throughout."""
        if name in self.receiving:
            raise BadContainer(f"volume {name} is a copy that is being received")

    async def _delete(self, name: str, is_wanted: Callable[[Volume], bool] = lambda _: True) -> None:
        await asyncio.to_thread(self._check_unused, name)
        async with self.lock(name):
            await asyncio.to_thread(self._check_unused, name)
            volume = await asyncio.to_thread(self.get, name)
            if volume is not None and not await asyncio.to_thread(is_wanted, volume):
                return
            lineage = None
            if volume and is_marked(volume) and not volume.copy_of:
                lineage = await asyncio.to_thread(self.identities.lineage, volume)
            await network_shares.call(("unmount", name), partial(mounts.unmount_below, self.directory / name))
            await asyncio.to_thread(mounts.delete, self.directory / name)
            self.branches.end(self.mountpoint(name))
            if lineage is not None:
                await asyncio.to_thread(self.identities.note_removed, name, lineage)
        self.changed()

    async def _take_over_options(self, mount: Mount) -> None:
        """Replace a volume's driver options with the mount's, if those can be mounted. Raises ContainerError.

        Running containers keep their existing mount.
        """
        name = mount.source
        check_name(name)
        wanted = _options(name, mount.volume_driver)
        async with self.lock(name):
            known = await asyncio.to_thread(self.get, name)
            if known is None or not known.options or not wanted or wanted == known.options:
                return
            trial = self.directory / name / "trial"
            await in_thread(trial.mkdir, exist_ok=True)
            try:
                await driver_mounts.mount(name, wanted, trial)
                # Run on the event loop, so that no container is created between the unmount and the new mount.
                _replace_mount(trial, self.mountpoint(name))
                await asyncio.to_thread(storage_markers.forget, self.directory / name)
                await asyncio.to_thread(self.write, replace(known, options=wanted))
            finally:
                mounts.unmount(trial)
        self.changed()

    def _add_user(self, name: str, user: str) -> None:
        if import_records.is_unfinished(self.directory / name):
            raise ContainerError(f"an import into volume {name} was interrupted: run it again")
        if is_container(user):
            import_records.note_mounted(self.directory / name)
        is_first = not self._has_active_users()
        self._current_users.add(user)
        self._active_users.add(user)
        if is_first:
            # The next check of write errors holds the disk.
            self.changed()
        users = self.directory / name / "users"
        users.mkdir(exist_ok=True)
        (users / user).touch()
        self._released.discard(user)

    def _used_by(self, user: str) -> list[Path]:
        return [file.parent.parent for file in matching(self.directory, f"*/users/{user}")]

    async def _get_or_create(self, name: str, driver: Driver | None, labels: Mapping[str, str]) -> Volume:
        """Return the volume, creating it if needed. A `driver` of None accepts any options.

        Raises BadContainer, OSError.
        """
        wanted = _options(name, driver or Driver())
        known = await asyncio.to_thread(self.get, name)
        if isinstance(known, BrokenVolume):
            raise BadContainer(f"volume {name} is here, but cannot be used: {known.error}")
        if known is not None and known.copy_of:
            raise BadContainer(f"volume {name} is a copy, which flota overwrites: it cannot be mounted")
        if known is not None:
            if driver is not None and wanted != known.options:
                shown = {option: hidden(option, value) for option, value in known.options.items()}
                raise BadContainer(f"volume {name} exists on this node with other driver options: {shown or 'none'}")
            return known
        volume = Volume(name, datetime.now(UTC).isoformat(), dict(labels), wanted)
        await asyncio.to_thread(self.create_files, volume)
        self.changed()
        return volume

    def create_files(self, volume: Volume) -> None:
        """Create an empty volume. Blocks. Raises OSError."""
        directory = self.directory / volume.name
        private_directories.directory(self.directory)
        (directory / "_data").mkdir(parents=True, exist_ok=True)
        (directory / "_data").chmod(0o755)
        self._write_record(volume)

    def create_from(self, directory: Path, volume: Volume) -> None:
        """Rename a directory with a complete `_data` to a new volume that a user has requested. Blocks.

        Raises OSError.
        """
        self._write_record(volume, directory)
        self.identities.note_requested(volume)
        directory.rename(self.directory / volume.name)
        sync_directory(self.directory)

    def write(self, volume: Volume) -> None:
        """Replace a volume's record. Blocks. Raises OSError.

        A changed `created` counts as a new identity that a user has requested, for example by a restore.
        """
        if (known := self.get(volume.name)) is None or known.created != volume.created:
            storage_markers.forget(self.directory / volume.name)
            if not volume.copy_of:
                self.identities.note_requested(volume)
        self._write_record(volume)

    def _write_record(self, volume: Volume, directory: Path | None = None) -> None:
        record = asdict(volume)
        path = (directory or self.directory / volume.name) / "volume.json"
        if history := existing(path).get(histories.KEY):
            record[histories.KEY] = history
        write_durably(path, json_text(record))

    def get(self, name: str) -> Volume | None:
        """Return the volume, or None if it does not exist."""
        path = self.directory / name / "volume.json"
        try:
            document = read_json(path)
            # The directory's name wins, because a renamed volume gets its new record only afterwards.
            return to_dataclass(Volume, {**document, "name": name}, path) if document is not None else None
        except Unreadable as error:
            return BrokenVolume(name, "", error=str(error))

    def lock(self, name: str) -> asyncio.Lock:
        """Return the lock that is held while a volume is created, changed, or handed to a container."""
        return self._locks.setdefault(name, asyncio.Lock())


def is_container(user: str) -> bool:
    """Whether a volume's user is a container. Backups and exports use the names of their hidden directories."""
    return not user.startswith(".")


def check_name(name: str) -> None:
    """Raises BadContainer."""
    if not _NAME.fullmatch(name):
        raise BadContainer(
            f"invalid volume name {name!r}: letters, digits, _ . and -, at least two, a letter or digit first"
        )


def _replace_mount(new: Path, data: Path) -> None:
    mounts.unmount(data)
    mounts.bind(new, data)


def _options(name: str, driver: Driver) -> dict[str, str]:
    """Validate and return the driver's options. Raises BadContainer."""
    if driver.name not in _DRIVERS:
        raise BadContainer(f"invalid driver {driver.name!r} of volume {name}: this node has only local")
    if fault := fault_of_options(name, driver.options):
        raise BadContainer(fault)
    return dict(driver.options)
