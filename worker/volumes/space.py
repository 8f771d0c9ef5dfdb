"""Decides whether the volumes' disk has free space for flota's own work: snapshots, copies, moves and restores.

That work never uses the disk's reserve, which is left for the tasks. Call `require` before the work begins. Other
writers use the same disk meanwhile, so also charge each write to a `Meter`, or run the work inside `watching`.
All three delete the snapshots that backups have kept before they report a lack of space.
"""

import asyncio
import os
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

from flota.base.files.descriptors import Closing
from flota.base.files.disk_reserve import beyond_reserve, while_space_remains
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import NO_ROOM
from flota.specs.volumes.free_space import Size, shortage
from flota.worker.volumes import idle_snapshots
from flota.worker.volumes.transfer import frames
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.tree import TransferError

_BLOCK = 4096
# The amount that a Meter allows to be written before it checks the free space again.
_MAX_UNCHECKED = Size(8 << 20, 2000)
_POLL_INTERVAL = 0.5
# A file in a copy's directory that keeps the space for the copy's promotion allocated.
_HELD = "promotion-space"
_PROMOTION_BYTES = 512 << 10


class NoSpace(TransferError):
    """The work would use the disk's reserve. The message is for users."""

    reason = Reason.NO_ROOM


def room(place: Path) -> Size:
    """Return the space beyond the reserve on the file system of `place`, which need not exist. Raises OSError."""
    return Size(*beyond_reserve(place))


def _room_for(place: Path, needed: Size) -> Size:
    free = room(place)
    is_short = needed.bytes > free.bytes or needed.files > free.files
    return room(place) if is_short and idle_snapshots.give_way(place) else free


def require(place: Path, what: str, size: int, files: int = 0) -> None:
    """Check that `size` bytes and `files` inodes fit; `what` names them in the error. Raises NoSpace, OSError."""
    if why := shortage(what, Size(size, files), _room_for(place, Size(size, files))):
        raise NoSpace(why)


def watching(place: Path, what: str, interval: float = _POLL_INTERVAL) -> AbstractAsyncContextManager[None]:
    """Cancel the block and raise NoSpace when only the reserve is left, regardless of which process used the space."""

    async def has_space() -> bool:
        return all(await asyncio.to_thread(_room_for, place, Size(1, 1)))

    return while_space_remains(has_space, interval, NoSpace(_nearly_full(what)))


def cost(change: Change) -> Size:
    """An upper estimate of the space that applying the change takes."""
    blocks = -(-len(change.data) // _BLOCK)
    return Size(blocks * _BLOCK, int(change.kind in (frames.PUT, frames.CREATE)))


class Meter:
    """Stops a stream of changes before it reaches the reserve."""

    def __init__(self, place: Path, what: str) -> None:
        self._place, self._what = place, what
        self._bytes = self._files = 0

    def charge(self, change: Change) -> None:
        """Account for a change. Call it before the change is written. Raises NoSpace, OSError."""
        size, files = cost(change)
        if size > self._bytes or files > self._files:
            free = _room_for(self._place, Size(size, files))
            if size > free.bytes or files > free.files:
                raise NoSpace(_nearly_full(self._what))
            self._bytes, self._files = map(min, free, _MAX_UNCHECKED, strict=True)
        self._bytes -= size
        self._files -= files


def hold_for_promotion(copy: Path, journal_bytes: int = 0) -> None:
    """Allocate the space that promoting the copy needs, including `journal_bytes` to apply its journal.

    The copy can then be promoted even after another writer has filled the disk. Raises OSError.
    """
    with Closing(os.open(copy / _HELD, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)) as descriptor:
        os.ftruncate(descriptor, _PROMOTION_BYTES + journal_bytes)
        os.posix_fallocate(descriptor, 0, _PROMOTION_BYTES + journal_bytes)


def release_for_journal(copy: Path) -> None:
    """Free the space that is held for applying the copy's journal. Raises OSError."""
    with suppress(FileNotFoundError):
        os.truncate(copy / _HELD, _PROMOTION_BYTES)


def release_for_promotion(copy: Path) -> None:
    """Free all space that is held for the copy. Raises OSError."""
    (copy / _HELD).unlink(missing_ok=True)


def _nearly_full(what: str) -> str:
    return f"{NO_ROOM} for {what}: the disk is nearly full, and the rest is reserved for tasks"
