"""Imports files into a volume of this node: all of them or none, and never among other files.

A helper process fills a work directory, and one rename under the volume's lock makes that the volume. The conditions
are checked before the copy, and again under the lock.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from flota.base.background import cancel, in_thread, to_the_end
from flota.base.files.durable_files import sync_directory
from flota.base.processes import programs
from flota.rpc.errors import FailedPrecondition
from flota.v1.volume_data_pb2 import DataProgress, ImportResult, ImportStart, ImportState
from flota.worker.kept_files import list_files
from flota.worker.volumes import histories, import_records, space, storage_markers
from flota.worker.volumes.calls import described
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.data import changes
from flota.worker.volumes.data.workspaces import workspace
from flota.worker.volumes.identities import refusal
from flota.worker.volumes.store import Volume, VolumeInUse, check_name, is_container
from flota.worker.volumes.transfer.sessions import Helper

type OnProgress = Callable[[DataProgress], None]
_DIRECTORY_PROGRAM = "flota.worker.volumes.data.directory_program"
_UNPACK_PROGRAM = (sys.executable, "-P", "-X", "utf8", "-m", "flota.worker.volumes.data.unpack_program")
# Seconds to wait for an earlier import of the same volume, which may still be cleaning up after its client was killed.
_TURN_TIMEOUT = 60.0


class Imports:
    """The imports of one worker. Methods raise FlotaError, BadContainer, TransferError, OSError."""

    def __init__(self, copies: Copies) -> None:
        self._copies, self._volumes = copies, copies.volumes
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def state(self, name: str) -> ImportState:
        """Describe the volume, once a running import of it has ended."""
        async with self._turn(name):
            return await asyncio.to_thread(self._state, name)

    async def run(self, start: ImportStart, archive: AsyncIterator[bytes], on_progress: OnProgress) -> ImportResult:
        """Import `start.directory`, or else the archive."""
        async with self._turn(start.name), workspace(self._volumes) as work:
            await self._finish_interrupted(start.name)
            if start.directory:
                return await self._import_directory(start, work, on_progress)
            await asyncio.to_thread(self._target, start)
            await asyncio.to_thread(space.require, work, "the import", start.archive_bytes)
            new = await in_thread(_new_directory, work)
            totals = await _unpack(archive, new / "_data", on_progress)
            await in_thread(import_records.write, new, "")
            return ImportResult(volume=described(await to_the_end(self._install(start, new))), **totals)

    async def finish_interrupted(self, name: str) -> None:
        """Complete a repeated import that was interrupted while it applied its changes."""
        async with self._turn(name):
            await self._finish_interrupted(name)

    async def _finish_interrupted(self, name: str) -> None:
        directory = self._volumes.directory / name
        async with self._volumes.lock(name):
            if await asyncio.to_thread(import_records.is_unfinished, directory):
                async with aclosing(Helper(_DIRECTORY_PROGRAM)) as helper:
                    await to_the_end(_ask(helper, {"interrupted": str(directory)}))

    @asynccontextmanager
    async def _turn(self, name: str) -> AsyncIterator[None]:
        check_name(name)
        turn = self._turns.setdefault(name, asyncio.Lock())
        try:
            async with asyncio.timeout(_TURN_TIMEOUT):
                await turn.acquire()
        except TimeoutError:
            raise FailedPrecondition(f"another import into volume {name} is running") from None
        try:
            yield
        finally:
            turn.release()

    async def _import_directory(self, start: ImportStart, work: Path, on_progress: OnProgress) -> ImportResult:
        name, volumes, helper = start.name, self._volumes, Helper(_DIRECTORY_PROGRAM)
        try:
            order = {"source": start.directory, "volumes": str(volumes.directory), "name": name}
            source = (await _ask(helper, order))["source"]
            if not start.replace and await asyncio.to_thread(self._is_repeat, name, source):
                order = {"existing": str(volumes.directory / name), "work": str(work)}
                totals = await _ask(helper, order, on_progress)
                volume = await to_the_end(self._commit(name, source, helper))
                return ImportResult(volume=described(volume), is_repeat=True, **totals)
            await asyncio.to_thread(self._target, start)
            new = await in_thread(_new_directory, work)
            totals = await _ask(helper, {"new": str(new)}, on_progress)
            return ImportResult(volume=described(await to_the_end(self._install(start, new))), **totals)
        finally:
            await to_the_end(helper.close())

    async def _commit(self, name: str, source: str, helper: Helper) -> Volume:
        async with self._volumes.lock(name):
            volume = await asyncio.to_thread(self._volumes.get, name)
            if volume is None or not await asyncio.to_thread(self._is_repeat, name, source):
                raise FailedPrecondition(f"volume {name} was used or removed during the import, which changed nothing")
            await _ask(helper, {"commit": True})
        self._volumes.changed()
        return volume

    async def _install(self, start: ImportStart, new: Path) -> Volume:
        """Make the directory `new` the volume, or the spare volume."""
        async with self._volumes.lock(start.name):
            volume = await asyncio.to_thread(self._rename, start, new)
        self._volumes.changed()
        return volume

    def _rename(self, start: ImportStart, new: Path) -> Volume:
        name = self._target(start)
        if (volume := self._volumes.get(name)) is None:
            volume = Volume(name, datetime.now(UTC).isoformat(), dict(start.labels))
            self._volumes.create_from(new, volume)
            return volume
        directory, data = self._volumes.directory / name, self._volumes.mountpoint(name)
        (directory / "filling").unlink(missing_ok=True)
        storage_markers.forget(directory)
        import_records.forget(directory)
        histories.copy(data, new / "_data")
        list_files.hand_over(new / "_data", data)
        # The record comes first, because files without one could not be imported again.
        import_records.move(new, directory)
        # A rename replaces only an empty directory.
        (new / "_data").rename(data)
        sync_directory(directory)
        return volume

    def _target(self, start: ImportStart) -> str:
        """Return the name of the volume that gets the files. Raises FailedPrecondition."""
        name = start.name
        if not self._has_data(name):
            return name
        if start.replace and start.spare_name:
            check_name(start.spare_name)
            return start.spare_name
        was_used = self._state(name).is_used
        raise FailedPrecondition(
            f"volume {name} {'was used since its last import' if was_used else 'has data'}, and an import never "
            f"merges: add --replace, which keeps that data as {name}.replaced-TIME"
        )

    def _has_data(self, name: str) -> bool:
        """Whether the volume has files. Raises FailedPrecondition if it takes no import at all."""
        if (volume := self._volumes.get(name)) is None:
            return False
        if volume.copy_of:
            raise FailedPrecondition(f"volume {name} is a copy, which flota overwrites")
        if obstacle := self._copies.obstacle(volume):
            raise FailedPrecondition(f"{obstacle}: only a plain volume takes an import")
        if users := self._volumes.users(name):
            holders = ", ".join(sorted(filter(is_container, users))) or "a backup or an export"
            raise VolumeInUse(f"volume {name} is in use by {holders}: stop that first")
        if fault := storage_markers.fault(self._volumes.directory / name):
            raise FailedPrecondition(refusal(name, fault))
        return _has_files(self._volumes.mountpoint(name))

    def _is_repeat(self, name: str, source: str) -> bool:
        if not self._has_data(name):
            return False
        state = self._state(name)
        return state.source == source and not state.is_used

    def _state(self, name: str) -> ImportState:
        if (volume := self._volumes.get(name)) is None:
            return ImportState()
        directory = self._volumes.directory / name
        state = ImportState(exists=True, users=sorted(filter(is_container, self._volumes.users(name))))
        # Other storage may hang, or be unmounted.
        state.has_data = bool(self._copies.obstacle(volume)) or _has_files(directory / "_data")
        state.has_only_seed = state.has_data and storage_markers.has_only_seed(directory)
        if (record := import_records.read(directory)) is not None:
            state.source = record.source
            is_changed = state.has_data and not volume.options and changes.differs_from_import(directory, record)
            state.is_used = import_records.was_mounted(directory) or is_changed
        return state


def _has_files(data: Path) -> bool:
    with suppress(FileNotFoundError), os.scandir(data) as entries:
        return any(entries)
    return False


def _new_directory(work: Path) -> Path:
    """Create the directory of a volume without its record, which would make the work directory look like a volume."""
    data = work / "volume" / "_data"
    data.mkdir(parents=True)
    data.chmod(0o755)
    return data.parent


async def _ask(helper: Helper, order: dict[str, Any], on_progress: OnProgress | None = None) -> dict[str, Any]:
    await helper.send(order)
    return await _answer(helper, on_progress)


async def _answer(child: programs.Child, on_progress: OnProgress | None) -> dict[str, Any]:
    """Return a helper's next message that is no progress report. Raises FailedPrecondition."""
    while (message := await child.receive()) is not None:
        if "error" in message:
            raise FailedPrecondition(message["error"])
        if "progress" not in message:
            return message
        if on_progress is not None:
            on_progress(DataProgress(**message["progress"]))
    raise FailedPrecondition(f"the import's process was ended (status {await child.wait()})")


async def _unpack(archive: AsyncIterator[bytes], data: Path, on_progress: OnProgress) -> dict[str, Any]:
    async with programs.spawn((*_UNPACK_PROGRAM, str(data)), timeout=None, stdin=programs.PIPE) as child:

        async def feed() -> None:
            try:
                # A child that stops reading says why.
                with suppress(BrokenPipeError):
                    async for chunk in archive:
                        await child.write(chunk)
            finally:
                child.close_input()

        feeding = asyncio.create_task(feed(), name="feeding an import")
        try:
            return await _answer(child, on_progress)
        finally:
            await cancel(feeding)
