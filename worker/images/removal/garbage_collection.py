"""Reference counts of images, and their removal: on request, with the last task that used them, or automatically.

`decide_removal` has the rules of `docker image rm`, gc_policy.py those of automatic removal; both are pure.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog

from flota.base import conditions
from flota.base.background import reason
from flota.base.wall_time import wall_time
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import PruneImagesResponse, RemoveImageResponse
from flota.worker.images.config import ImageConfig
from flota.worker.images.errors import ImageInUse, as_api_errors
from flota.worker.images.index.index import ImageRecord
from flota.worker.images.index.index_store import IndexStore
from flota.worker.images.layers.layers import Layers
from flota.worker.images.metrics import COLLECTED
from flota.worker.images.registry.partial_blobs import KEPT, PartialBlobs
from flota.worker.images.removal import checkpoints, gc_policy
from flota.worker.images.removal.gc_policy import CacheMount, Disk, Needed, Rules

_log = structlog.get_logger("images")
# Maximum and minimum seconds between collections. The interval shrinks if `max_age` is short.
_COLLECT_EVERY, _COLLECT_LEAST = 60.0, 1.0
# A build step takes disk space three times: in its context, in its working directory, and as a tar or a layer.
_COPIES = 3
_NEEDED = "needed by services or their rollbacks"
_PERHAPS_NEEDED = "no manager says whether services need them (`flota image rm` removes them anyway)"


class CacheMounts(Protocol):
    """The directories of `RUN --mount=type=cache`."""

    def last_uses(self) -> dict[str, float]:
        """Return the last use of each mount that no build is using, by name."""

    async def size(self, name: str = "") -> int:
        """Return the size in bytes of the named mount, or of all mounts."""

    async def remove(self, names: Collection[str]) -> int:
        """Delete these mounts, except the ones that a build is using."""


# Returns the given IDs, digests and full names that services use or can be rolled back to; None if unknown.
type Needs = Callable[[list[str]], Awaitable[Collection[str] | None]]
# Describes the services that currently use any of the given IDs, digests and full names; empty if none is known.
type ServicesOf = Callable[[list[str]], Awaitable[str]]
# Raises the node's counter in the managers' store to at least the given value, and returns it; None if that fails.
type RaiseCheckpoint = Callable[[int], Awaitable[int | None]]


class Revisions(Protocol):
    """The managers' part in removing the images of old revisions."""

    async def needed_images(self, references: list[str], recent_only: bool) -> Collection[str] | None:
        """Like `Needs`. With `recent_only`, only the running and the previous versions count."""

    async def record_removed_images(self, references: list[str]) -> bool:
        """Return whether the managers have recorded that this node removes these images."""


async def no_services(references: list[str]) -> str:
    """The `ServicesOf` of a node that is not in a cluster."""
    return ""


async def no_needs(references: list[str]) -> Collection[str] | None:
    """The `Needs` of a node that is not in a cluster."""
    return ()


async def needs_unknown(references: list[str]) -> Collection[str] | None:
    """The `Needs` of a node that has no session with its managers."""
    return None


class ImageReferences:
    """Counts references to the images in `index`, and removes images, their layers and partial downloads.

    `directory` is used to measure the free space of the image store's disk.
    """

    def __init__(self, directory: Path, index: IndexStore, layers: Layers, partial_blobs: PartialBlobs) -> None:
        self._directory = directory
        self._index = index
        self._layers = layers
        self._partial_blobs = partial_blobs
        # The images that each task references.
        self._users: dict[str, tuple[str, ...]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.cache_mounts: CacheMounts | None = None
        self.needs: Needs = no_needs
        self.services_of: ServicesOf = no_services
        # None outside a cluster.
        self.raise_checkpoint: RaiseCheckpoint | None = None
        self.revisions: Revisions | None = None
        # Size in bytes of the largest layer that is cached, or that a build has created since this process started.
        self._largest_step = 0

    async def stop(self) -> None:
        """Wait for removals in progress."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    def hold(self, user: str, *image_ids: str) -> None:
        """Set the images that the task `user` references, which protects them from removal."""
        self._users[user] = image_ids
        for image_id in image_ids:
            self._index.note_use(image_id)

    def release(self, user: str) -> None:
        """Drop the task's references, and delete the images whose removal was deferred for this task."""
        for image_id in self._users.pop(user, ()):
            self._index.note_use(image_id)
            record = self._index.catalogue.index.images.get(image_id)
            if record is not None and record.removed and not self.users_of(image_id):
                task = asyncio.create_task(self._remove_unused(image_id))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    def users_of(self, image_id: str) -> list[str]:
        """The tasks that reference the image."""
        return sorted(user for user, used in self._users.items() if image_id in used)

    def _held(self) -> set[str]:
        return {image_id for held in self._users.values() for image_id in held}

    async def remove(self, text: str, force: bool) -> RemoveImageResponse:
        """Remove a name, and the image too if that was its last name. Raises ImageNotFound, ImageInUse."""
        if not force:
            await self._check_no_service(text)
        async with self._index.changing:
            match = self._index.catalogue.find(text)
            image_id, index = match.image.id, self._index.catalogue.index
            record = index.images[image_id]
            decided = decide_removal(text, match.name, record, self.users_of(image_id), force=force)
            if decided.record is not None:
                await self._index.change(index.with_record(image_id, decided.record))
                return RemoveImageResponse(untagged=decided.untagged)
            return RemoveImageResponse(untagged=decided.untagged, deleted=await self._delete([image_id]))

    async def _check_no_service(self, text: str) -> None:
        """Refuse to remove an image or name that services use and no registry has. Raises ImageNotFound, ImageInUse."""
        match = self._index.catalogue.find(text)
        record = self._index.catalogue.index.images[match.image.id]
        if record.is_from_registry(match.image.id):
            return
        going = _going(match.name, record)
        is_last = going >= record.tags | record.digests
        if services := await self.services_of([*sorted(going & record.tags), *[match.image.id] * is_last]):
            raise ImageInUse(
                f"image {text} is in use by {services}, and no registry has it: push it first; "
                "--force removes it anyway"
            )

    async def _remove_unused(self, image_id: str) -> None:
        async with self._index.changing:
            record = self._index.catalogue.index.images.get(image_id)
            if record is not None and record.removed and not self.users_of(image_id):
                try:
                    await self._delete([image_id])
                except OSError as error:
                    _log.warning("cannot delete an image", image=image_id, error=str(error))

    async def _delete(self, image_ids: Sequence[str], keys: Sequence[str] = ()) -> list[str]:
        """Delete the images, the steps and the layers that become unused. Returns the IDs of the images and layers."""
        await self._index.change(self._index.catalogue.index.without(image_ids, keys))
        for image_id in image_ids:
            self._index.configs.pop(image_id, None)
        return [*image_ids, *self._layers.collect()]

    async def prune(
        self,
        wanted: Callable[[ImageRecord, ImageConfig], bool],
        *,
        all: bool,
        only: Collection[str] | None = None,
    ) -> PruneImagesResponse:
        """Remove unused images that match `wanted`. Tagged images are removed only if `all` is set.

        `only` restricts the removal to these image IDs. Images that services need and no registry has are kept, and so
        are those that a service is pinned to now, because their registry may refuse the next pull.
        """
        needed = await self._needed()
        pinned = await self._pinned(needed)
        async with self._index.changing:
            index = self._index.newest()
            held = self._held() | pinned
            going = [
                image_id
                for image_id, record in index.images.items()
                if image_id not in held
                and (only is None or image_id in only)
                and (all or not record.tags)
                and wanted(record, self._index.configs[image_id])
            ]
            kept = gc_policy.irreplaceable(index, needed).intersection(going)
            going = [image_id for image_id in going if image_id not in kept]
            answer = PruneImagesResponse(reclaimed_bytes=gc_policy.freed(index, going))
            if kept:
                why = _NEEDED if needed is not None else _PERHAPS_NEEDED
                answer.note = f"kept {len(kept)} image{'s' * (len(kept) > 1)} that no registry has: {why}"
            for image_id in going:
                record = index.images[image_id]
                names = sorted(record.tags | record.digests)
                answer.untagged.extend(ImageReference.parse(name).familiar for name in names)
            with as_api_errors():
                answer.deleted.extend(await self._delete(going))
                # Partial layers belong to no stored image.
                answer.reclaimed_bytes += await self._partial_blobs.collect(0)
            return answer

    async def _pinned(self, needed: Needed | None) -> set[str]:
        """The images whose registry digest is in a service's current spec."""
        pinned = set()
        for image_id, record in self._index.catalogue.index.images.items():
            if needed is None or image_id not in needed.images or not record.is_from_registry(image_id):
                continue
            if await self.services_of(sorted(record.digests)):
                pinned.add(image_id)
        return pinned

    async def collect_always(self, rules: Rules) -> None:
        """Collect periodically; runs until cancelled."""
        pause = min(_COLLECT_EVERY, max(_COLLECT_LEAST, rules.max_age / 2 or _COLLECT_EVERY))
        while True:
            await asyncio.sleep(pause)
            try:
                await self.collect(rules)
                await self.record_needs()
            except Exception as error:  # noqa: BLE001 - reported, and tried again next time
                _log.exception("collecting unused images failed")
                conditions.report(conditions.Code.COMPONENT_FAILING, "image cleanup", reason(error), ttl=3 * pause)

    async def record_needs(self) -> None:
        """Give a checkpoint to each irreplaceable image that services have begun to need. Raises OSError."""
        raise_checkpoint = self.raise_checkpoint
        if raise_checkpoint is None or not checkpoints.is_due(self._index.newest(), self._held(), wall_time()):
            return
        if (needed := await self._needed()) is None or (stored := await raise_checkpoint(0)) is None:
            return
        index = self._index.catalogue.index
        irreplaceable = gc_policy.irreplaceable(index, needed)
        await self._write_checkpoints(checkpoints.before_raise(index, irreplaceable, stored))
        if (lacking := checkpoints.lacking(index, irreplaceable, stored)) and await raise_checkpoint(stored + 1):
            await self._write_checkpoints(dict.fromkeys(lacking, stored + 1))

    async def _write_checkpoints(self, values: Mapping[str, int]) -> None:
        async with self._index.changing:
            index = self._index.catalogue.index
            if (changed := checkpoints.with_checkpoints(index, values)) != index:
                await self._index.change(changed)

    async def _forgotten(self) -> set[str]:
        """The images that the managers may have needed before they were restored."""
        index = self._index.catalogue.index
        if self.raise_checkpoint is None or not checkpoints.forgotten(index, 0):
            return set()
        stored = await self.raise_checkpoint(0) or 0
        # During the call, `record_needs` may have raised the counter, and images may have arrived that services need.
        current = self._index.catalogue.index
        return checkpoints.forgotten(current, stored) | (current.images.keys() - index.images.keys())

    async def prune_steps(self) -> int:
        """Remove all cached build steps, and return the bytes freed. Raises OSError."""
        async with self._index.changing:
            index, before = self._index.catalogue.index, self._index.file_size()
            if not index.steps:
                return 0
            gone = await self._delete((), list(index.steps))
            sizes = (index.layers[chain_id].size for chain_id in gone if chain_id in index.layers)
            return sum(sizes) + max(0, before - self._index.file_size())

    async def free_up_space(self, rules: Rules, *, for_build: bool = False) -> None:
        """Collect now if disk usage is above the high threshold, and wait until the space is free.

        With `for_build`, also collect if a step as large as earlier ones would not fit.
        """
        index = self._index.catalogue.index
        if for_build:
            sizes = (index.layers[step.layer].size for step in index.steps.values())
            self._largest_step = max(self._largest_step, max(sizes, default=0))
        expected = _space_for(self._largest_step) if for_build else 0
        if (await asyncio.to_thread(self._disk, expected)).surplus(rules):
            await self.collect(rules, expected=expected)
            await self._layers.until_deleted()

    async def is_short_of_space(self, rules: Rules) -> bool:
        """Whether disk usage is above the high threshold, or a build like the earlier ones would not fit."""
        expected = _space_for(gc_policy.largest_built_step(self._index.catalogue.index))
        return bool((await asyncio.to_thread(self._disk, expected)).surplus(rules))

    async def collect(self, rules: Rules, *, urgent: bool = False, expected: int = 0) -> list[str]:
        """Remove what the policy selects under `rules`, and return the image IDs, step keys and mount names.

        `urgent` means that a task cannot otherwise get its image: images that services need are then removed too, if a
        registry has them. `expected` is a number of bytes that must be free regardless of the thresholds.
        """
        # Layers that are being deleted must not count as used space.
        await self._layers.until_deleted()
        disk = await asyncio.to_thread(self._disk, expected)
        if await self._partial_blobs.collect(0 if disk.surplus(rules) else KEPT):
            disk = await asyncio.to_thread(self._disk, expected)
        mounts = await self._unused_mounts(with_sizes=bool(disk.surplus(rules)))
        now = wall_time()
        # Query the managers only if an image would be removed.
        at_stake = gc_policy.garbage(self._index.newest(), self._held(), mounts, rules, disk, now).images
        needed = await self._needed() if at_stake else None
        forgotten = await self._forgotten() if needed is not None else set()
        async with self._index.changing:
            index = self._index.newest()
            kept = gc_policy.irreplaceable(index, needed) if needed is None or urgent else set(needed.images)
            gone = gc_policy.garbage(index, self._held() | kept | forgotten, mounts, rules, disk, now)
            if gone.images or gone.steps:
                size = gc_policy.freed(index, gone.images, gone.steps)
                _log.info("removing unused images", images=gone.images, build_steps=len(gone.steps), bytes=size)
                COLLECTED.inc(len(gone.images))
                with as_api_errors():
                    await self._delete(gone.images, gone.steps)
            else:
                await self._index.write_uses()
        if gone.mounts and self.cache_mounts is not None:
            await self.cache_mounts.remove(gone.mounts)
        return [*gone.images, *gone.steps, *gone.mounts]

    async def remove_oldest(self, rules: Rules, at_least: int) -> bool:
        """Remove built images that only old revisions need, the oldest first, and return whether there were any.

        Beyond `at_least` images, it goes on until the disk is below the low threshold.
        """
        if (revisions := self.revisions) is None or (needed := await self._needed()) is None:
            return False
        forgotten = await self._forgotten()
        if (recent := await self._needed(partial(revisions.needed_images, recent_only=True))) is None:
            return False
        disk = await asyncio.to_thread(self._disk, 0)
        async with self._index.changing:
            index = self._index.newest()
            old = gc_policy.irreplaceable(index, needed) - {*recent.images, *self._held(), *forgotten}
            gone = gc_policy.oldest(index, old, at_least, disk.used - disk.total * rules.low // 100, wall_time())
            references = [name for image_id in gone.images for name in _references(image_id, index.images[image_id])]
            if not references or not await revisions.record_removed_images(references):
                return False
            # A task may have taken an image during the call.
            images = [image_id for image_id in gone.images if image_id not in self._held()]
            _log.warning("the disk is full: removing the images of old revisions", images=images)
            COLLECTED.inc(len(images))
            with as_api_errors():
                await self._delete(images, gone.steps)
        return bool(images)

    async def _unused_mounts(self, *, with_sizes: bool) -> dict[str, CacheMount]:
        if (cache_mounts := self.cache_mounts) is None:
            return {}
        uses = (await asyncio.to_thread(cache_mounts.last_uses)).items()
        return {name: CacheMount(used, await cache_mounts.size(name) if with_sizes else 0) for name, used in uses}

    async def _needed(self, needs: Needs | None = None) -> Needed | None:
        """The images that services use or can be rolled back to; None if that is not known."""
        stored = self._index.catalogue.index.images
        known = {image_id: _references(image_id, record) for image_id, record in stored.items()}
        answer = await (needs or self.needs)([name for names in known.values() for name in names])
        if answer is None:
            return None
        needed = set(answer)
        # Images that arrived during the query were not part of it, so they count as needed.
        images = self._index.catalogue.index.images
        return Needed({one for one in images if one not in known or known[one] & needed}, needed.intersection(images))

    def _disk(self, expected: int) -> Disk:
        file_system = os.statvfs(self._directory)
        return Disk(
            (file_system.f_blocks - file_system.f_bavail) * file_system.f_frsize,
            file_system.f_blocks * file_system.f_frsize,
            expected,
        )


def _space_for(step: int) -> int:
    """Return the bytes that a build step of this size needs, with 10 % for other writes in the meantime."""
    return step * _COPIES * 11 // 10


def _references(image_id: str, record: ImageRecord) -> set[str]:
    """The id, full names and digests by which a spec can refer to an image."""
    return {image_id, *record.tags, *(name.rpartition("@")[2] for name in record.digests)}


@dataclass(frozen=True)
class _Removal:
    """`record` is the image's new record, or None to delete the image. `untagged` are the names that it loses."""

    record: ImageRecord | None
    untagged: tuple[str, ...]


def decide_removal(
    asked: str, name: ImageReference | None, record: ImageRecord, users: Collection[str], *, force: bool
) -> _Removal:
    """Decide the effect of removing an image or one of its names. `name` is None for a removal by ID.

    An image is deleted with its last name. An image that a task uses can be removed only with force, and stays until
    the task is gone. Removal by ID also needs force if the image has names in several repositories. Raises ImageInUse.
    """
    names = record.tags | record.digests
    going = _going(name, record)
    repositories = sorted({ImageReference.parse(one).familiar_name for one in names})
    if name is None and len(repositories) > 1 and not force:
        raise ImageInUse(f"image {asked} is called {' and '.join(repositories)}: remove these names, or use --force")
    untagged = tuple(ImageReference.parse(one).familiar for one in sorted(going))
    if names - going:
        return _Removal(replace(record, tags=record.tags - going, digests=record.digests - going), untagged)
    if not users:
        return _Removal(None, untagged)
    if not force:
        raise ImageInUse(
            f"image {asked} is used by task {', '.join(sorted(users))}: remove its service first, or use --force, "
            "which removes the image when the task is gone"
        )
    return _Removal(replace(record, tags=frozenset(), digests=frozenset(), removed=True), untagged)


def _going(name: ImageReference | None, record: ImageRecord) -> frozenset[str]:
    """The names to remove: the digests of a repository are removed with its last tag."""
    if name is None:
        return record.tags | record.digests
    # An image found by digest may be stored under another name.
    same = {one for one in record.tags | record.digests if ImageReference.parse(one).name == name.name}
    if name.digest:
        return frozenset(one for one in record.digests if one.endswith(f"@{name.digest}")) & (same or record.digests)
    if record.tags & same == {str(name)}:
        return frozenset(same)
    return frozenset({str(name)})
