"""The NodeRestoreTests service: fills scratch space from backups or volume copies, and tests a service on it.

A test uses the container restore-test-TOKEN and the directory STATE/volumes/.restore-test-TOKEN. Both are removed when
the leader's call ends. After a worker is killed, the next worker finds the leftovers by these names.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import structlog

from flota.base.background import in_thread, to_the_end
from flota.base.files import path_checks
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.upkeep import find_damage
from flota.overlay import OverlayError
from flota.rpc.errors import FailedPrecondition
from flota.v1.backups_pb2 import RestoreSnapshotRequest, RunTestMessage, RunTestRequest
from flota.worker.files import private_directories
from flota.worker.restore_tests.scratch_container import Trial
from flota.worker.runtime.container import ContainerError, ContainerState
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.runtime import Runtime
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.volumes import space
from flota.worker.volumes.backups import restored
from flota.worker.volumes.copy_store import copy_name
from flota.worker.volumes.store import VolumeNotFound, check_name
from flota.worker.volumes.transfer import tree
from flota.worker.volumes.transfer.sessions import Helper

_log = structlog.get_logger("backups")
_PREFIX = "restore-test-"
_WHAT = "the restore test"


class RestoreTestServicer:
    """The NodeRestoreTests servicer, one per worker. It runs one test at a time."""

    def __init__(self, state: Path, runtime: Runtime, parts: TaskDependencies) -> None:
        self._directory = state / "volumes"
        self._runtime, self._parts = runtime, parts
        self._left = path_checks.matching(self._directory, f".{_PREFIX}*")
        self._lock = asyncio.Lock()

    async def remove_containers(self, found: Mapping[str, ContainerState]) -> dict[str, ContainerState]:
        """Remove the containers of an earlier worker's tests, and return the others."""
        others = dict(found)
        for id in (id for id in found if id.startswith(_PREFIX)):
            try:
                await self._runtime.remove(id)
                del others[id]
            except ContainerError as error:
                _log.warning("cannot remove the container of a restore test", container=id, reason=str(error))
        return others

    async def clean_up(self) -> None:
        """Remove the scratch space of an earlier worker's tests."""
        async with self._lock:
            for scratch in self._left:
                try:
                    await asyncio.to_thread(mounts.delete, scratch)
                except OSError as error:
                    _log.warning("cannot remove scratch space", directory=str(scratch), reason=str(error))

    async def RunTest(self, request: RunTestRequest, context: Any) -> AsyncIterator[RunTestMessage]:
        """Raises FlotaError if this node cannot run the test."""
        id, last = f"{_PREFIX}{secrets.token_hex(8)}", RunTestMessage(data_unread=True)
        scratch = self._directory / f".{id}"
        async with self._lock:
            trial = Trial(id, request, self._runtime, self._parts)
            try:
                private_directories.directory(self._directory)
                await in_thread(scratch.mkdir, 0o700)
                await trial.provide_image()
                last.data_unread = False
                if request.copies:
                    data = await self._duplicate(request.copies, scratch)
                else:
                    data = await self._restore(request.backups, scratch, last)
                yield RunTestMessage()
                async with space.watching(scratch, _WHAT):
                    last.outcome.CopyFrom(await trial.run(data))
            except ContainerError as error:
                last.outcome.error = str(error)
            except (ResticError, OverlayError, tree.TransferError, OSError) as error:
                raise FailedPrecondition(str(error)) from None
            finally:
                await to_the_end(_remove(trial, scratch))
        yield last

    async def _restore(
        self, backups: Sequence[RestoreSnapshotRequest], scratch: Path, last: RunTestMessage
    ) -> dict[str, Path]:
        """Restore the backups into `scratch`, and return their directories by volume. Records corruption in `last`."""
        sizes = [await restored.needed_bytes(Repository(one.repository), one.snapshot) for one in backups]
        await asyncio.to_thread(space.require, scratch, _WHAT, sum(sizes))
        data = {}
        for number, backup in enumerate(backups):
            # Bypass restic's cache, which may still hold files that the backup repository has lost.
            repository, place = Repository(backup.repository), scratch / str(number)
            await in_thread(place.mkdir)
            try:
                data[backup.name] = await restored.download(repository, backup.snapshot, place)
            except ResticError as error:
                if not (damage := await find_damage(repository)):
                    raise
                last.damage[backup.name] = damage
                raise ContainerError(f"the backup of volume {backup.name} cannot be restored: {error}") from None
        return data

    async def _duplicate(self, names: Sequence[str], scratch: Path) -> dict[str, Path]:
        for name in names:
            check_name(name)
            if (
                volume := await asyncio.to_thread(self._runtime.volumes.get, copy_name(name))
            ) is None or not volume.copy_of:
                raise VolumeNotFound(f"it has no copy of volume {name}")
        pairs = [(self._directory / copy_name(name), scratch / str(number)) for number, name in enumerate(names)]
        helper = Helper("flota.worker.restore_tests.copy_program")
        try:
            await helper.send({"copies": [(str(copy), str(duplicate)) for copy, duplicate in pairs]})
            if not await helper.answer():
                raise FailedPrecondition("the process that duplicates the copy has ended")
        finally:
            await to_the_end(helper.close())
        return {name: duplicate / "_data" for name, (_, duplicate) in zip(names, pairs, strict=True)}


async def _remove(trial: Trial, scratch: Path) -> None:
    try:
        try:
            await trial.remove()
        finally:
            await asyncio.to_thread(mounts.delete, scratch)
    except (ContainerError, OverlayError, OSError) as error:
        raise FailedPrecondition(f"the test could not be removed: {error}") from None
