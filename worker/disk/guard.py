"""Keeps the node's disk from filling up: deletes archived logs, prunes caches, evicts a task, or reports the cause.

The snapshots that backups have kept go first, and the older versions of saved files after the caches. It never deletes
the logs of existing tasks or a volume, and never stops a standalone container. eviction.py chooses the task to evict.
"""

import asyncio
import math
import os
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import structlog

from flota.base import conditions
from flota.base.background import wait_at_most
from flota.base.conditions import Code
from flota.rpc.errors import FlotaError
from flota.specs.syntax.units import format_size
from flota.v1.local_pb2 import DiskItem
from flota.worker.agent.node_pressure import RELIEF, disk_thresholds
from flota.worker.disk.eviction import Measurement, victim
from flota.worker.disk.spare_space import SpareSpace
from flota.worker.disk.usage_scan import LAYER, LOG, TIME_LIMIT, VOLUME, Survey
from flota.worker.kept_files import older_versions
from flota.worker.logs.archive import Archive
from flota.worker.tasks.tasks import Tasks
from flota.worker.volumes import idle_snapshots
from flota.worker.volumes.store import Volumes

_log = structlog.get_logger("disk")
# The highest expected write rate, in bytes per second. The guard polls again before writes at this rate could use up
# the free space. _MIN_POLL and _MAX_POLL bound that interval, in seconds.
_FASTEST_WRITER = 2 << 30
_MIN_POLL, _MAX_POLL = 0.1, 5.0
# Timeouts in seconds. _QUICK_LIMIT applies to the first attempt to measure the writable layers.
_QUICK_LIMIT = 2.0
_COLLECT_TIMEOUT = 5.0
_EVICT_TIMEOUT = 30.0
# A new baseline of layer sizes is measured after this many seconds, or when the free space has shrunk by a quarter.
_BASELINE_INTERVAL = 600.0
_BASELINES = 12
# Seconds after which a disk that stays nearly full is examined again, unless it fills further.
_RECHECK_INTERVAL = 60.0
# The pause after a search for older versions that has not freed enough is this many times as long as that search.
_SEARCH_PAUSE_FACTOR = 20
# The reported problem lists each item that takes at least a tenth of the used space.
_NAMED_SHARE = 10


class Space(NamedTuple):
    """One resource of a disk. `unit` is the field of DiskItem that counts it: bytes or files."""

    unit: str
    total: int
    free: int
    # The disk is nearly full below this.
    reserve: int

    @property
    def used(self) -> int:
        return self.total - self.free

    def size_of(self, item: DiskItem) -> int:
        return item.bytes if self.unit == "bytes" else item.files

    def measurement(self, layers: Sequence[DiskItem]) -> Measurement:
        sizes = {layer.container_id: self.size_of(layer) for layer in layers}
        return Measurement(self.used, sizes, {layer.container_id for layer in layers if layer.incomplete})

    def share_of(self, item: DiskItem) -> str:
        """Format an item's share for users, such as `12MiB of 200MiB`."""
        at_least = "at least " if item.incomplete else ""
        if self.unit == "bytes":
            return f"{at_least}{format_size(item.bytes)} of {format_size(self.total)}"
        return f"{at_least}{item.files} of {self.total} inodes"


class DiskGuard:
    """Watches the file system of `state`. `collect` removes unused images and build cache."""

    def __init__(
        self,
        state: Path,
        survey: Survey,
        tasks: Tasks,
        collect: Callable[[], Awaitable[None]],
        archive: Archive,
        spare: SpareSpace,
        volumes: Volumes,
    ) -> None:
        self._archive, self._spare, self._volumes = archive, spare, volumes
        self._state, self._survey, self._tasks, self._collect = state, survey, tasks, collect
        # Earlier measurements by unit, oldest first.
        self._baselines: dict[str, deque[Measurement]] = defaultdict(lambda: deque(maxlen=_BASELINES))
        self._baseline_due = _Due()

    async def run(self) -> None:
        """Runs until cancelled. Raises OSError."""
        now = asyncio.get_running_loop().time
        examination, of_versions = _Due(), _Due()
        while True:
            spaces = await self._shrink_archive()
            if (began := now()) >= of_versions.at and not await self._delete_older_versions():
                of_versions = _Due(now() + max(_MAX_POLL, _SEARCH_PAUSE_FACTOR * (now() - began)))
            if any(space.free < space.reserve for space in spaces):
                if examination.is_reached(now(), spaces):
                    levels = [min(space.free, space.reserve) - space.reserve // 4 for space in spaces]
                    examination = _Due() if await self._relieve() else _Due(now() + _RECHECK_INTERVAL, levels)
            else:
                if all(space.free >= space.reserve * RELIEF for space in spaces):
                    examination = _Due()
                    conditions.retain(Code.DISK_FULL)
                    await self._spare.hold()
                await self._keep_baselines(now(), spaces)
            headroom = spaces[0].free - spaces[0].reserve
            await asyncio.sleep(min(max(headroom / _FASTEST_WRITER, _MIN_POLL), _MAX_POLL))

    async def _shrink_archive(self) -> tuple[Space, Space]:
        """Delete archived logs while the node could be under disk pressure, and return the resulting free space."""
        spaces = await asyncio.to_thread(self._shrink_snapshots)
        size, files = (math.ceil(space.reserve * RELIEF) - space.free for space in spaces)
        if max(size, files) <= 0 or not await asyncio.to_thread(self._shares_disk, self._archive.directory):
            return spaces
        try:
            await self._archive.give_way(size, files)
        except OSError as error:
            _log.warning("cannot delete archived logs on a disk that is nearly full", reason=str(error))
        return await asyncio.to_thread(self._spaces)

    def _shrink_snapshots(self) -> tuple[Space, Space]:
        """Like `_shrink_archive`, for the snapshots that backups have kept. Blocks."""
        spaces, volumes = self._spaces(), self._state / "volumes"
        is_scarce = any(space.free < space.reserve * RELIEF for space in spaces)
        if is_scarce and self._shares_disk(volumes) and idle_snapshots.give_way(volumes):
            return self._spaces()
        return spaces

    async def _keep_baselines(self, now: float, spaces: Sequence[Space]) -> None:
        for space in spaces:
            # Drop baselines from when the disk was fuller. They would hide the growth since space was freed.
            kept = self._baselines[space.unit]
            while kept and kept[-1].used > space.used + space.reserve // 2:
                kept.pop()
                self._baseline_due = _Due()
        levels = [space.free * 3 // 4 for space in spaces]
        if self._baseline_due.is_reached(now, spaces):
            self._baseline_due = _Due(now + _BASELINE_INTERVAL, levels)
            layers = await self._layers(_QUICK_LIMIT)
            for space in spaces:
                self._baselines[space.unit].append(space.measurement(layers))

    async def _relieve(self) -> bool:
        """Try to free space. Returns False if nothing more can be done."""
        await self._collect_caches()
        await self._delete_older_versions()
        for seconds in (_QUICK_LIMIT, TIME_LIMIT):
            if await asyncio.to_thread(self._scarce) is None:
                return True
            layers = await self._layers(seconds)
            if await self._evict_one(layers):
                return True
            if not any(layer.incomplete for layer in layers):
                break
        await self._report_causes()
        return False

    async def _collect_caches(self) -> None:
        try:
            async with asyncio.timeout(_COLLECT_TIMEOUT):
                await self._collect()
        except (OSError, FlotaError) as error:
            _log.warning("cannot collect caches on a disk that is nearly full", reason=repr(error))

    async def _delete_older_versions(self) -> bool:
        """Free the volumes' disk while it could be under pressure, and return whether it has room."""

        def has_room() -> bool:
            return all(space.free >= space.reserve * RELIEF for space in _spaces_of(self._volumes.directory))

        try:
            if await asyncio.to_thread(has_room):
                return True
            if versions := await asyncio.to_thread(older_versions.find, self._volumes):
                if await asyncio.to_thread(self._shares_disk, self._volumes.directory):
                    await self._collect_caches()
                await older_versions.give_way(self._volumes, versions, has_room)
            return await asyncio.to_thread(has_room)
        except FileNotFoundError:
            return True
        except OSError as error:
            _log.warning("cannot delete older versions of saved files", reason=str(error))
            return False

    async def _evict_one(self, layers: Sequence[DiskItem]) -> bool:
        """Evict the task that fills the disk, if there is one; False if there is none."""
        if (space := await asyncio.to_thread(self._scarce)) is None:
            return False
        by_id = {layer.container_id: layer for layer in layers}
        if (task_id := await self._victim(by_id.values())) is None:
            return False
        # Measure the layer again: its size may be many seconds old if another layer took long to measure.
        (fresh,) = await self._survey.layers([task_id], _QUICK_LIMIT)
        if not fresh.incomplete:
            by_id[task_id] = fresh
        if await self._victim(by_id.values()) != task_id:
            return True
        share = space.share_of(by_id[task_id])
        reason = f"evicted: the node's disk was nearly full, and the task's writable layer took {share}"
        _log.warning("evicting a task", task=task_id, reason=reason)
        await wait_at_most(_EVICT_TIMEOUT, self._tasks.evict(task_id, reason))
        return True

    async def _victim(self, layers: Iterable[DiskItem]) -> str | None:
        if (space := await asyncio.to_thread(self._scarce)) is None:
            return None
        running = set(self._tasks.running_ids())
        now = space.measurement([layer for layer in layers if layer.container_id in running])
        return victim(now, self._baselines[space.unit], space.reserve)

    async def _report_causes(self) -> None:
        everything = await self._survey.everything()
        items = await asyncio.to_thread(lambda: list(filter(self._is_on_this_disk, everything)))
        found = causes(items, space) if (space := await asyncio.to_thread(self._scarce)) is not None else {}
        conditions.retain(Code.DISK_FULL, found)
        for subject, share in found.items():
            conditions.report(Code.DISK_FULL, subject, share, after=0)

    async def _layers(self, seconds: float) -> list[DiskItem]:
        has_layers = await asyncio.to_thread(self._is_on_this_disk, DiskItem(kind=LAYER))
        task_ids = self._tasks.running_ids() if has_layers else []
        return await self._survey.layers(task_ids, seconds) if task_ids else []

    def _is_on_this_disk(self, item: DiskItem) -> bool:
        """Whether the item is on the watched disk. STATE/volumes and STATE/tasks may be separate mounts."""
        directory = "volumes" if item.kind == VOLUME and not item.container_id else "tasks"
        return self._shares_disk(self._state / directory)

    def _shares_disk(self, directory: Path) -> bool:
        try:
            return directory.stat().st_dev == self._state.stat().st_dev
        except FileNotFoundError:
            return False

    def _scarce(self) -> Space | None:
        return next((space for space in self._spaces() if space.free < space.reserve), None)

    def _spaces(self) -> tuple[Space, Space]:
        return _spaces_of(self._state)


def _spaces_of(directory: Path) -> tuple[Space, Space]:
    disk = os.statvfs(directory)
    total = disk.f_blocks * disk.f_frsize
    size, files = disk_thresholds(total, disk.f_files)
    return (
        Space("bytes", total, disk.f_bavail * disk.f_frsize, size),
        Space("files", disk.f_files, disk.f_favail, files),
    )


class _Due:
    """Work that is due at the time `at`, or when the free space falls below one of `levels`."""

    def __init__(self, at: float = 0.0, levels: Sequence[int] = (0, 0)) -> None:
        self.at, self.levels = at, levels

    def is_reached(self, now: float, spaces: Sequence[Space]) -> bool:
        return now >= self.at or any(space.free < level for space, level in zip(spaces, self.levels, strict=True))


def causes(items: Iterable[DiskItem], space: Space) -> dict[str, str]:
    """Return the largest consumers of disk space, each with its share, formatted for users."""
    sums: dict[str, DiskItem] = {}
    for item in items:
        total = sums.setdefault(_subject(item), DiskItem())
        total.bytes += item.bytes
        total.files += item.files
        total.incomplete |= item.incomplete
    large = {subject: one for subject, one in sums.items() if space.size_of(one) * _NAMED_SHARE >= space.used}
    return {subject: space.share_of(one) for subject, one in large.items()}


def _subject(item: DiskItem) -> str:
    if item.volume:
        return f"volume {item.volume}"
    if item.kind == LOG and item.services and not item.container_id:
        return f"the archived logs of service {item.services[0]}"
    if not item.container_id:
        return "the buffer for log collectors" if item.kind == LOG else "data of volume snapshots and transfers"
    what = {LAYER: "the writable layer", LOG: "the log", VOLUME: "an anonymous volume"}[item.kind]
    return f"{what} of service {item.services[0]}" if item.services else f"{what} of container {item.container_id[:12]}"
