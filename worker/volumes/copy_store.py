"""Manages this node's copies of volumes, and turns a copy into a volume or back (docs/internals/volumes.md).

The copy of NAME is the volume NAME.copy, which no container may mount. Only a copy is ever overwritten. Any other
volume with a conflicting name is renamed. Each step is durable, and can be repeated after a crash.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import structlog

from flota.base.background import in_thread, to_the_end
from flota.base.durable_files import write_durably
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition
from flota.specs.volumes.states import lacks, needs_choice
from flota.v1.volume_moves import MOVE_SERIALS
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    MeasureVolumesResponse,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
)
from flota.worker.runtime import mounts
from flota.worker.volumes import histories, space, storage_markers
from flota.worker.volumes.identities import refusal
from flota.worker.volumes.store import BrokenVolume, Volume, VolumeInUse, VolumeNotFound, Volumes, check_name
from flota.worker.volumes.transfer import fallback, journal, sessions

_log = structlog.get_logger("volumes")
# Seconds to wait for exited containers to release a volume.
_RELEASE_LIMIT = 10.0
_RELEASE_POLL = 0.01
# The marker file that a move writes into the source volume's directory. It contains the move's epoch.
_SENT = "sent"


def copy_name(name: str) -> str:
    """The name of a volume's copy."""
    return f"{name}.copy"


class Copies:
    """Manages the copies of volumes. Methods raise FlotaError, BadContainer (an invalid name), OSError.

    `only_reads(container, volume)` is true for a task that cannot write to the volume, and so does not block a rename.
    """

    def __init__(self, volumes: Volumes, only_reads: Callable[[str, str], bool] = lambda *_: False) -> None:
        self.volumes = volumes
        self._only_reads = only_reads
        self._receivers: dict[str, sessions.Receiver] = {}

    def obstacle(self, volume: Volume, as_copy: bool = False) -> str:
        """Return why a volume can be neither moved nor replaced; empty if it can."""
        if isinstance(volume, BrokenVolume):
            return volume.trouble
        if as_copy and not volume.copy_of:
            return f"volume {volume.name} is no copy, and has the name that the copy needs"
        if volume.options:
            return f"volume {volume.name} has driver options"
        if not as_copy and mounts.is_mounted(self.volumes.mountpoint(volume.name)):
            return f"a disk is mounted at volume {volume.name}"
        return ""

    def state(self, volume: Volume) -> MeasureVolumesResponse.Use:
        """Return what identifies the state of a volume or copy. Blocks."""
        use = MeasureVolumesResponse.Use(created=volume.created, epoch=volume.epoch, serial=volume.serial)
        # Other storage may hang, and is never copied.
        if not self.obstacle(volume, bool(volume.copy_of)):
            directory = self.volumes.directory / volume.name
            data, pending = directory / "_data", journal.pending_attribute(directory, histories.attribute())
            if volume.copy_of and fallback.exists(directory):
                epoch, serial = journal.state(fallback.path(directory))
                if not volume.serial:
                    # A move has overwritten the copy in part. A promotion would restore this state.
                    data, use.epoch, use.serial = fallback.data(directory), epoch, serial
                elif epoch == volume.epoch:
                    use.fallback_serial = serial
            use.history.CopyFrom(histories.read(data, pending))
        return use

    def source(self, name: str, epoch: int) -> Path:
        """Return the data directory of a volume whose home is this node in `epoch`."""
        volume = self._plain(name)
        if volume is None or volume.copy_of:
            raise VolumeNotFound(f"no such volume: {name}")
        if fault := storage_markers.fault(self.volumes.directory / name):
            self.volumes.changed()
            raise FailedPrecondition(refusal(name, fault))
        return self.volumes.mountpoint(name)

    async def mark_as_sent(self, name: str, epoch: int) -> None:
        """Mark the volume as the source of a move.

        After the move, `retire` turns only a marked volume into a copy. That protects a newer volume of the same name.
        """
        async with self.volumes.lock(name):
            if not await asyncio.to_thread(self.volumes.is_read_only):
                await asyncio.to_thread(write_durably, self.volumes.directory / name / _SENT, str(epoch).encode())

    def _was_sent(self, name: str, epoch: int) -> bool:
        """Whether the volume is the move's source. Raises FailedPrecondition if the disk does not show that.

        A read-only disk takes no mark. After the error, the managers have the volume renamed once that is possible.
        """
        with suppress(FileNotFoundError):
            if (self.volumes.directory / name / _SENT).read_text() == str(epoch):
                return True
        retired = self.volumes.get(copy_name(name))
        if retired is None or retired.epoch < epoch:
            raise FailedPrecondition(f"the move could not mark volume {name} as sent, as on a read-only disk")
        return False

    async def _holders(self, name: str) -> set[str]:
        users = await asyncio.to_thread(self.volumes.users, name)
        return {user for user in users if not self._only_reads(user, name)}

    @asynccontextmanager
    async def unused(self, name: str) -> AsyncIterator[None]:
        """Wait until the volume has no writers, and keep new users out for the duration of the block."""
        deadline = asyncio.get_running_loop().time() + _RELEASE_LIMIT
        while True:
            async with self.volumes.lock(name):
                if not (users := await self._holders(name)):
                    yield
                    return
            if asyncio.get_running_loop().time() > deadline:
                raise VolumeInUse(f"volume {name} is used by {', '.join(sorted(users))}")
            await asyncio.sleep(_RELEASE_POLL)

    @asynccontextmanager
    async def receiving(
        self, identity: Identity, host: str, request: ReceiveVolumeRequest
    ) -> AsyncIterator[sessions.Receiver]:
        """Provide a receiver for the volume's copy, creating the copy if needed. Stops any earlier receiver."""
        name = copy_name(request.name)
        check_name(request.name)
        if request.HasField("sender") and not request.sender.created:
            # A volume that appears on the sender later was never compared with this node's copy.
            raise FailedPrecondition(f"the sender has no readable volume {request.name}")
        await asyncio.to_thread(self._refuse_if_later, request.name, request)
        await self.retire(
            RetireVolumeRequest(name=request.name, home_id=request.home_id, epoch=request.epoch, undo=True)
        )
        async with self._copy_locked(request.name):
            await self._prepare(request)
            await self._release(name, request.recorded_serial)
            async with sessions.receiving(identity, host, self.volumes.directory / name, request) as receiver:
                self._receivers[request.name] = receiver
                self.volumes.receiving.add(name)
                try:
                    yield receiver
                finally:
                    del self._receivers[request.name]
                    self.volumes.receiving.discard(name)

    async def _release(self, name: str, serial: int) -> bool:
        return await to_the_end(asyncio.to_thread(journal.release, self.volumes.directory / name, serial))

    async def _replay_journal(self, name: str) -> None:
        """Apply an interrupted sync cycle, so that the copy's record shows its true state."""
        if await asyncio.to_thread((self.volumes.directory / name / journal.JOURNAL).exists):
            await sessions.replay(self.volumes.directory / name)

    async def _prepare(self, request: ReceiveVolumeRequest) -> None:
        name = copy_name(request.name)
        await self._replay_journal(name)
        await asyncio.to_thread(self._refuse_if_later, name, request)
        copy = await asyncio.to_thread(self._plain, name, as_copy=True)
        if copy is not None and await asyncio.to_thread(self._is_irreplaceable, copy, request):
            await self._keep_as_diverged(copy, request.name)
            copy = None
        created = request.created or datetime.now(UTC).isoformat()
        wanted = replace(copy or Volume(name, created), labels=dict(request.labels), copy_of=request.home_id)
        if (wanted := replace(wanted, created=request.created or wanted.created)) != copy:
            await asyncio.to_thread(self.volumes.create_files if copy is None else self.volumes.write, wanted)
            self.volumes.changed()

    async def _keep_as_diverged(self, copy: Volume, name: str) -> None:
        directory = self.volumes.directory / copy.name
        epoch, serial = await asyncio.to_thread(journal.state, fallback.path(directory))
        # The last pass of a move is later than the fallback, but the task's other volumes may have only their fallback.
        has_two_states = bool(serial) and copy.serial not in (0, serial)
        if not has_two_states:
            await self._release(copy.name, await asyncio.to_thread(journal.held_serial, directory))
            await sessions.replay(directory)
        diverged = await asyncio.to_thread(self._free_name, name, copy.epoch)
        await self._rename(copy, diverged, copy_of="")
        if has_two_states:
            earlier = replace(copy, name=str(fallback.path(Path(diverged))), copy_of="", epoch=epoch, serial=serial)
            await self._rename(earlier, await asyncio.to_thread(self._free_name, name, epoch))

    def _refuse_if_later(self, name: str, request: ReceiveVolumeRequest) -> None:
        """Leave a later state as it is, so that a user can still promote it."""
        volume = self.volumes.get(name)
        if volume is not None and needs_choice(request.sender, self.state(volume), request.chosen_epoch):
            raise FailedPrecondition(f"it has a later state of volume {request.name}, which is kept: see flota status")

    def _is_irreplaceable(self, copy: Volume, request: ReceiveVolumeRequest) -> bool:
        """Whether the copy may have data that the sender lacks."""
        if self._has_other_data(copy, request.sender, request.created):
            return True
        was_passed_over = copy.epoch == request.promoted_epoch and copy.serial > request.promoted_serial > 0
        return copy.epoch > request.epoch or was_passed_over

    def _has_other_data(self, copy: Volume, replacement: MeasureVolumesResponse.Use, created: str) -> bool:
        """Whether the copy has writes that its replacement lacks, or is a whole copy of another volume of this name."""
        is_whole = bool(copy.serial) or fallback.exists(self.volumes.directory / copy.name)
        is_other = bool(created) and copy.created != created
        return lacks(replacement, self.state(copy)) or (is_other and is_whole)

    async def adopt(self, request: AdoptCopyRequest) -> str:
        """Turn the copy into the volume. Returns the new name of any conflicting volume that had to be renamed."""
        name, state = request.name, (request.epoch, request.serial)
        check_name(name)
        new_state = (request.new_epoch or request.epoch + 1, request.serial)
        is_promotion = bool(request.new_epoch)
        existing = await asyncio.to_thread(self.volumes.get, name)
        if is_promotion and existing is not None and (existing.copy_of or existing.serial > MOVE_SERIALS):
            # Undo an adoption that was interrupted, or that belonged to a failed move.
            undo = RetireVolumeRequest(name=name, home_id=request.home_id, epoch=request.new_epoch - 1, undo=True)
            await self.retire(undo)
        async with self._copy_locked(name), self.volumes.lock(name):
            await asyncio.to_thread(space.release_for_promotion, self.volumes.directory / copy_name(name))
            existing = await asyncio.to_thread(self._plain, name)
            copy = await asyncio.to_thread(self._plain, copy_name(name), as_copy=True)
            is_outdated = copy is None or (is_promotion and copy.epoch < request.epoch)
            if is_outdated and existing is not None and (existing.epoch, existing.serial) in (state, new_state):
                copy, existing = existing, None
            elif copy is not None and (
                await self._release(copy.name, request.serial)
                or (is_promotion and await asyncio.to_thread(self._needs_fallback, copy, request.serial))
            ):
                await sessions.replay(self.volumes.directory / copy.name)
                copy = await asyncio.to_thread(self._plain, copy.name, as_copy=True)
            if copy is None or not copy.serial:
                raise FailedPrecondition(f"this node has no whole copy of volume {name}")
            if fault := await asyncio.to_thread(storage_markers.fault, self.volumes.directory / copy.name):
                raise FailedPrecondition(f"the storage of the copy of volume {name} {fault}")
            # The copy may have received a later sync cycle than the one that the managers know.
            is_later = state < (copy.epoch, copy.serial) < (new_state[0], 0) and is_promotion
            if copy.name != name and (copy.epoch, copy.serial) != state and not is_later:
                raise FailedPrecondition(f"the copy of volume {name} has another state, {copy.epoch}.{copy.serial}")
            aside = await self._set_aside(existing) if existing is not None else ""
            if copy.name != name:
                # The absence of `users` shows later that no container has used the volume since its adoption.
                with suppress(FileNotFoundError):
                    await in_thread((self.volumes.directory / copy.name / "users").rmdir)
            await self._rename(copy, name, copy_of="", epoch=new_state[0], serial=request.serial)
            return aside

    def _needs_fallback(self, copy: Volume, serial: int) -> bool:
        # Undoing an adoption may change the epoch, so only the serial identifies the state.
        return copy.serial != serial and fallback.exists(self.volumes.directory / copy.name)

    async def retire(self, request: RetireVolumeRequest) -> None:
        """Turn the volume into a copy, replacing any older copy."""
        name = request.name
        check_name(name)
        if not await asyncio.to_thread(self._may_retire, request):
            return
        async with self._copy_locked(name), self.unused(name):
            volume = await asyncio.to_thread(self._plain, name)
            if volume is None or not await asyncio.to_thread(self._may_retire, request):
                return
            await self._replay_journal(copy_name(name))
            if (older := await asyncio.to_thread(self._plain, copy_name(name), as_copy=True)) is not None:
                state = await asyncio.to_thread(self.state, volume)
                if await asyncio.to_thread(self._has_other_data, older, state, volume.created):
                    await self._keep_as_diverged(older, name)
                else:
                    await asyncio.to_thread(mounts.delete, self.volumes.directory / older.name)
            if request.undo:
                # After a promotion that was not committed, the managers still rely on this serial.
                serial = volume.serial
            else:
                serial = request.serial
                await self.discard_fallback(name)
            for reader in await asyncio.to_thread(self.volumes.users, name):
                # Release readers now. Their own release would wait for the copy's lock, which a receiver holds.
                await in_thread((self.volumes.directory / name / "users" / reader).unlink)
            # Write the record first, so that no container can mount the volume from now on.
            volume = replace(volume, copy_of=request.home_id, epoch=request.epoch, serial=serial)
            await asyncio.to_thread(self.volumes.write, volume)
            await self._rename(volume, copy_name(name))
            # A volume is often moved because the disk is full, so a failed allocation must not fail the move.
            with suppress(OSError):
                await asyncio.to_thread(space.hold_for_promotion, self.volumes.directory / copy_name(name))

    async def discard_fallback(self, name: str) -> None:
        """Delete the pre-move data that the volume kept while it was a copy (transfer/fallback.py).

        Call it once this node is the volume's home.
        """
        await to_the_end(asyncio.to_thread(fallback.discard, self.volumes.directory / name))

    def _may_retire(self, request: RetireVolumeRequest) -> bool:
        volume = self.volumes.get(request.name)
        if volume is None or not request.undo:
            return volume is not None and volume.epoch <= request.epoch and self._was_sent(volume.name, request.epoch)
        is_untouched = not (self.volumes.directory / request.name / "users").exists()
        is_meant = volume.serial > 0 and request.serial in (0, volume.serial) and volume.epoch == request.epoch + 1
        return bool(volume.copy_of) or (is_untouched and is_meant)

    async def set_aside(self, name: str, epoch: int) -> str:
        """Rename a volume whose home has moved to another node to NAME.diverged-EPOCH, and return the new name.

        Returns "" if nothing was renamed: a copy or a volume newer than `epoch` is kept, and an empty volume is
        deleted.
        """
        check_name(name)
        async with self.volumes.lock(name):
            volume = await asyncio.to_thread(self._plain, name)
            is_former = volume is not None and volume.epoch <= epoch and not volume.copy_of
            return await self._set_aside(volume) if volume is not None and is_former else ""

    async def _set_aside(self, volume: Volume) -> str:
        if users := await self._holders(volume.name):
            raise VolumeInUse(f"this node has another volume {volume.name}, used by {', '.join(sorted(users))}")
        if not await asyncio.to_thread(_may_have_data, self.volumes.directory / volume.name):
            await asyncio.to_thread(mounts.delete, self.volumes.directory / volume.name)
            self.volumes.changed()
            return ""
        name = await asyncio.to_thread(self._free_name, volume.name, volume.epoch)
        await self._rename(volume, name, copy_of="")
        _log.warning("a volume was set aside", volume=volume.name, new_name=name)
        return name

    def _free_name(self, name: str, epoch: int) -> str:
        names = (f"{name}.diverged-{epoch}{f'-{number}' if number > 1 else ''}" for number in count(1))
        return next(one for one in names if not (self.volumes.directory / one).exists())

    async def _rename(
        self, volume: Volume, name: str, copy_of: str | None = None, epoch: int = 0, serial: int = 0
    ) -> None:
        """Rename the directory, and then write its new record."""
        renamed = replace(
            volume, name=name, copy_of=volume.copy_of if copy_of is None else copy_of,
            epoch=epoch or volume.epoch, serial=serial or volume.serial,
        )  # fmt: skip

        def rename() -> None:
            directory = self.volumes.directory
            (directory / volume.name).rename(directory / name)
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            self.volumes.write(renamed)

        self.volumes.branches.end(self.volumes.mountpoint(name))
        await to_the_end(asyncio.to_thread(rename))
        self.volumes.changed()

    def _plain(self, name: str, as_copy: bool = False) -> Volume | None:
        volume = self.volumes.get(name)
        if volume is not None and (obstacle := self.obstacle(volume, as_copy)):
            raise FailedPrecondition(obstacle)
        return volume

    @asynccontextmanager
    async def _copy_locked(self, name: str) -> AsyncIterator[None]:
        """Acquire the lock of a volume's copy, and kill any receiver that holds it."""
        lock = self.volumes.lock(copy_name(name))
        while lock.locked():
            if (receiver := self._receivers.get(name)) is not None:
                receiver.helper.kill()
            await asyncio.sleep(_RELEASE_POLL)
        async with lock:
            yield


def _may_have_data(directory: Path) -> bool:
    """Whether a volume has files, also in the leftovers of a move or on a disk that is not mounted."""
    if storage_markers.fault(directory) or any(directory.glob("*/_data/*")):
        return True
    with os.scandir(directory / "_data") as entries:
        return next(entries, None) is not None
