"""Makes reads of a log file return the data on disk, not data that a failed sync left in the page cache."""

import os
from pathlib import Path


def settle(path: Path) -> None:
    """Make later reads of `path` return what is on the disk. Raises OSError.

    A killed process may have left writes that were never synced, and after a failed sync the kernel marks pages as
    clean that never reached the disk: such a file must be synced first, and then read from the disk, not from the page
    cache.
    """
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.fsync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    finally:
        os.close(descriptor)
