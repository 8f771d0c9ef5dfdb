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
from flota.base.files.durable_files import sync_directory, write_durably
from flota.base.files.path_checks import exists, matching
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.specs.volumes.states import lacks, needs_choice
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.types_pb2 import WriteFailure
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    MeasureVolumesResponse,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
)
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import failure_marks, histories, space, storage_markers
from flota.worker.volumes.failure_marks import Mark
from flota.worker.volumes.identities import refusal
from flota.worker.volumes.store import BrokenVolume, Volume, VolumeInUse, VolumeNotFound, Volumes, check_name
from flota.worker.volumes.transfer import fallback, incoming, journal, resumption, sessions
from flota.worker.volumes.transfer.sessions import DiskError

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
        # The serial of each volume's last promotion. A failed move must not undo a promotion of its last pass.
        self._promoted: dict[str, int] = {}

    def obstacle(self, volume: Volume, as_copy: bool = False) -> str:
        """Return why a volume can be neither moved nor replaced; empty if it can."""
        if isinstance(volume, BrokenVolume):
            return volume.error
        if as_copy and not volume.copy_of:
            return f"volume {volume.name} is no copy, and has the name that the copy needs"
        if volume.options:
            return f"volume {volume.name} has driver options"
        if not as_copy and mounts.is_mounted(self.volumes.mountpoint(volume.name)):
            return f"a disk is mounted at volume {volume.name}"
        return ""

    def state(self, volume: Volume) -> MeasureVolumesResponse.Use:
        """Return what identifies the state of a volume, or the newest complete state of a copy. Blocks."""
        own = self._own_state(volume)
        if (last_pass := self._last_pass(volume)) is None:
            return own
        newest = self._own_state(last_pass)
        if newest.epoch == own.epoch:
            newest.fallback_serial = own.serial
        return newest

    def _last_pass(self, copy: Volume) -> Volume | None:
        """Return the copy's duplicate (transfer/incoming.py), if a move has completed it."""
        duplicate = self.volumes.get(f"{copy.name}/{incoming.NAME}") if copy.copy_of else None
        if duplicate is None or not duplicate.serial:
            return None
        # An earlier release ignores the duplicate, and may have updated the copy since.
        return None if self._is_overtaken(duplicate, copy) else duplicate

    def _is_overtaken(self, last_pass: Volume, copy: Volume) -> bool:
        # Only a history can show that, because the serial of a last pass is random.
        state = self._own_state(last_pass)
        return bool(state.history.branches) and lacks(state, self._own_state(copy))

    async def open_earlier_layout(self, name: str) -> None:
        """Convert the volume's copy if it needs that (transfer/fallback.py), and its disk allows it."""
        with suppress(OSError):
            if await asyncio.to_thread(fallback.exists, self.volumes.directory / copy_name(name)):
                async with self._copy_locked(name):
                    await self._open_copy(name)

    async def _open_copy(self, name: str) -> Volume | None:
        """Return the volume's copy, in the current layout. Hold its lock."""
        await to_the_end(asyncio.to_thread(fallback.convert, self.volumes.directory / copy_name(name)))
        return await asyncio.to_thread(self._plain, copy_name(name), as_copy=True)

    def _own_state(self, volume: Volume) -> MeasureVolumesResponse.Use:
        use = MeasureVolumesResponse.Use(created=volume.created, epoch=volume.epoch, serial=volume.serial)
        # Other storage may hang, and is never copied.
        if not self.obstacle(volume, bool(volume.copy_of)):
            directory = self.volumes.directory / volume.name
            data, pending = directory / "_data", journal.pending_attribute(directory, histories.attribute())
            use.history.CopyFrom(histories.read(data, pending))
        return use

    def source(self, name: str, epoch: int) -> Path:
        """Return the data directory of a volume whose home is this node in `epoch`."""
        volume = self._plain(name)
        if volume is None or volume.copy_of:
            raise VolumeNotFound.of("volume", name, f"no such volume: {name}")
        if fault := storage_markers.fault(self.volumes.directory / name):
            self.volumes.changed()
            raise FailedPrecondition(refusal(name, fault))
        return self.volumes.mountpoint(name)

    def require_known_failure(self, name: str, known: WriteFailure) -> None:
        """See `WriteErrors.require_known`. Blocks."""
        if (volume := self.volumes.get(name)) is not None:
            self.volumes.write_errors.require_known(volume, known)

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
        await self._set_aside_if_given_up(request)
        async with self._copy_locked(request.name):
            await self._prepare(request)
            await self._release(name, request.recorded_serial)
            await self._follow_write_failure(request)
            async with sessions.receiving(identity, host, self.volumes.directory / name, request) as receiver:
                self._receivers[request.name] = receiver
                self.volumes.receiving.add(name)
                try:
                    yield receiver
                finally:
                    del self._receivers[request.name]
                    self.volumes.receiving.discard(name)

    async def _follow_write_failure(self, request: ReceiveVolumeRequest) -> None:
        """Give the copy the sender's mark. A copy from before that failure is first duplicated as a kept state."""
        directory = self.volumes.directory / copy_name(request.name)
        if not request.HasField("write_failure"):
            await asyncio.to_thread(failure_marks.remove, directory)
            return
        known = await asyncio.to_thread(failure_marks.read, directory)
        if known is not None and known.failure == request.write_failure:
            return
        await self._replay_journal(directory.name)
        copy = await self._open_copy(request.name)
        assert copy is not None
        mark = Mark(request.write_failure, copy.serial)
        if copy.serial:
            await self._keep_duplicate(copy, request.name, mark)
        await to_the_end(asyncio.to_thread(failure_marks.write, directory, mark))

    async def _keep_duplicate(self, copy: Volume, name: str, mark: Mark) -> None:
        """Duplicate the copy as NAME.diverged-EPOCH. Renaming it would leave a failover without a copy."""
        await self._detach_duplicate(copy, name)
        try:
            await sessions.duplicate(self.volumes.directory / copy.name)
        except DiskError:
            raise
        except Unavailable as error:
            raise FailedPrecondition(
                f"its copy of volume {name} is left as it is, because the home's disk has failed a write: {error}"
            ) from None
        duplicate = replace(copy, name=f"{copy.name}/{incoming.NAME}")
        await asyncio.to_thread(failure_marks.write, self.volumes.directory / duplicate.name, mark)
        kept_name = await asyncio.to_thread(self._free_name, name, copy.epoch)
        await self._rename(duplicate, kept_name, copy_of="")
        _log.warning("a copy from before a failed write was kept", volume=name, new_name=kept_name)

    def _mark_adopted(self, adopted: Volume, name: str) -> None:
        """Mark the copy or its duplicate as the volume must be: not at all, if its state is from before the failure."""
        mark = failure_marks.read(self.volumes.directory / copy_name(name))
        if mark is None or mark.is_intact_at(adopted.serial):
            failure_marks.remove(self.volumes.directory / adopted.name)
        elif adopted.name != copy_name(name):
            failure_marks.write(self.volumes.directory / adopted.name, Mark(mark.failure))

    async def _set_aside_if_given_up(self, request: ReceiveVolumeRequest) -> None:
        """Rename a former home's volume that was missing when the managers asked, as during the repair of its disk."""
        volume = await asyncio.to_thread(self.volumes.get, request.name)
        if volume is not None and volume.created == request.created and volume.epoch < request.chosen_epoch:
            # A volume that is in use must not keep its node from holding a copy.
            with suppress(FailedPrecondition):
                await self.set_aside(request.name, volume.epoch)

    async def _release(self, name: str, serial: int) -> bool:
        return await to_the_end(asyncio.to_thread(journal.release, self.volumes.directory / name, serial))

    async def _replay_journal(self, name: str) -> None:
        """Apply an interrupted sync cycle, so that the copy's record shows its true state."""
        if await asyncio.to_thread(exists, self.volumes.directory / name / journal.JOURNAL):
            await sessions.replay(self.volumes.directory / name)

    async def _prepare(self, request: ReceiveVolumeRequest) -> None:
        name = copy_name(request.name)
        await self._replay_journal(name)
        copy = await self._open_copy(request.name)
        await asyncio.to_thread(self._refuse_if_later, name, request)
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
        # The last pass of a move is later than the copy, but the task's other volumes may have only their copy.
        await self._detach_duplicate(copy, name)
        if await self._release(copy.name, await asyncio.to_thread(journal.held_serial, directory)):
            await sessions.replay(directory)
        await self._rename(copy, await asyncio.to_thread(self._free_name, name, copy.epoch), copy_of="")

    async def _detach_duplicate(self, copy: Volume, name: str) -> None:
        """Keep the copy's duplicate as a diverged volume if it is complete, and delete it otherwise."""
        if (last_pass := await asyncio.to_thread(self._last_pass, copy)) is not None:
            await self._rename(last_pass, await asyncio.to_thread(self._free_name, name, last_pass.epoch), copy_of="")
        await to_the_end(asyncio.to_thread(incoming.discard, self.volumes.directory / copy.name))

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
        is_whole = bool(copy.serial)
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
            copy = await self._to_adopt(request, existing)
            if copy is existing:
                existing = None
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
                await asyncio.to_thread(space.release_for_promotion, self.volumes.directory / copy.name)
                await self._detach_duplicate(copy, name)
                await asyncio.to_thread(self._mark_adopted, copy, name)
                # The absence of `users` shows later that no container has used the volume since its adoption.
                with suppress(FileNotFoundError):
                    await in_thread((self.volumes.directory / copy.name / "users").rmdir)
            await self._rename(copy, name, copy_of="", epoch=new_state[0], serial=request.serial)
            self._promoted[name] = request.serial if is_promotion else 0
            return aside

    async def _to_adopt(self, request: AdoptCopyRequest, existing: Volume | None) -> Volume | None:
        """Return the directory that should have the requested state: the copy, its duplicate, or the volume itself."""
        copy = await self._open_copy(request.name)
        duplicate = await asyncio.to_thread(self.volumes.get, f"{copy_name(request.name)}/{incoming.NAME}")
        if duplicate is not None and duplicate.serial == request.serial:
            return duplicate
        epochs = request.epoch, request.new_epoch or request.epoch + 1
        if existing is not None and existing.serial == request.serial and existing.epoch in epochs:
            is_outdated = copy is None or (bool(request.new_epoch) and copy.epoch < request.epoch)
            was_duplicate = copy is not None and request.serial > MOVE_SERIALS and copy.serial != request.serial
            if is_outdated or was_duplicate:
                return existing
        if copy is not None and await self._release(copy.name, request.serial):
            await sessions.replay(self.volumes.directory / copy.name)
            return await self._open_copy(request.name)
        return copy

    async def retire(self, request: RetireVolumeRequest) -> None:
        """Turn the volume into a copy, replacing any older copy. An undone move gets its duplicate back."""
        name = request.name
        check_name(name)
        if not await asyncio.to_thread(self._may_retire, request):
            return
        async with self._copy_locked(name), self.unused(name):
            volume = await asyncio.to_thread(self._plain, name)
            if volume is None or not await asyncio.to_thread(self._may_retire, request):
                return
            await self._replay_journal(copy_name(name))
            older, new_name = await self._open_copy(name), copy_name(name)
            if older is not None and request.undo and await asyncio.to_thread(self._was_duplicate_of, volume, older):
                new_name += f"/{incoming.NAME}"
                await self._detach_duplicate(older, name)
            elif older is not None:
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
                await self._discard_leftovers(name)
            for reader in await asyncio.to_thread(self.volumes.users, name):
                # Release readers now. Their own release would wait for the copy's lock, which a receiver holds.
                await in_thread((self.volumes.directory / name / "users" / reader).unlink)
            # Write the record first, so that no container can mount the volume from now on.
            volume = replace(volume, copy_of=request.home_id, epoch=request.epoch, serial=serial)
            await asyncio.to_thread(self.volumes.write, volume)
            await self._rename(volume, new_name)
            # A volume is often moved because the disk is full, so a failed allocation must not fail the move.
            with suppress(OSError):
                await asyncio.to_thread(space.hold_for_promotion, self.volumes.directory / copy_name(name))

    def _was_duplicate_of(self, volume: Volume, copy: Volume) -> bool:
        """Whether a move has sent the volume into a duplicate of this copy."""
        is_moved = volume.serial > MOVE_SERIALS and volume.created == copy.created and bool(copy.serial)
        return is_moved and not self._is_overtaken(volume, copy)

    async def discard_replaced_copy(self, name: str) -> None:
        """Delete the copy from before the volume moved here. Call it once this node is the volume's home."""
        await self._discard_leftovers(name)
        if await asyncio.to_thread(self._has_replaced_copy, name):
            async with self._copy_locked(name):
                if await asyncio.to_thread(self._has_replaced_copy, name):
                    await to_the_end(asyncio.to_thread(self._delete_copy, name))
            self.volumes.changed()

    def _has_replaced_copy(self, name: str) -> bool:
        volume, copy = self.volumes.get(name), self.volumes.get(copy_name(name))
        if volume is None or copy is None or not copy.copy_of or copy.epoch >= volume.epoch:
            return False
        return not self._has_other_data(copy, self.state(volume), volume.created)

    def _delete_copy(self, name: str) -> None:
        directory = self.volumes.directory / copy_name(name)
        # After a crash, the rest must not count as a complete state.
        journal.record(directory, journal.state(directory)[0], 0)
        mounts.delete(directory)

    async def _discard_leftovers(self, name: str) -> None:
        """Delete the earlier states in the directory of a volume that a release before 0.7.0 has adopted."""
        for discard in (fallback.discard, incoming.discard):
            await to_the_end(asyncio.to_thread(discard, self.volumes.directory / name))

    def _may_retire(self, request: RetireVolumeRequest) -> bool:
        volume = self.volumes.get(request.name)
        if volume is None or not request.undo:
            return volume is not None and volume.epoch <= request.epoch and self._was_sent(volume.name, request.epoch)
        if request.serial and self._promoted.get(request.name) == request.serial:
            return False
        is_untouched = not exists(self.volumes.directory / request.name / "users")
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

    async def set_copy_aside(self, name: str, epoch: int, serial: int) -> None:
        """Rename the volume's copy to NAME.diverged-EPOCH, if it has this state and no transfer is using it."""
        check_name(name)
        if self.volumes.lock(copy_name(name)).locked():
            return
        async with self._copy_locked(name):
            if (copy := await self._open_copy(name)) is None:
                return
            state = await asyncio.to_thread(self.state, copy)
            if (state.epoch, state.serial) == (epoch, serial):
                await self._keep_as_diverged(copy, name)

    async def discard_duplicate(self, name: str, epoch: int, serial: int) -> None:
        """Delete the duplicate of the volume's copy, if the copy still has this state and no transfer is using it."""
        check_name(name)
        if self.volumes.lock(copy_name(name)).locked():
            return
        async with self._copy_locked(name):
            if (copy := await self._open_copy(name)) is None:
                return
            state = await asyncio.to_thread(self.state, copy)
            if (state.epoch, state.serial) == (epoch, serial):
                await to_the_end(asyncio.to_thread(incoming.discard, self.volumes.directory / copy.name))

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
        return next(one for one in names if not exists(self.volumes.directory / one))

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
            resumption.discard(directory / volume.name)
            (directory / volume.name).rename(directory / name)
            for parent in {(directory / volume.name).parent, (directory / name).parent}:
                sync_directory(parent)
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
    if storage_markers.fault(directory) or any(matching(entry / "_data", "*") for entry in matching(directory, "*")):
        return True
    with os.scandir(directory / "_data") as entries:
        return next(entries, None) is not None
