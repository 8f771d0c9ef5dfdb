"""Creates a container, from the image's layers to the moment before its program starts.

    root and files ──► the spec's mounts, the image's volumes ──► config.json ──► conmon ──► crun create

Stacks share the limited creation slots round-robin. A container holds no slot while it waits for its volumes. After a
failure the caller, `Runtime`, cleans up. This module does not decide whether a container may be created, and does not
monitor it.
"""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from flota.base.fairness import FairLimiter
from flota.base.files import small_files
from flota.base.processes import process_limits
from flota.base.threads import Threads
from flota.specs.task_states import task_name
from flota.specs.volumes import kept_paths
from flota.worker.logs import chain
from flota.worker.logs.rotation import Rule
from flota.worker.runtime import new_volumes
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.configuration import bundle, cdi, devices, host_options, mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer, BadProgram, Container, ContainerError
from flota.worker.runtime.container_mounts import ContainerMounts, on_host
from flota.worker.runtime.execution import entrypoint, monitor, start_failures
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.execution.oci import NO_REASON, Program
from flota.worker.runtime.filesystem import (
    mount_points,
    mounted_passwd,
    mounts,
    rootfs,
)
from flota.worker.runtime.filesystem.image_lookups import ImageLookups
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.machine import Machine
from flota.worker.runtime.security.seccomp_cache import Filters
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account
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
            has_volumes = container.image.volumes or kept_paths.inherited(container.task.inherited_volumes)
            if not (container.task.spec.container.mounts or has_volumes or replaces_passwd):
                config, fault = await self.mounter.call(lambda: write_bundle(*assemble(), []))
                return await self._finish(container, paths, config, fault), False
            account, own = await self.mounter.call(assemble)
        has_new_volume = await asyncio.to_thread(new_volumes.needs_one, container, self.volumes)
        # Volumes may be slow: they copy the image's files, or are mounted from a server.
        wanted = await ContainerMounts(
            container, paths, account, users, self.volumes, self.mounter, self.docker_socket
        ).wanted()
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
        restricted = on_host(account, users) if account.uid else None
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
