"""Fills, updates, inspects and removes the implicit volumes of this node's tasks."""

import copy
import json
import os
import stat
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files.complete_io import raise_if_disk_error
from flota.base.files.path_checks import is_dir, lexists
from flota.rpc.errors import FlotaError
from flota.specs.volumes.image_volumes import is_shipped, mount_at, target_of
from flota.specs.volumes.implicit import IMPLICIT, secrets_digest
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.types_pb2 import KeptPath
from flota.worker.kept_files import list_files, new_mounts, refreshing, saved, seeds, writes
from flota.worker.kept_files.list_files import read_listing
from flota.worker.kept_files.listing import Kind
from flota.worker.kept_files.places import Places, holds_files
from flota.worker.kept_files.refresh import Mode, Order
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.volumes.copy_up import LIST_FOLDER
from flota.worker.volumes.filling import copy_up, is_being_filled
from flota.worker.volumes.store import Volume, Volumes


@dataclass(frozen=True)
class ImplicitVolumes:
    """`users` returns the containers' user namespace, if the node has one."""

    _directories: Directories
    _volumes: Volumes
    _users: Callable[[], UserNamespace | None] = lambda: None

    def inspect(self, kept: KeptPath, digests: writes.Digests) -> KeptPath:
        """Return the record with the present kind and writes. Blocks. Raises OSError, BadContainer."""
        listing = read_listing(data := self._data(kept))
        found, kind = writes.find(data, listing, digests), listing.version.kind

        def in_container(path: str) -> str:
            return (
                kept.path if kind is Kind.SHIPPED_FILE else f"{kept.path}/{os.fsencode(path).decode(errors='replace')}"
            )

        record = copy.deepcopy(kept)
        record.kind = KeptPath.Kind.Value(f"KIND_{kind.name}")
        record.state = KeptPath.STATE_WRITTEN if found else KeptPath.STATE_UNWRITTEN
        record.written_folders[:] = map(in_container, found.folders)
        record.edited_files[:] = map(in_container, found.edited)
        record.has_other_writes = found.has_others
        record.has_given_up_files = any(writes.has_writes_in(data, listing, one) for one in listing.given_up)
        return record

    async def fill_volume(self, kept: KeptPath, former: KeptPath) -> None:
        """Copy the files of the former place into a named volume. Raises ContainerError."""
        source, target = self._data(former), self._data(kept)
        try:
            async with self._volumes.lock(kept.volume):
                if await in_thread(would_hide, source, target):
                    raise BadContainer(f"volume {kept.volume} has files, which would hide those of the image's VOLUME")
                await in_thread(list_files.copy, source, target)
                # The container has made the mount points of its other mounts in the volume.
                await copy_up(source, target, merges=True)
        except OSError as error:
            raise ContainerError(f"volume {kept.volume} could not be filled: {error}") from None

    async def update_image_files(self, task: Task, image_id: str, kept: KeptPath) -> str:
        """Bring the image's files in a volume up to date. No program may use it. Raises ContainerError.

        Returns the name of the volume that has the task's versions of replaced files; empty if there are none.
        """
        try:
            given_up = await new_mounts.settle(self._volumes, task, kept)
            async with self._volumes.lock(kept.volume):
                if self._volumes.has_lists_outside:
                    await in_thread(list_files.convert, self._data(kept))
                await self.refresh(Mode.REPLACE, task, image_id, kept, given_up)
                return await saved.keep_replaced_files(self._volumes, kept.volume)
        except OSError as error:
            raise ContainerError(f"the image's files in volume {kept.volume} could not be updated: {error}") from None

    async def refresh(
        self, mode: Mode, task: Task, image_id: str, kept: KeptPath, given_up: tuple[str, ...] = ()
    ) -> None:
        """Run refresh.py with the files of the task's container, if it is due. Raises ContainerError, OSError."""
        paths, given = self._directories.paths(task.id), task.spec.container.mounts
        path, data, left = kept.path, self._data(kept), task.inherited_volumes
        listing, users = await in_thread(read_listing, data), None if task.spec.container.userns else self._users()
        below = await in_thread(_mount_points_below, path, paths)
        version = refreshing.version_of(task, Kind.IMAGE_FILES, image_id, below)
        number = next((number for number, one in enumerate(given) if is_shipped(one) and target_of(one) == path), None)
        place = seeds.place_beneath(paths, path) if number is None else paths.bundle / f"images/{number}"
        if seed := await in_thread(seeds.read_seed, place):
            content, version = Path(seed.content), version._replace(kind=seed.kind, id=seed.digest)
            await in_thread(_give, data, seed, users)
        else:
            # A written file that the new version lacks stays as it is. So do those that a named volume has received.
            is_received = listing.version.kind is Kind.SHIPPED_FOLDER and mount_at(path, given) is not None
            if listing.version.kind is Kind.SHIPPED_FILE or (is_received and await in_thread(writes.has_writes, data)):
                return
            content = await in_thread(rootfs_paths.resolve, paths.rootfs, path)
            if not listing.files and not await in_thread(holds_files, content):
                is_new_image = mode is Mode.REPLACE and (left.former_image_id or left.image_id) not in ("", image_id)
                if is_new_image and not await in_thread(writes.has_writes, data, with_given_up=True):
                    await in_thread(_clear, data, below)
                    await copy_up(content, data, users, merges=True)
                return
            if not await in_thread(is_dir, content):
                # The image lacks the path, and the container's mount point is in a mount above it.
                await in_thread((content := place / "empty").mkdir, parents=True, exist_ok=True)
        if listing.version.is_same(version) and listing.given_up == given_up:
            return
        # A list in the older form has no digest of the secrets.
        former = listing.version._replace(
            secrets=listing.version.secrets or left.former_secrets_digest or secrets_digest(TaskSpec())
        )
        created = (await in_thread(paths.config.stat)).st_mtime_ns
        order = Order(mode, version, self._volumes.has_lists_outside, version.restores(former), created, given_up)
        await refreshing.run(order, content, data, users)

    def has_stale_working_directory(self, container_id: str) -> bool:
        """Whether a created container has entered another directory than its path now leads to. Blocks."""
        paths = self._directories.paths(container_id)
        with suppress(OSError):
            if (record := Record.read(paths.bundle)) is not None:
                process, path = Path(f"/proc/{record.pid}"), json.loads(paths.config.read_bytes())["process"]["cwd"]
                entered, wanted = (process / "cwd").stat(), rootfs_paths.resolve(process / "root", path)
                return not (lexists(wanted) and os.path.samestat(entered, wanted.stat()))
        return False

    async def remove_if_unwritten(self, name: str) -> None:
        """Delete an implicit volume that no container uses, if it has only the files of an image."""

        def is_unwritten(volume: Volume) -> bool:
            return IMPLICIT in volume.labels and not writes.has_writes(
                self._volumes.mountpoint(name), with_given_up=True
            )

        with suppress(OSError, FlotaError):
            await self._volumes.remove_if(name, is_unwritten)

    def _data(self, kept: KeptPath) -> Path:
        return Places(self._directories.states, self._volumes.directory).data(kept)


def would_hide(source: Path, volume: Path) -> bool:
    """Whether the volume has other files than an interrupted copy of `source`, which holds some. Raises OSError."""
    return holds_files(volume) and not is_being_filled(volume) and holds_files(source)


def _clear(data: Path, mount_points: Collection[str]) -> None:
    """Delete the empty files and folders of an unwritten volume, except a created container's mount points. Blocks."""
    for folder, subfolders, names, here in os.fwalk(data, topdown=False, onerror=raise_if_disk_error):
        for name in (*subfolders, *names):
            if os.path.relpath(f"{folder}/{name}", data) in (*mount_points, LIST_FOLDER):
                continue
            status = os.lstat(name, dir_fd=here)
            if stat.S_ISDIR(status.st_mode) and not os.listdir(f"{folder}/{name}"):
                os.rmdir(name, dir_fd=here)
            elif not stat.S_ISDIR(status.st_mode) and not status.st_size:
                os.unlink(name, dir_fd=here)


def _mount_points_below(path: str, paths: ContainerPaths) -> tuple[str, ...]:
    """Return the targets of a created container's mounts below the path, relative to it. Blocks."""
    targets = (mount["destination"] for mount in json.loads(paths.config.read_bytes())["mounts"])
    return tuple(
        sorted({one.removeprefix(f"{path}/") for one in targets if one.startswith(f"{path}/")} - {LIST_FOLDER})
    )


def _give(data: Path, seed: seeds.Seed, users: UserNamespace | None) -> None:
    """Give a volume to its container's user. On a disk of the volumes' own, no mount shifts the owners. Blocks."""
    if users is None or users.inside(data) != data:
        seeds.give_volume(data, seed.uid, seed.gid)
    elif seed.uid or data.stat().st_uid < users.ids.first_user:
        seeds.give_volume(data, users.ids.first_user + seed.uid, users.ids.first_group + seed.gid)
