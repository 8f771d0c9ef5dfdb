"""A descriptor that stays open on a file system, so that no other program can take a write error from it.

syncfs(2) reports a failed write to each descriptor that was open at the time, but to a later one only if nobody has
seen the error yet. The descriptor belongs to a detached copy of the mount, like a container's, so `umount` succeeds.
The device itself stays in use until the descriptor is closed.
"""

import os
import threading
from pathlib import Path

from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes.transfer import system, tree


class HeldDisk:
    """The file system of `directory`. Methods block, and the caller holds `lock`."""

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
