"""Detects changes of a tree by the ctimes of its files, which programs cannot set. Blocks.

Raises TransferError, OSError.
"""

import os
import time
from pathlib import Path

from flota.base.wall_time import wall_time_ns
from flota.worker.volumes import import_records
from flota.worker.volumes.transfer import tree

# The clock from which file systems take their times (clock_gettime(2)).
_CLOCK_REALTIME_COARSE = 5


def now() -> int:
    """Return the earliest ctime that a change from now on can have."""
    return time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)


def has_changed(root: Path, since: int) -> bool:
    """Whether a file was changed between `since` and now."""
    with tree.opened(root) as descriptor:
        for path, _, _, status in tree.walk(descriptor):
            # flota's own marks change the ctime of a volume's top directory.
            changed_at = status.st_mtime_ns if path == tree.ROOT else status.st_ctime_ns
            if since <= changed_at <= wall_time_ns():
                return True
    return False


def differs_from_import(directory: Path, record: import_records.Record) -> bool:
    """Whether anything has changed the files of the volume in `directory` since its import."""
    if import_records.is_unfinished(directory):
        return False
    with tree.opened(directory / "_data") as root:
        if os.fstat(root).st_mtime_ns != record.root_modified:
            return True
        inner = (status for path, _, _, status in tree.walk(root) if path != tree.ROOT)
        return any(status.st_ctime_ns > record.finished_at for status in inner)
