"""Provides the mounts of a new container: those of its spec, and a volume for each VOLUME of its image."""

import asyncio
import copy
import json
import os
import secrets
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flota.base.background import in_thread, to_the_end
from flota.base.files.path_checks import exists
from flota.specs.rules.mounts import fault_of_options
from flota.specs.volumes import kept_paths
from flota.specs.volumes.implicit import labels_for, service_of_implicit
from flota.specs.volumes.volume_labels import DATA_FOLDER
from flota.v1.types_pb2 import KeptPath, Mount
from flota.worker.kept_files import (
    carry_over,
    choice,
    dated_layers,
    list_files,
    merged_volumes,
    new_mounts,
    own_copies,
    refreshing,
    seeds,
)
from flota.worker.kept_files.list_files import has_listing, has_older_list, read_listing
from flota.worker.kept_files.listing import Kind, Version
from flota.worker.kept_files.places import Places, holds_files
from flota.worker.kept_files.refresh import Mode, Order
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer, Container
from flota.worker.runtime.filesystem import engine_socket, mounts, network_shares, project_mounts, rootfs_paths
from flota.worker.runtime.filesystem.mounts import Mounter
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account
from flota.worker.volumes import driver_mounts
from flota.worker.volumes.copy_up import LIST_FOLDER
from flota.worker.volumes.filling import copy_up
from flota.worker.volumes.project_folders import ProjectFolders
from flota.worker.volumes.store import Volumes


@dataclass(frozen=True)
class ContainerMounts:
    """`account` is the container's user, and `users` its user namespace. A `number` is the index of a mount."""

    container: Container
    paths: ContainerPaths
    account: Account
    users: UserNamespace | None
    volumes: Volumes
    mounter: Mounter
    docker_socket: Path

    async def wanted(self) -> list[HostMount]:
        """Prepare all mounts. Raises BadContainer, ContainerError, OSError."""
        container, plan = self.container, self.container.image_volumes
        if container.task.service_id and not container.volumes_from:
            await carry_over.before_mounting(self.volumes, self._places, container)
            await in_thread(choice.choose, container, self.paths, self._places)
        result = []
        for number, mount in enumerate(container.task.spec.container.mounts):
            if mount.type == Mount.TYPE_BIND:
                result.append(await network_shares.call(Path(mount.source), partial(self._bind, mount)))
                await network_shares.until_it_answers(Path(mount.source))
            elif mount.type == Mount.TYPE_TMPFS:
                result.append(mount_config.tmpfs(mount))
            elif mount.type == Mount.TYPE_IMAGE:
                result.append(await self._image(mount, number))
            else:
                result.append(await self._volume(mount, number))
        if plan.merged:
            await in_thread(merged_volumes.make_merged, container, self.paths, result, self.users)
        taken = {one.target for one in result} | plan.merged
        for number, path in enumerate(dict.fromkeys((*container.image.volumes, *plan.kept)), len(result)):
            if path not in taken:
                result.append(await self._image_volume(path, number, await self._seed_beneath(path)))
        return [*result, *(_cover_of_list(path, self.account) for path in sorted(plan.listed))]

    @property
    def _places(self) -> Places:
        return Places(self.paths.state.parent, self.volumes.directory)

    def _kept(self, target: str) -> KeptPath:
        """Return the record of a kept path, or else one without a path."""
        return self.container.image_volumes.kept.get(mount_config.target(target), KeptPath())

    def _former_data(self, mount: Mount) -> Path | None:
        """Return the directory whose files the mount's volume is about to receive."""
        left, kept = self.container.task.inherited_volumes, self._kept(mount.target)
        former = kept_paths.inherited(left).get(kept.path)
        if former is None or left.starts_beside or kept_paths.is_same_place(former, kept):
            return None
        return self._places.data(former)

    async def _is_receiving(self, mount: Mount) -> bool:
        """Whether the mount's volume gets a former task's files, in place of those of the image."""
        if (former := self._former_data(mount)) is not None:
            return await in_thread(holds_files, former)
        above = self.container.image_volumes.kept.values()
        hidden = (new_mounts.hidden_folder(self.volumes, kept, mount) for kept in above)
        return bool(above) and await in_thread(any, hidden)

    async def _seed_beneath(self, path: str) -> seeds.Seed | None:
        container, kept = self.container, self._kept(path)
        if path in container.image.volumes or not kept.volume or container.again or container.volumes_from:
            return None
        data = self._places.data(kept)
        return await self.mounter.call(seeds.seed_beneath, container, self.paths, path, data, self.account)

    async def _image_volume(self, path: str, number: int, seed: seeds.Seed | None) -> HostMount:
        """Mount a VOLUME, or shipped files from their `seed`.

        An implicit volume gets its other files when the former task has stopped (kept_files/implicit_volumes.py).
        """
        container, task, name = self.container, self.container.task, self._kept(path).volume
        mount = Mount(type=Mount.TYPE_VOLUME, target=path, source=name, volume_labels=labels_for(task, path))
        is_new = bool(name) and await in_thread(self.volumes.get, name) is None
        # What a task has deleted stays deleted, also if that was everything.
        mount.volume_nocopy = bool(name) and await in_thread(has_listing, self.volumes.mountpoint(name))
        content, version = rootfs_paths.resolve(self.paths.rootfs, path), Version(Kind.IMAGE_FILES, container.image_id)
        if seed is not None:
            content, version = Path(seed.content), Version(seed.kind, seed.digest)
        data = await self._data(mount, number, content)
        part = await self._single_file(mount, number, data) if seed is None else ""
        if name and task.inherited_volumes.makes_volumes and not (container.again or container.volumes_from or part):
            is_other_version = (await in_thread(read_listing, data)).version.id != version.id
            has_files = seed is not None or await in_thread(holds_files, content)
            is_final = self.volumes.has_lists_outside
            if has_files and not (is_final or mount.volume_nocopy) and version.kind is not Kind.SHIPPED_FILE:
                container.image_volumes.listed.add(path)
            if is_other_version and has_files and not await self._is_receiving(mount):
                order = Order(Mode.NOTE if is_new else Mode.ADD_PROGRAMS, version, is_final)
                async with self.volumes.lock(name):
                    await refreshing.run(order, content, data, self.users)
        mount.volume_subpath = seeds.file_name(mount) if version.kind is Kind.SHIPPED_FILE else part
        return await self._mount_data(mount, number, data)

    async def _single_file(self, mount: Mount, number: int, data: Path) -> str:
        """Return the file to mount in place of an implicit volume's root; empty unless it was a shipped file."""
        is_implicit = service_of_implicit(mount.source) or number in self.container.volume_data
        return await in_thread(seeds.single_file, data, mount) if is_implicit else ""

    def _bind(self, mount: Mount) -> HostMount:
        if not mount.read_only:
            writer = on_host(self.account, self.users)
            ProjectFolders(self.volumes.directory).give(mount.source, writer.uid, writer.gid)
        return mount_config.bind(engine_socket.redirected(mount, self.docker_socket))

    async def _with_new_times(self, mount: Mount, layers: tuple[str, ...], place: Path) -> tuple[str, ...]:
        """Return the layers to mount. The files in an existing implicit volume get their times from its refresh."""
        name = self._kept(mount.target).volume
        if len(layers) != 1 or (name and await in_thread(self.volumes.get, name) is not None):
            return layers
        layer = self.mounter.layers / layers[0]
        dated = await dated_layers.provide(self.volumes, self.container.task, mount, layer, place)
        return layers if dated is None else (str(dated),)

    async def _image(self, mount: Mount, number: int) -> HostMount:
        """Mount an image straight from its layers, so that only changed files take further space."""
        container, paths, account, users = self.container, self.paths, self.account, self.users
        place = paths.bundle / "images" / str(number)
        whole, empty = place / "whole", place / "empty"
        for directory in (whole, empty):
            await in_thread(directory.mkdir, parents=True)
        layers, writes = container.mounted[mount.source], mount.image_writable and not mount.read_only
        path = mount_config.target(mount.target)
        is_seed = writes and bool(self._kept(path).volume)
        own = paths.state / ("seeds" if is_seed else "images") / str(number)
        if writes and container.volumes_from and not is_seed:
            of_task = paths.bundle.with_name(container.volumes_from)
            config = json.loads(await in_thread((of_task / paths.config.name).read_bytes))
            if config["process"]["user"]["uid"] == account.uid:
                shared = of_task / "images" / str(number) / ("part" if mount.image_subpath else "whole")
                return mount_config.directory(mount, str(shared), read_only=False)
            # Two users could not write to each other's files. The step's copy is saved too (written_copies.py).
            own = paths.state.with_name(container.volumes_from) / "images" / f"{number}-{secrets.token_hex(4)}"
        shown = await self._with_new_times(mount, layers, place)
        if writes and not is_seed:
            await self.mounter.call(own_copies.mount_original, self.mounter, paths, number, shown)
        if users is not None:
            shown = tuple(str(users.inside(Path(layer))) for layer in shown)
        if writes:
            await self.mounter.call(own_copies.mount_writable, self.mounter, whole, shown, own, users, container.again)
        else:
            await self.mounter.call(
                project_mounts.make_mount_points, empty, mount, container.task.spec.container.mounts
            )
            await self.mounter.call(self.mounter.lowers, whole, empty, shown, users.inside if users else None)
        part = place / "part" if mount.image_subpath else whole
        if mount.image_subpath:
            try:
                await self.mounter.call(mounts.bind_inside, whole, mount.image_subpath, part)
            except OSError as error:
                raise BadContainer(
                    f"invalid image-subpath {mount.image_subpath!r} of image {mount.source}: {error.strerror}"
                ) from None
        if writes and account.uid:
            await to_the_end(asyncio.to_thread(own_copies.give_files, part, account, users))
            # After a reboot, this time tells those copies from the program's writes (written_copies.py).
            await in_thread(os.utime, own)
        if not is_seed:
            return mount_config.directory(mount, str(part), read_only=not writes)
        seed = await self.mounter.call(seeds.seed_of, place, whole, mount, layers, account.uid, account.gid)
        await in_thread(seeds.write_seed, place, seed)
        return await self._image_volume(path, number, seed)

    async def _cover_older_list(self, mount: Mount, data: Path) -> None:
        """Hide a list in the older form that the volume has, or is about to receive with the former files."""
        former = self._former_data(mount)
        for place in (data,) if former is None else (data, former):
            if self.volumes.has_lists_outside and await network_shares.call(place, partial(has_older_list, place)):
                async with self.volumes.lock(place.parent.name):
                    await network_shares.call(place, partial(list_files.convert, place))
            if await network_shares.call(place, partial(has_older_list, place)):
                self.container.image_volumes.listed.add(mount_config.target(mount.target))

    async def _volume(self, mount: Mount, number: int) -> HostMount:
        content = rootfs_paths.resolve(self.paths.rootfs, mount_config.target(mount.target))
        data = await self._data(mount, number, content)
        if DATA_FOLDER in mount.volume_labels:
            writer = None if mount.read_only else self.account
            await network_shares.call(data, partial(project_mounts.prepare_data_folder, data, mount, writer))
        if not mount.volume_subpath and (file := await self._single_file(mount, number, data)):
            mount = copy.deepcopy(mount)
            mount.volume_subpath = file
        return await self._mount_data(mount, number, data)

    async def _data(self, mount: Mount, number: int, content: Path) -> Path:
        """Return the directory of a volume. An empty one is filled from `content`."""
        container, paths, users, kept = self.container, self.paths, self.users, self._kept(mount.target)
        if mount.source:
            if await self._is_receiving(mount):
                mount = copy.deepcopy(mount)
                mount.volume_nocopy = True
            data = await self.volumes.use(
                container.id, mount, content, users, new_options=bool(container.task.service_id)
            )
        elif number in container.volume_data:
            data = container.volume_data[number]
        elif options := mount.volume_driver.options:
            if fault := fault_of_options(mount.target, options):
                raise BadContainer(fault)
            data = paths.bundle / "volumes" / str(number) / "_data"
            await in_thread(data.mkdir, parents=True)
            await to_the_end(driver_mounts.mount(mount.target, options, data))
            if not mount.volume_nocopy:
                await copy_up(content, data, users)
        else:
            data = paths.state.with_name(container.volumes_from or container.id) / "volumes" / str(number) / "_data"
            if kept.path:
                data = self._places.data(kept)
            if not await in_thread(exists, data):
                await in_thread(data.mkdir, parents=True)
                await in_thread(data.chmod, 0o755)
                if not mount.volume_nocopy:
                    await copy_up(content, data, users)
        return data

    async def _mount_data(self, mount: Mount, number: int, data: Path) -> HostMount:
        if not mount.volume_subpath:
            await self._cover_older_list(mount, data)
        if self.users is not None:
            data = self.users.inside(data)
        if not mount.volume_subpath:
            return mount_config.directory(mount, str(data))
        part = self.paths.bundle / "mounts" / str(number)
        try:
            await self.mounter.call(mounts.bind_inside, data, mount.volume_subpath, part)
        except OSError as error:
            raise BadContainer(
                f"invalid volume-subpath {mount.volume_subpath!r} of volume {mount.source}: {error.strerror}"
            ) from None
        return mount_config.directory(mount, str(part))


def _cover_of_list(path: str, account: Account) -> HostMount:
    """Hide a list in the older form, so that no program serves it, copies it to another volume, or changes it."""
    cover = Mount(target=f"{path}/{LIST_FOLDER}", tmpfs_mode=0o755, tmpfs_size_bytes=4096)
    cover.tmpfs_options.extend([f"uid={account.uid}", f"gid={account.gid}"])
    return mount_config.tmpfs(cover)


def on_host(account: Account, users: UserNamespace | None) -> Account:
    """Return a container's user with the ids that it has outside the user namespace."""
    uid, gid = (users.ids.first_user, users.ids.first_group) if users is not None else (0, 0)
    return Account(uid + account.uid, gid + account.gid, tuple(gid + group for group in account.groups), "")
