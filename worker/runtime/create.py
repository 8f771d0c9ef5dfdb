"""Creates a container, from the image's layers to the moment before its program starts.

    root and files ──► the spec's mounts, the image's volumes ──► config.json ──► conmon ──► crun create

Stacks share the limited creation slots round-robin. A container holds no slot while it waits for its volumes. After a
failure the caller, `Runtime`, cleans up. This module does not decide whether a container may be created, and does not
monitor it.
"""

import asyncio
import copy
import json
import os
import secrets
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from flota.base.background import in_thread, to_the_end
from flota.base.fairness import FairLimiter
from flota.base.files import small_files
from flota.base.files.path_checks import exists
from flota.base.processes import process_limits
from flota.base.threads import Threads
from flota.specs.rules.mounts import fault_of_options
from flota.specs.task_states import task_name
from flota.specs.volumes.implicit import labels_for, service_of_implicit
from flota.specs.volumes.kept_files import NAMED
from flota.specs.volumes.volume_labels import DATA_FOLDER
from flota.v1.types_pb2 import Mount
from flota.worker.logs import chain
from flota.worker.logs.rotation import Rule
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.configuration import bundle, cdi, devices, host_options, mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer, BadProgram, Container, ContainerError
from flota.worker.runtime.execution import entrypoint, monitor, start_failures
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.execution.oci import NO_REASON, Program
from flota.worker.runtime.filesystem import (
    engine_socket,
    mount_points,
    mounted_passwd,
    mounts,
    network_shares,
    rootfs,
    rootfs_paths,
)
from flota.worker.runtime.filesystem.image_lookups import ImageLookups
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.machine import Machine
from flota.worker.runtime.security.seccomp_cache import Filters
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account
from flota.worker.runtime.storage import image_volumes, new_volumes, project_mounts, shipped_files
from flota.worker.runtime.storage.kept_files import carry_over
from flota.worker.volumes import driver_mounts, implicit
from flota.worker.volumes.copy_up import LIST_FOLDER
from flota.worker.volumes.filling import copy_up
from flota.worker.volumes.project_folders import ProjectFolders
from flota.worker.volumes.refresh import SHIPPED_FILE, Mode, read_listing
from flota.worker.volumes.store import Volumes

# The maximum number of concurrent creations. It is large enough for each step to be batched (base/threads.py).
AT_ONCE = 16
_CREATE_LIMIT = 60.0


@dataclass
class Maker:
    """Creates containers on this machine. `machine` returns its present features; `threads` are for blocking work."""

    machine: Callable[[], Machine]
    program: Program
    cgroups: Cgroups
    mounter: mounts.Mounter
    volumes: Volumes
    threads: Threads
    cgroup_thread: Threads
    filters: Filters
    described_devices: cdi.Reader
    docker_socket: Path
    users: UserNamespace | None = None
    _lookups: ImageLookups = field(init=False, default_factory=ImageLookups)
    _limiter: FairLimiter = field(init=False, default_factory=lambda: FairLimiter(AT_ONCE))

    async def make(self, container: Container, paths: ContainerPaths) -> tuple[Record, bool]:
        """Create a container in `paths`. Also return whether it starts on a new or empty volume.

        Raises BadContainer, ContainerError or OSError without cleaning up.
        """
        users = self._users_of(container)
        assemble = partial(rootfs.assemble, container, paths, self.mounter, self._lookups, users)
        write_bundle = partial(self._write_bundle, container, paths)
        replaces_passwd = any(file.path == mounted_passwd.PATH for file in container.files)
        async with self._limiter.slot():
            has_volumes = container.image.volumes or container.task.inherited_volumes.directories
            if not (container.task.spec.container.mounts or has_volumes or replaces_passwd):
                config, fault = await self.mounter.call(lambda: write_bundle(*assemble(), []))
                return await self._finish(container, paths, config, fault), False
            account, own = await self.mounter.call(assemble)
        has_new_volume = await asyncio.to_thread(new_volumes.needs_one, container, self.volumes)
        # Volumes may be slow: they copy the image's files, or are mounted from a server.
        wanted = await self._wanted_mounts(container, paths, account)
        account = await mounted_passwd.with_home(account, (*own, *wanted))
        has_new_volume = has_new_volume or await new_volumes.is_any_empty(container, self.volumes)
        async with self._limiter.slot():
            config, fault = await self.mounter.call(write_bundle, account, own, wanted)
            return await self._finish(container, paths, config, fault), has_new_volume

    def _users_of(self, container: Container) -> UserNamespace | None:
        """Raises BadContainer."""
        spec = container.task.spec.container
        if self.users is not None and spec.privileged and not spec.userns:
            raise BadContainer("this node remaps users, so a privileged container needs --userns host")
        shared = "host" in (spec.pid, spec.ipc, spec.uts)
        if self.users is not None and shared and not spec.userns:
            raise BadContainer("this node remaps users, so a container in host namespaces needs --userns host")
        return None if spec.userns else self.users

    async def _finish(
        self, container: Container, paths: ContainerPaths, config: dict[str, Any], fault: BadProgram | None
    ) -> Record:
        spec = container.task.spec.container
        order = monitor.Order(
            container.id,
            task_name(container.task),
            paths.bundle,
            paths.log,
            spec.tty,
            spec.open_stdin,
            container.log,
            container.keeps_input,
        )
        place = partial(self._place, container)
        try:
            record = await monitor.launch(order, self.machine().conmon, self.program, place, limit=_CREATE_LIMIT)
        except BadProgram as error:
            raise (fault or error).with_traceback(None) from None
        except ContainerError as error:
            limits = [process_limits.of_kernel(), *process_limits.of_groups(self.cgroups.limiting_processes())]
            if why := process_limits.why_exhausted(limits):
                # If conmon cannot start the runtime, it exits without a message. Any message may have another cause.
                text = str(error)
                raise ContainerError(text.replace(NO_REASON, why) if NO_REASON in text else f"{text}; {why}") from None
            raise
        record.write(paths.bundle)
        self.filters.learn(config, container.id)
        return record

    def _write_bundle(
        self,
        container: Container,
        paths: ContainerPaths,
        account: Account,
        files: list[HostMount],
        wanted: list[HostMount],
    ) -> tuple[dict[str, Any], BadProgram | None]:
        """Write config.json. Return its content, and the explanation to give if the program does not start."""
        spec, users = container.task.spec.container, self._users_of(container)
        arranged = mount_config.arrange(wanted, files)
        with users.acting() if users is not None else nullcontext():
            rootfs.reset_generated_files(paths, {mount.target for mount in arranged})
            placed = mount_points.resolve(paths.rootfs, arranged)
            mount_points.make_parents(paths.rootfs, mount_points.targets_of(placed))
        found = devices.find(spec.devices) if not spec.privileged else devices.everything()
        own = users.path if users is not None else None
        config = bundle.configuration(container, account, placed, paths.rootfs, self.machine(), found, own)
        _locate_dotted_program(config["process"], container, paths)
        host_options.add(config, host_options.of_spec(spec))
        if container.options is not None:
            host_options.add(config, container.options)
        if "io" in self.machine().missing_controllers:
            config["linux"]["resources"].pop("blockIO", None)
        if given := container.task.assigned_generic:
            catalogue = self.described_devices.read()
            names = cdi.chosen(catalogue, given, of_service=bool(container.task.service_id))
            cdi.add(config, catalogue, names)
        targets = frozenset(mount["destination"] for mount in config["mounts"])
        restricted = _on_host(account, users) if account.uid else None
        if fault := self._lookups.program_fault(container, paths.rootfs, targets, restricted):
            if fault.is_certain and (container.task.standby or container.task.on_trial):
                # The old task still serves. Only a rejection keeps it, whatever the order and the failure action.
                raise fault.with_traceback(None)
            config["annotations"] |= start_failures.annotations(container, fault)
        if self.program.name == "crun" and "seccomp" in config["linux"] and not spec.seccomp_profile:
            self.filters.compile_default(config["process"]["capabilities"]["bounding"])
        small_files.write(paths.config, self.filters.text(config).encode())
        if container.log.kept:
            _prepare_log(container, paths)
        return config, fault

    async def _place(self, container: Container, monitor_pid: int) -> None:
        await self.cgroup_thread.finish(partial(self.cgroups.add, container.task, monitor_pid))

    async def _wanted_mounts(self, container: Container, paths: ContainerPaths, account: Account) -> list[HostMount]:
        """The spec's mounts, and an anonymous volume for each one that the image declares."""
        spec, plan = container.task.spec.container, container.image_volumes
        if container.task.service_id and not container.volumes_from:
            await self._carry_over(container, paths)
            await in_thread(image_volumes.choose, container, paths, self._places(paths))
        result, writer = [], _on_host(account, self._users_of(container))
        for number, mount in enumerate(spec.mounts):
            if mount.type == Mount.TYPE_BIND:
                result.append(await network_shares.call(Path(mount.source), partial(self._bind, mount, writer)))
                await network_shares.until_it_answers(Path(mount.source))
            elif mount.type == Mount.TYPE_TMPFS:
                result.append(mount_config.tmpfs(mount))
            elif mount.type == Mount.TYPE_IMAGE:
                result.append(await self._image(container, mount, paths, number, account))
            else:
                result.append(await self._volume(container, mount, paths, number, account))
        if plan.merged:
            await in_thread(image_volumes.make_merged, container, paths, result, self._users_of(container))
        taken = {one.target for one in result} | plan.merged
        for number, path in enumerate(dict.fromkeys((*container.image.volumes, *plan.kept)), len(result)):
            if path not in taken:
                seed = await self._seed_beneath(container, path, paths, account)
                result.append(await self._image_volume(container, path, paths, number, seed))
        return [*result, *(_cover_of_list(path, account) for path in sorted(plan.listed))]

    async def _carry_over(self, container: Container, paths: ContainerPaths) -> None:
        """Turn the directories into volumes before the container mounts them, as their former task may do that too."""
        task = container.task
        for directories in (task.inherited_volumes.directories, container.image_volumes.kept):
            for path, directory in list(directories.items()):
                directories[path] = await carry_over(self.volumes, self._places(paths), task, path, directory)

    async def _seed_beneath(
        self, container: Container, path: str, paths: ContainerPaths, account: Account
    ) -> shipped_files.Seed | None:
        kept = container.image_volumes.kept.get(path, "")
        if path in container.image.volumes or not kept.startswith(NAMED) or container.again or container.volumes_from:
            return None
        data = self._places(paths).data(kept)
        return await self.mounter.call(shipped_files.seed_beneath, container, paths, path, data, account)

    async def _image_volume(
        self,
        container: Container,
        path: str,
        paths: ContainerPaths,
        number: int,
        seed: shipped_files.Seed | None = None,
    ) -> HostMount:
        """Mount a VOLUME, or shipped files from their `seed`.

        An implicit volume gets its other files when the former task has stopped (kept_files.py).
        """
        task, name = container.task, container.image_volumes.kept.get(path, "").partition(NAMED)[2]
        mount = Mount(type=Mount.TYPE_VOLUME, target=path, source=name, volume_labels=labels_for(task, path))
        is_new = bool(name) and await in_thread(self.volumes.get, name) is None
        content, image_id = rootfs_paths.resolve(paths.rootfs, path), container.image_id
        if seed is not None:
            content, image_id = Path(seed.content), seed.version
        data = await self._data(container, mount, paths, number, content)
        part = await self._single_file(container, mount, number, data) if seed is None else ""
        if name and task.inherited_volumes.makes_volumes and not (container.again or container.volumes_from or part):
            is_other_image = not (await in_thread(read_listing, data)).image_id.startswith(image_id)
            is_receiving = await in_thread(self._is_replacing_files, container, paths, mount)
            has_files = seed is not None or await in_thread(image_volumes.holds_files, content)
            if has_files and not image_id.startswith(SHIPPED_FILE):
                container.image_volumes.listed.add(path)
            if is_other_image and not is_receiving and has_files:
                mode = Mode.NOTE if is_new else Mode.ADD_PROGRAMS
                async with self.volumes.lock(name):
                    await implicit.refresh(mode, content, data, (image_id, ""), (), self._users_of(container))
        mount.volume_subpath = shipped_files.file_name(mount) if image_id.startswith(SHIPPED_FILE) else part
        return await self._mount_data(container, mount, paths, number, data)

    async def _single_file(self, container: Container, mount: Mount, number: int, data: Path) -> str:
        """Return the file to mount in place of an implicit volume's root; empty unless it was a shipped file."""
        is_implicit = service_of_implicit(mount.source) or number in container.volume_data
        return await in_thread(shipped_files.single_file, data, mount) if is_implicit else ""

    def _places(self, paths: ContainerPaths) -> image_volumes.Places:
        return image_volumes.Places(paths.state.parent, self.volumes.directory)

    def _bind(self, mount: Mount, writer: Account) -> HostMount:
        if not mount.read_only:
            ProjectFolders(self.volumes.directory).give(mount.source, writer.uid, writer.gid)
        return mount_config.bind(engine_socket.redirected(mount, self.docker_socket))

    async def _image(
        self, container: Container, mount: Mount, paths: ContainerPaths, number: int, account: Account
    ) -> HostMount:
        """Mount an image straight from its layers, so that only changed files take further space."""
        place = paths.bundle / "images" / str(number)
        whole, empty = place / "whole", place / "empty"
        for directory in (whole, empty):
            await in_thread(directory.mkdir, parents=True)
        users = self._users_of(container)
        layers, writes = container.mounted[mount.source], mount.image_writable and not mount.read_only
        path = mount_config.target(mount.target)
        is_seed = writes and container.image_volumes.kept.get(path, "").startswith(NAMED)
        own = paths.state / ("seeds" if is_seed else "images") / str(number)
        if writes and container.volumes_from and not is_seed:
            of_task = paths.bundle.with_name(container.volumes_from)
            config = json.loads(await in_thread((of_task / paths.config.name).read_bytes))
            if config["process"]["user"]["uid"] == account.uid:
                shared = of_task / "images" / str(number) / ("part" if mount.image_subpath else "whole")
                return mount_config.directory(mount, str(shared), read_only=False)
            # Two users could not write to each other's files. The step's copy is saved too (written_copies.py).
            own = paths.state.with_name(container.volumes_from) / "images" / f"{number}-{secrets.token_hex(4)}"
        if writes:
            await self.mounter.call(
                project_mounts.mount_writable, self.mounter, whole, layers, own, users, container.again
            )
        else:
            await self.mounter.call(
                project_mounts.make_mount_points, empty, mount, container.task.spec.container.mounts
            )
            await self.mounter.call(self.mounter.lowers, whole, empty, layers, users.inside if users else None)
        part = place / "part" if mount.image_subpath else whole
        if mount.image_subpath:
            try:
                await self.mounter.call(mounts.bind_inside, whole, mount.image_subpath, part)
            except OSError as error:
                raise BadContainer(
                    f"invalid image-subpath {mount.image_subpath!r} of image {mount.source}: {error.strerror}"
                ) from None
        if writes and account.uid:
            await to_the_end(asyncio.to_thread(project_mounts.give_files, part, account, users))
            # After a reboot, this time tells those copies from the program's writes (written_copies.py).
            await in_thread(os.utime, own)
        if not is_seed:
            return mount_config.directory(mount, str(part), read_only=not writes)
        seed = await self.mounter.call(shipped_files.seed_of, place, whole, mount, layers, account.uid, account.gid)
        await in_thread(shipped_files.write_seed, place, seed)
        return await self._image_volume(container, path, paths, number, seed)

    def _is_replacing_files(self, container: Container, paths: ContainerPaths, mount: Mount) -> bool:
        left = container.task.inherited_volumes
        former = left.directories.get(mount_config.target(mount.target))
        if former is None or former == NAMED + mount.source or left.starts_beside:
            return False
        return image_volumes.holds_files(self._places(paths).data(former))

    def _gets_list(self, container: Container, paths: ContainerPaths, mount: Mount, data: Path) -> bool:
        """Whether the volume has a list of the image's files, or is about to receive one with the former files."""
        left, path = container.task.inherited_volumes, mount_config.target(mount.target)
        former = left.directories.get(path) if path in container.image_volumes.kept and not left.starts_beside else None
        return implicit.has_image_files(data) or (
            former is not None and implicit.has_image_files(self._places(paths).data(former))
        )

    async def _volume(
        self, container: Container, mount: Mount, paths: ContainerPaths, number: int, account: Account
    ) -> HostMount:
        content = rootfs_paths.resolve(paths.rootfs, mount_config.target(mount.target))
        data = await self._data(container, mount, paths, number, content)
        if DATA_FOLDER in mount.volume_labels:
            writer = None if mount.read_only else account
            await network_shares.call(data, partial(project_mounts.prepare_data_folder, data, mount, writer))
        if not mount.volume_subpath and (file := await self._single_file(container, mount, number, data)):
            mount = copy.deepcopy(mount)
            mount.volume_subpath = file
        return await self._mount_data(container, mount, paths, number, data)

    async def _data(
        self, container: Container, mount: Mount, paths: ContainerPaths, number: int, content: Path
    ) -> Path:
        """Return the directory of a volume. An empty one is filled from `content`."""
        users = self._users_of(container)
        kept = container.image_volumes.kept.get(mount_config.target(mount.target))
        if mount.source:
            if kept:
                # The volume gets the files of the VOLUME's former directory, not those of the image.
                mount = copy.deepcopy(mount)
                mount.volume_nocopy |= await in_thread(self._is_replacing_files, container, paths, mount)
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
            if kept:
                data = self._places(paths).data(kept)
            if not await in_thread(exists, data):
                await in_thread(data.mkdir, parents=True)
                await in_thread(data.chmod, 0o755)
                if not mount.volume_nocopy:
                    await copy_up(content, data, users)
        return data

    async def _mount_data(
        self, container: Container, mount: Mount, paths: ContainerPaths, number: int, data: Path
    ) -> HostMount:
        if not mount.volume_subpath and await network_shares.call(
            data, partial(self._gets_list, container, paths, mount, data)
        ):
            container.image_volumes.listed.add(mount_config.target(mount.target))
        if (users := self._users_of(container)) is not None:
            data = users.inside(data)
        if not mount.volume_subpath:
            return mount_config.directory(mount, str(data))
        part = paths.bundle / "mounts" / str(number)
        try:
            await self.mounter.call(mounts.bind_inside, data, mount.volume_subpath, part)
        except OSError as error:
            raise BadContainer(
                f"invalid volume-subpath {mount.volume_subpath!r} of volume {mount.source}: {error.strerror}"
            ) from None
        return mount_config.directory(mount, str(part))


def _cover_of_list(path: str, account: Account) -> HostMount:
    """Hide the list of the image's files, so that no program serves it, copies it to another volume, or changes it."""
    cover = Mount(target=f"{path}/{LIST_FOLDER}", tmpfs_mode=0o755, tmpfs_size_bytes=4096)
    cover.tmpfs_options.extend([f"uid={account.uid}", f"gid={account.gid}"])
    return mount_config.tmpfs(cover)


def _on_host(account: Account, users: UserNamespace | None) -> Account:
    uid, gid = (users.ids.first_user, users.ids.first_group) if users is not None else (0, 0)
    return Account(uid + account.uid, gid + account.gid, tuple(gid + group for group in account.groups), "")


def _locate_dotted_program(process: dict[str, Any], container: Container, paths: ContainerPaths) -> None:
    """crun takes every name that begins with a dot for a relative path, and does not search PATH for it."""
    name = process["args"][0]
    if name.startswith(".") and "/" not in name:
        process["args"][0] = entrypoint.find(paths.rootfs, name, process["cwd"], bundle.search_path(container)) or name


def _prepare_log(container: Container, paths: ContainerPaths) -> None:
    log = container.log
    if container.again:
        chain.begin(paths.log, log.size, log.files - 1)
    if (rule := rotation_of(container)) is not None:
        rule.write(paths.bundle)


def rotation_of(container: Container) -> Rule | None:
    """Return the log's rotation settings, or None if conmon can manage the log alone."""
    log = container.log
    # The shipper recognizes deleted files by their numbers, so it needs them even if only one file is kept.
    needs_numbers = log.files > 1 or (log.size > 0 and container.order is not None)
    return Rule(log.size, log.files, log.compress) if log.kept and needs_numbers else None
