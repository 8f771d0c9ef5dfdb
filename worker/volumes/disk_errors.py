"""Passes the disk errors of operations on to the records of their volumes."""

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from flota.integrations.restic.program import UnreadableSource
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer.sessions import DiskError
from flota.worker.volumes.transfer.system import SyncFailed
from flota.worker.volumes.transfer.tree import UnreadableFile


@contextmanager
def noted(volumes: Volumes, names: Sequence[str]) -> Iterator[None]:
    """Note a disk error of a block that reads these volumes or their snapshots, and raise it again."""
    try:
        yield
    except UnreadableFile as error:
        volumes.unreadable_files.suspect(names, error.path, error.offset)
        raise
    except UnreadableSource as error:
        for path in error.paths:
            volumes.unreadable_files.suspect(names, path)
        raise
    except SyncFailed as error:
        if error.errno != errno.EROFS:
            volumes.write_errors.note_failed_sync(names)
        raise
    except DiskError as error:
        if error.path is None:
            volumes.write_errors.note_failed_sync(names)
        else:
            volumes.unreadable_files.suspect(names, error.path, error.offset)
        raise
