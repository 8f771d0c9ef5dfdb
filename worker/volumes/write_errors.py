"""Notices the failed writes of the volumes' disk, and marks the volumes that may have lost data.

After a failed writeback, as on a full thin pool, Linux drops the data. XFS and btrfs then return zeros in its place,
without an error. syncfs(2) reports the failure, but names no file. So every volume on the disk is marked, until a user
accepts its data. Transfers and snapshots note the errors of their own calls here.

ext4 also logs a warning, as it does for harmless conditions. A new warning is therefore only a reason to sync the held
descriptor (`HeldDisk`). It counts as a failure by itself if tasks may have written while no descriptor was held.
A separate disk is held only while a volume is in use, so that it can be checked or removed afterwards.
"""

import errno
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict, ParseError

from flota.base.files import file_systems
from flota.base.files.durable_files import write_durably
from flota.base.files.format_versions import existing, json_text
from flota.rpc.errors import FailedPrecondition
from flota.specs.volumes.kept_names import original_of
from flota.v1.types_pb2 import WriteFailure
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import failure_marks
from flota.worker.volumes.copy_up import has_data
from flota.worker.volumes.failure_marks import Mark
from flota.worker.volumes.record import Volume
from flota.worker.volumes.transfer import system, tree


class HeldDisk:
    """A descriptor that stays open on the file system of `directory`, so that no other program can take a write error.

    Methods block, and the caller holds `lock`.

    syncfs(2) reports a failed write to each descriptor that was open at the time, but to a later one only if nobody has
    seen the error yet. The descriptor belongs to a detached copy of the mount, like a container's, so `umount`
    succeeds. The device itself stays in use until the descriptor is closed.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._descriptor: int | None = None
        self.lock = threading.RLock()
        # The device that is being held, if any.
        self.device: int | None = None

    def hold(self) -> None:
        """Raises OSError."""
        if self._descriptor is None:
            self._descriptor = mounts.open_detached(self._directory)
            self.device = os.fstat(self._descriptor).st_dev

    def release(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = self.device = None

    def sync(self) -> None:
        """Sync the file system, with a new descriptor if none is held. Raises SyncFailed, OSError."""
        if self._descriptor is not None:
            system.sync_file_system(self._descriptor)
            return
        with tree.opened(self._directory) as descriptor:
            system.sync_file_system(descriptor)


class WriteErrors:
    """Tracks the failed writes below the volumes' `directory`. Call `check` regularly. Any thread may call a method."""

    def __init__(
        self,
        directory: Path,
        volumes: Callable[[], list[Volume]],
        changed: Callable[[], None],
        has_users: Callable[[], bool],
    ) -> None:
        self._directory = directory
        self._volumes = volumes
        self._changed = changed
        self._has_users = has_users
        self._lock = threading.RLock()
        self._disk = HeldDisk(directory)
        # Whether the last check found the disk synced and without users, so that no task's write could fail since.
        self._was_idle = False
        # The errors of syncfs(2) that `check` has yet to handle, each with the volumes that were being read.
        self._failed_syncs: deque[tuple[WriteFailure, Sequence[str]]] = deque()
        # A failure of the disk whose marks are not all written, because the disk may take no writes.
        self._unmarked: WriteFailure | None = None
        # The volumes' device, and the last count of its warnings if it has ext4.
        self._device = self._warnings = 0
        # None, unless ext4 had warnings when they were first counted. Then it names the volumes copied since.
        self._copied: set[str] | None = None
        self._record: Path | None = None
        self._boot_id = ""
        self._saved: dict[str, Any] = {}

    def load(self, record: Path, boot_id: str) -> None:
        """Continue from what an earlier worker has saved in `record`. Blocks."""
        with self._lock:
            self._record, self._boot_id, self._saved = record, boot_id, dict(existing(record))
            if self._saved.get("boot_id") == boot_id:
                self._device, self._warnings = self._saved.get("device", 0), self._saved.get("warnings", 0)
            if unmarked := self._saved.get("unmarked"):
                with suppress(ParseError):
                    self._unmarked = failure_marks.parsed(unmarked)

    def close(self) -> None:
        """Release the disk, unless a sync is waiting for it. The end of the process then does."""
        self._record = None
        if self._disk.lock.acquire(blocking=False):
            self._disk.release()
            self._disk.lock.release()

    def note_failed_sync(self, names: Sequence[str] = ()) -> None:
        """Note an error of syncfs(2) on the storage of one of these volumes, or else on the volumes' disk."""
        self._failed_syncs.append((_seen_now(), names))
        self._changed()

    def sync(self) -> bool:
        """Sync the file system, note an error, and return whether it succeeded. Blocks."""
        # Only one thread gets the error, and the others must find it noted.
        with self._disk.lock:
            try:
                self._disk.sync()
            except OSError as error:
                if isinstance(error, system.SyncFailed) and error.errno != errno.EROFS:
                    self.note_failed_sync()
                return False
        return True

    def check(self) -> None:
        """Count ext4's warnings, and mark the volumes after a new failure. Blocks."""
        with self._lock:
            has_warned = self._watch_disk()
            is_new = bool(self._failed_syncs)
            if is_new and self._disk.device is not None:
                # The held descriptor would report the same failure later, when a restore may have replaced the data.
                self.sync()
            while self._failed_syncs:
                self._attribute(*self._failed_syncs.popleft())
            if has_warned and self._unmarked is None:
                self._unmarked, is_new = _seen_now(is_ext4_warning=True), True
            self._save()
            if self._unmarked is not None:
                with suppress(OSError):
                    for volume in filter(self._is_affected, self._volumes()):
                        self._mark(volume, self._unmarked)
                    self._unmarked = None
                self._save()
            if is_new:
                self._changed()

    def failure_of(self, volume: Volume) -> WriteFailure | None:
        """Return the first failure since a user last accepted the volume's data, as of the last `check`. Blocks."""
        unmarked = self._unmarked
        if (mark := failure_marks.read(self._directory / volume.name)) is not None:
            return mark.failure
        return unmarked if unmarked is not None and self._is_affected(volume) else None

    def require_known(self, volume: Volume, known: WriteFailure) -> None:
        """Raise FailedPrecondition unless a transfer's receivers were told of the volume's present failure. Blocks."""
        self.check()
        failure = self.failure_of(volume)
        if failure is None and known.HasField("seen_at"):
            raise FailedPrecondition(f"the data of volume {volume.name} was accepted during the transfer")
        if failure is not None and failure != known:
            raise FailedPrecondition(
                f"the disk of volume {volume.name} has failed a write, so its copies are left as they are; "
                "the next attempt first keeps their state"
            )

    def settle(self, volume: Volume) -> None:
        """Remove the volume's mark, because a user has accepted its data. Blocks. Raises OSError."""
        self.check()
        if self.failure_of(volume) is None:
            return
        # An error that syncfs(2) has yet to report would mark the volume again.
        self.sync()
        with self._lock:
            self.check()
            if self._unmarked is not None:
                raise OSError("the disk still fails writes")
            failure_marks.remove(self._directory / volume.name)

    def note_copied(self, name: str) -> None:
        """Record a complete sync cycle."""
        if self._copied is not None:
            self._copied.add(name)

    def may_return_zeros(self, volume: Volume) -> bool:
        """Whether the volume must send no last sync. Warnings of unknown age count until its next cycle. Blocks."""
        return self.failure_of(volume) is not None or (self._copied is not None and volume.name not in self._copied)

    def _attribute(self, failure: WriteFailure, names: Sequence[str]) -> None:
        elsewhere = []
        with suppress(OSError):
            elsewhere = [volume for volume in self._volumes() if volume.name in names and self._has_own_storage(volume)]
            for volume in elsewhere:
                self._mark(volume, failure)
        if self._unmarked is None and (not names or len(elsewhere) < len(names)):
            self._unmarked = failure

    def _watch_disk(self) -> bool:
        """Hold or release the disk, and return whether ext4 has new warnings that no sync has shown to be harmless."""
        try:
            device = os.stat(self._directory).st_dev
            is_separate = device != os.stat(self._directory.parent).st_dev
        except OSError:
            # The disk has shut down, and has to be unmounted.
            self._release_disk()
            return False
        is_needed = self._record is not None and (self._has_users() or not is_separate)
        was_held = self._disk.device == device
        if not was_held:
            self._release_disk()
        if is_needed and not was_held:
            with self._disk.lock, suppress(OSError):
                self._disk.hold()
        is_watched = was_held or (self._was_idle and not is_needed)
        has_warned = self._has_new_warnings(device)
        is_last_use = was_held and not is_needed
        # A disk that has shut down fails every sync, also if it has lost no write.
        needs_last_sync = is_last_use and not file_systems.is_shut_down(self._directory)
        if needs_last_sync or (has_warned and is_watched):
            is_synced = self.sync()
            has_warned = has_warned and not is_synced
        if is_last_use:
            self._release_disk()
        self._was_idle = not is_needed
        return has_warned

    def _release_disk(self) -> None:
        if self._disk.device is not None:
            with self._disk.lock:
                self._disk.release()

    def _has_new_warnings(self, device: int) -> bool:
        if (warnings := file_systems.ext4_warnings(device)) is None:
            return False
        is_same_mount = device == self._device and warnings >= self._warnings
        has_risen = is_same_mount and warnings > self._warnings
        if not is_same_mount:
            self._copied = set() if warnings else None
        self._device, self._warnings = device, warnings
        return has_risen

    def _has_own_storage(self, volume: Volume) -> bool:
        return bool(volume.options) or mounts.is_mounted(self._directory / volume.name / "_data")

    def _is_affected(self, volume: Volume) -> bool:
        """Whether a failure of the volumes' disk may have cost this volume data. Transfers sync their own writes."""
        if volume.copy_of or original_of(volume.name) or self._has_own_storage(volume):
            return False
        try:
            return has_data(self._directory / volume.name / "_data")
        except OSError as error:
            return not isinstance(error, FileNotFoundError)

    def _mark(self, volume: Volume, failure: WriteFailure) -> None:
        if failure_marks.read(self._directory / volume.name) is None:
            failure_marks.write(self._directory / volume.name, Mark(failure))

    def _save(self) -> None:
        unmarked = None if self._unmarked is None else MessageToDict(self._unmarked)
        state = {"boot_id": self._boot_id, "device": self._device, "warnings": self._warnings, "unmarked": unmarked}
        if self._record is not None and not state.items() <= self._saved.items():
            # The record may be on the failing disk too. The next check tries again.
            with suppress(OSError):
                write_durably(self._record, json_text(state, before=self._saved))
                self._saved |= state


def _seen_now(is_ext4_warning: bool = False) -> WriteFailure:
    failure = WriteFailure(is_ext4_warning=is_ext4_warning)
    failure.seen_at.GetCurrentTime()
    return failure
