"""Replaces Docker's directories with the content of flota's volumes.

A volume of this node is copied in the two passes of `volume import`, and only the second needs the stack's removal.
Any other volume is exported whole after it.
"""

import asyncio
import shutil
import sys
from collections.abc import Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from flota.admin.take_over.hand_back.destinations import is_volume_named
from flota.admin.take_over.hand_back.plan import Plan
from flota.admin.take_over.host import RealHost
from flota.base.background import cancel, in_thread
from flota.base.files import path_checks
from flota.base.files.durable_files import sync_directory
from flota.base.processes import programs
from flota.base.wall_time import wall_time
from flota.client import volume_data
from flota.client.stacks.inventory import services_of
from flota.terminal.failures import CommandFailed
from flota.v1.local_pb2 import ListVolumesRequest
from flota.v1.volume_data_pb2 import ExportRequest

# The programs behind `volume import`. Both sync what they have written, and leave the disk's reserve free.
_PYTHON = (sys.executable, "-P", "-X", "utf8")
_UNPACK_PROGRAM = (*_PYTHON, "-m", "flota.worker.volumes.data.unpack_program")
_DIRECTORY_PROGRAM = (*_PYTHON, "-m", "flota.worker.volumes.data.directory_program")
# In a staging directory: the folder of the files.
_DATA = "_data"


def staging_directory(directory: str, copies: Mapping[str, str]) -> Path:
    """Return a place on the file system of Docker's directory, and outside of all directories that are replaced."""
    resolved = Path(directory).resolve()
    replaced = (Path(other).resolve() for other in copies)
    outermost = min(other for other in replaced if resolved.is_relative_to(other))
    return outermost.with_name(f".{copies[directory]}.from-flota")


@dataclass
class RealMachine(RealHost):
    """See `steps.Machine` for the methods."""

    plan: Plan
    # The directories whose first pass is complete.
    _prepared: set[str] = field(default_factory=set)

    async def copy_first(self, directory: str) -> None:
        volume = self.plan.copies[directory]
        for name in {volume, *self.plan.facts.journal.docker_volumes}:
            if is_volume_named(directory, name) and name not in await self.docker.volumes():
                await self.docker.create_volume(name, self.project)
        staging = await self._staging(directory)
        await in_thread(_make_empty, staging)
        if volume not in self.plan.without_first_pass:
            self.say(f"Copying volume {volume} to Docker")
            await self._run_pass(volume, staging, {"new": str(staging)})
            self._prepared.add(directory)

    async def has_stack_changed(self) -> bool:
        present = [service.spec for service in await services_of(self.session, self.project)]
        before, after = (
            {spec.annotations.name: list(spec.task.container.mounts) for spec in specs}
            for specs in (self.plan.facts.own_specs, present)
        )
        # An interrupted hand-back may still be removing services.
        return any(before.get(name) != mounts for name, mounts in after.items())

    async def stage(self, directory: str) -> None:
        volume = self.plan.copies[directory]
        staging = await self._staging(directory)
        if directory in self._prepared:
            self.say(f"Copying the changes of volume {volume}")
            try:
                await self._copy_changes(volume, staging)
                return
            except CommandFailed as failure:
                self.say(f"The last pass has failed: {failure}")
        self.say(f"Copying volume {volume} to Docker")
        await in_thread(_make_empty, staging)
        await self._unpack(volume, staging / _DATA)

    async def replace(self, directory: str) -> None:
        if kept := await in_thread(exchange, await self._staging(directory) / _DATA, directory):
            self.say(f"Docker's former data of {self.plan.copies[directory]} is kept in {kept}")

    async def discard(self, directory: str) -> None:
        await in_thread(shutil.rmtree, await self._staging(directory), ignore_errors=True)

    async def _staging(self, directory: str) -> Path:
        return await asyncio.to_thread(staging_directory, directory, self.plan.copies)

    async def _copy_changes(self, volume: str, staging: Path) -> None:
        listed = (await self.session.agent.ListVolumes(ListVolumesRequest(names=[volume]))).volumes
        if not listed or listed[0].is_copy:
            raise CommandFailed(f"volume {volume} has left this node")
        order = {"existing": str(staging), "work": str(staging)}
        totals, _ = await self._run_pass(volume, staging, order, {"commit": True})
        if totals["source_changed"]:
            raise CommandFailed(f"a program still writes to volume {volume}")

    async def _run_pass(self, volume: str, staging: Path, *orders: dict[str, Any]) -> list[dict[str, Any]]:
        """Give directory_program.py these orders for the volume's files, and return its answers."""
        source = self.plan.facts.local_volumes[volume].mountpoint
        answers = []
        async with programs.spawn(_DIRECTORY_PROGRAM, timeout=None, stdin=programs.PIPE, budget=None) as child:
            for order in ({"source": source, "volumes": str(staging), "name": _DATA}, *orders):
                # A child that has ended says why.
                with suppress(BrokenPipeError):
                    await child.send(order)
                answers.append(await _answer(child, volume, staging))
        return answers[1:]

    async def _unpack(self, volume: str, directory: Path) -> None:
        request = ExportRequest(name=volume, node_id=self.plan.facts.node_to_export_from(volume))
        command = (*_UNPACK_PROGRAM, str(directory))
        async with programs.spawn(command, timeout=None, stdin=programs.PIPE, budget=None) as child:
            reading = asyncio.create_task(_answer(child, volume, directory), name="following an unpacking")
            try:
                async with aclosing(volume_data.export(self.session, request)) as parts:
                    # A child that stops reading says why.
                    with suppress(BrokenPipeError):
                        async for part in parts:
                            await child.write(part.data)
                child.close_input()
                await reading
            finally:
                await cancel(reading)


async def _answer(child: programs.Child, volume: str, directory: Path) -> dict[str, Any]:
    """Return the child's next message that is no progress report. Raises CommandFailed."""
    while (message := await child.receive()) is not None and "progress" in message:
        pass
    if message is None or "error" in message:
        reason = message["error"] if message else f"its process was ended (status {await child.wait()})"
        raise CommandFailed(f"cannot copy volume {volume} to {directory}: {reason}")
    return message


def _make_empty(staging: Path) -> None:
    with suppress(FileNotFoundError):
        shutil.rmtree(staging)
    staging.mkdir(mode=0o700, parents=True)
    (staging / _DATA).mkdir()


def exchange(staged: Path, source: str) -> Path | None:
    """Rename `staged` to `source`. Return the new name of the former directory, unless that was empty or missing."""
    directory = Path(source).resolve()
    kept = None
    if path_checks.exists(directory) and any(directory.iterdir()):
        names = (directory.with_name(f"{directory.name}.before-{second}") for second in count(int(wall_time())))
        kept = directory.rename(next(name for name in names if not path_checks.lexists(name)))
    directory.parent.mkdir(parents=True, exist_ok=True)
    staged.rename(directory)
    sync_directory(directory.parent)
    return kept
