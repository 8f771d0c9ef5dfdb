"""Tells whether the volumes' disk has failed a write since a volume's last sync cycle.

After a failed writeback, as on a full thin pool, Linux drops the data. XFS and btrfs then return zeros in its place,
without an error. syncfs(2) reports the failure once, to its first caller, so transfers and snapshots note it here.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from flota.base import file_systems
from flota.worker.volumes.transfer import system, tree


class WriteErrors:
    """Counts the failed writes of the file system of `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._failed_syncs = 0
        # The count at the beginning of each volume's last complete sync cycle.
        self._copied_at: dict[str, int] = {}

    def note_failed_sync(self) -> None:
        """Count an error of syncfs(2)."""
        self._failed_syncs += 1

    def count(self) -> int:
        """Return a number that changes with each failed write. Blocks."""
        with suppress(OSError):
            # ext4 logs a warning for each failed write. Once it is read-only, it refuses syncfs(2) in any case.
            if (warnings := file_systems.ext4_warnings(os.stat(self._directory).st_dev)) is not None:
                return warnings
        return self._failed_syncs

    def note_copied(self, volume: str, count: int) -> None:
        """Record a complete sync cycle that began at this `count`."""
        self._copied_at[volume] = count

    def sync(self) -> None:
        """Sync the file system, which reveals an error that nobody has seen yet. Blocks."""
        try:
            with tree.opened(self._directory) as descriptor:
                system.sync_file_system(descriptor)
        except OSError as error:
            if isinstance(error, system.SyncFailed) and error.errno != errno.EROFS:
                self.note_failed_sync()

    def has_new_errors(self, volume: str) -> bool:
        """Whether a write has failed since the volume's last sync cycle. Blocks."""
        return self.count() not in (0, self._copied_at.get(volume))
