"""Makes reads of a log file return the data on disk, not data that a failed sync left in the page cache."""

import os
from pathlib import Path


def settle(path: Path) -> None:
    """Make later reads of `path` return what is on the disk. Raises OSError.

    The file is synced first, because a killed process may have left unsynced writes. Its cached pages are then dropped,
    because after a failed sync the kernel marks pages as clean although they never reached the disk.
    """
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    finally:
        os.close(descriptor)
