"""Runs additional commands in running containers: health checks, hooks and `exec`."""

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from flota.base.files import path_checks
from flota.base.threads import Threads
from flota.worker.runtime import (
    machine,
)
from flota.worker.runtime.cgroups.pause import Freezer
from flota.worker.runtime.configuration.exec_spec import Execution, process_of
from flota.worker.runtime.container import (
    ContainerError,
)
from flota.worker.runtime.execution.exec import CannotRun, Command
from flota.worker.runtime.execution.oci import Program
from flota.worker.runtime.execution.processes import Completed
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.known_containers import KnownContainers
from flota.worker.runtime.security.apparmor import DefaultProfile


@dataclass
class Commands:
    """Runs commands with the user and environment of the container's main process."""

    _containers: KnownContainers
    _directories: Directories
    _program: Program
    _freezer: Freezer
    _threads: Threads
    _machine: machine.Machine
    _profile: DefaultProfile

    async def execute(self, container_id: str, argv: Sequence[str], *, limit: float) -> Completed:
        """Run a command to completion. If the container is paused, wait until it is resumed.

        Raises TimeoutError (the command is killed), NotStarted, OSError, or ContainerError (the container has ended).
        """
        await self._profile.ensure()
        await self._freezer.thawed(container_id)
        known, paths = self._containers.require(container_id), self._directories.paths(container_id)
        try:
            if not known.has_ended:
                process = _current_config(paths.config, known.record.pid)["process"]
                process |= {"args": list(argv), "terminal": False}
                return await self._program.execute(container_id, process, paths.bundle, limit)
        except FileNotFoundError:
            # The container was removed meanwhile.
            pass
        raise ContainerError(f"container {container_id} does not run")

    async def run_hook(self, container_id: str, wanted: Execution, *, limit: float) -> Completed:
        """Like `execute`, but with the options of an exec. Also raises BadContainer."""
        await self._profile.ensure()
        await self._freezer.thawed(container_id)
        known, paths = self._containers.require(container_id), self._directories.paths(container_id)
        with suppress(FileNotFoundError):
            if not known.has_ended:
                base = _current_config(paths.config, known.record.pid)
                describe = partial(process_of, base, wanted, paths.rootfs, self._machine.capabilities)
                process = await self._threads.call(describe)
                return await self._program.execute(container_id, process, paths.bundle, limit)
        raise ContainerError(f"container {container_id} does not run")

    @asynccontextmanager
    async def interactive(self, container_id: str, wanted: Execution) -> AsyncIterator[Command]:
        """Start an interactive command. Leaving the block closes its input and output, but does not kill it.

        Raises BadContainer (invalid options), CannotRun, ContainerError when the container does not run.
        """
        await self._profile.ensure()
        await self._freezer.rested(container_id)
        known, paths = self._containers.require(container_id), self._directories.paths(container_id)
        if known.has_ended or not self._program.started(container_id):
            raise ContainerError(f"container {container_id} does not run")
        if self._freezer.is_frozen(container_id):
            raise ContainerError(f"container {container_id} is paused: unpause it first")
        try:
            base = _current_config(paths.config, known.record.pid)
        except FileNotFoundError:
            raise ContainerError(f"container {container_id} does not run") from None
        process = await self._threads.call(partial(process_of, base, wanted, paths.rootfs, self._machine.capabilities))
        async with AsyncExitStack() as stack:
            run = self._program.command(container_id, process, paths.bundle, stdin=wanted.stdin, quiet=wanted.quiet)
            try:
                command = await stack.enter_async_context(run)
            except (CannotRun, FileNotFoundError) as error:
                if known.has_ended or not path_checks.exists(paths.config):
                    # The container exited meanwhile, which the runtime reports in various ways.
                    raise ContainerError(f"container {container_id} does not run (any longer)") from None
                raise CannotRun(str(error)) from None
            yield command


def _current_config(file: Path, pid: int) -> dict[str, Any]:
    """Return config.json, with the container's current OOM score. Raises FileNotFoundError."""
    config: dict[str, Any] = json.loads(file.read_text())
    with suppress(OSError):
        config["process"]["oomScoreAdj"] = int(Path(f"/proc/{pid}/oom_score_adj").read_text())
    return config
