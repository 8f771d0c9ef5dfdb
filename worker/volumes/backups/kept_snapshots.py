"""Keeps the local snapshot of a volume with many files for its next backup.

restic skips a file whose path, inode, size and times are those of the previous backup, and stores a directory again if
any of these differ. In a new snapshot they all do. In a kept one, only the files that the helper has rewritten do, and
the helper finds changes as it does for a sync cycle (transfer/differ.py).

A snapshot is kept only after its backup has succeeded. The next worker deletes it, so none is used after a crash.
Between backups, other work that needs its space deletes it (idle_snapshots.py).
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.background import in_thread, to_the_end
from flota.specs.volumes.free_space import Size
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import idle_snapshots, space
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import system, tree
from flota.worker.volumes.transfer.mirror import INDEX

# A smaller volume is copied in less time than restic needs to open its repository.
_MIN_FILES = 2000
# The disk must have this many times as much free as all kept snapshots take.
_SPARE_FACTOR = 10
# Seconds. A day has 25 hours when the clocks are set back.
_LIFETIME = 26 * 3600.0
_POLL_INTERVAL = 5.0
# ext4 with small inodes stores whole seconds. restic would miss a file that is rewritten twice within one.
_CTIME_STEP = 1.1


@dataclass(frozen=True)
class _Kept:
    place: Path
    size: Size
    # The volume's creation time, which tells it from a later one of the same name.
    created: str
    since: float


class KeptSnapshots:
    """Call `run` to have snapshots deleted in time. The next worker must delete the directories from `new_place`."""

    def __init__(self, volumes: Volumes, new_place: Callable[[], Path]) -> None:
        self._volumes, self._new_place = volumes, new_place
        self._kept: dict[str, _Kept] = {}
        self._has_any = asyncio.Event()

    @asynccontextmanager
    async def place(self, name: str, created: str, size: Size, afresh: bool) -> AsyncIterator[Path | None]:
        """Provide the directory for the volume's snapshot, for exclusive use; None if it would not be kept.

        With `afresh` the directory is new, so that restic reads each file. Raises OSError.
        """
        earlier, place, now = self._kept.pop(name, None), None, asyncio.get_running_loop().time
        unused = [earlier.place] if earlier else []
        sizes = [size, *(one.size for one in self._kept.values())]
        try:
            is_usable = earlier is not None and await in_thread(idle_snapshots.claim, earlier.place)
            if size.files >= _MIN_FILES and await asyncio.to_thread(self._may_keep, name, created, sizes):
                if earlier and is_usable and earlier.created == created and not afresh:
                    await asyncio.sleep(earlier.since + _CTIME_STEP - now())
                    place = earlier.place
                else:
                    await _delete(unused)
                    unused.append(place := self._new_place())
                    await in_thread(place.mkdir, 0o700)
                    await in_thread((place / INDEX).touch)
            else:
                await _delete(unused)
            yield place
            if place is not None and await in_thread(_offer, place, size) and name not in self._kept:
                self._kept[name] = _Kept(unused.pop(), size, created, now())
                self._has_any.set()
        finally:
            await _delete(unused)

    async def run(self) -> None:
        """Delete each snapshot once it is too old, its volume is gone, or the disk has too little space to spare."""
        while await self._has_any.wait():
            await asyncio.sleep(_POLL_INTERVAL)
            for name, kept in list(self._kept.items()):
                sizes = [one.size for one in self._kept.values()]
                may_stay = await asyncio.to_thread(self._may_keep, name, kept.created, sizes)
                may_stay = may_stay and await asyncio.to_thread(idle_snapshots.is_offered, kept.place)
                age = asyncio.get_running_loop().time() - kept.since
                if self._kept.get(name) is kept and (not may_stay or age > _LIFETIME):
                    await _delete([self._kept.pop(name).place])
            if not self._kept:
                self._has_any.clear()

    def _may_keep(self, name: str, created: str, sizes: list[Size]) -> bool:
        with suppress(OSError):
            volume = self._volumes.get(name)
            if volume is None or volume.created != created or volume.options:
                return False
            # On other storage, such as a network share or FUSE, a file may change and keep its ctime.
            if mounts.below(data := self._volumes.mountpoint(name)):
                return False
            with tree.opened(data) as root:
                is_local = system.is_local(root)
            taken, free = map(sum, zip(*sizes, strict=True)), space.room(self._volumes.directory)
            return is_local and all(_SPARE_FACTOR * some <= left for some, left in zip(taken, free, strict=True))
        return False


def _offer(place: Path, size: Size) -> bool:
    """Mark the snapshot as idle. Returns False if it cannot be kept."""
    with suppress(OSError):
        if (place / INDEX).stat().st_size:
            idle_snapshots.offer(place, size)
            return True
    return False


async def _delete(places: list[Path]) -> None:
    """Delete the directories, and empty the list. The next worker tries again if that fails."""
    while places:
        with suppress(OSError):
            await to_the_end(asyncio.to_thread(mounts.delete, places.pop()))
