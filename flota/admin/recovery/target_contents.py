"""Reads the contents of a backup target without a daemon. It writes nothing and takes no lock."""

import asyncio
import copy
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from flota.admin.recovery.catalog import Catalog
from flota.integrations.restic.access import ResticError, parse_url
from flota.integrations.restic.listing import volume_names
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.snapshots import unreadable_text
from flota.specs.images.image_references import ImageReference
from flota.terminal.output.sizes import listed_size
from flota.v1.backups_pb2 import BackupRepository, BackupSnapshot, UnreadableBackup

_MAX_CONCURRENT = 4


@dataclass
class Contents:
    """The snapshots at a target, oldest first."""

    swarm: list[BackupSnapshot]
    volumes: dict[str, list[BackupSnapshot]] = field(default_factory=dict)
    # Repository read errors by volume name. `volumes` has the snapshots that could be read nonetheless.
    errors: dict[str, str] = field(default_factory=dict)
    # Why nothing can be read from the target.
    failure: str = ""
    # Why the bucket cannot be listed. `volumes` then has only the repositories that `read_volumes` was asked for.
    unlisted: str = ""
    # The snapshots that `swarm` lacks.
    unreadable: Sequence[UnreadableBackup] = ()

    def snapshots(self) -> Iterator[BackupSnapshot]:
        """Yield all swarm and volume snapshots."""
        yield from self.swarm
        for snapshots in self.volumes.values():
            yield from snapshots

    def rows(self) -> Iterator[dict[str, str]]:
        """Yield a row for each swarm, and for each of its volumes and images."""
        groups = defaultdict(list)
        for snapshot in self.swarm:
            groups["swarm", "", snapshot.cluster_id].append(snapshot)
        for name, snapshots in sorted(self.volumes.items()):
            for snapshot in snapshots:
                groups["volume", name, snapshot.cluster_id].append(snapshot)
        for snapshot in self.swarm:
            for name in image_names(snapshot):
                groups["image", name, snapshot.cluster_id].append(snapshot)
        for (kind, name, swarm), snapshots in groups.items():
            yield {
                "Kind": kind,
                "Name": name,
                "Backups": str(len(snapshots)),
                "Newest": f"{snapshots[-1].time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
                "Size": listed_size(snapshots[-1].size_bytes) if kind != "image" else "",
                "Swarm": swarm,
            }


def image_names(backup: BackupSnapshot) -> list[str]:
    """The tags of a backup's images, and the short ids of those without a tag."""
    tagged = {one.snapshot_id for one in backup.images if not one.reference.startswith("sha256:")}
    tags = {one.reference for one in backup.images if not one.reference.startswith("sha256:")}
    ids = {one.reference[:19] for one in backup.images if one.snapshot_id not in tagged}
    return sorted(ImageReference.parse(tag).familiar for tag in tags) + sorted(ids)


def repository(access: BackupRepository, volume: str = "", images: bool = False) -> Repository:
    """Return the target's repository for a volume, for images, or by default for the swarm."""
    other = copy.deepcopy(access)
    other.volume, other.images = volume, images
    return Repository(other)


async def read_contents(access: BackupRepository, expected: Collection[str] = ()) -> Contents:
    """List the target's snapshots. Raises ResticError if the target or its swarm repository cannot be read.

    If only restic reaches a bucket, the `expected` volumes are read instead of all.
    """
    found = Contents([])
    try:
        expected = await volume_names(access)
    except ResticError as error:
        if parse_url(access.url).kind != "s3":
            raise
        found.unlisted = str(error)
    try:
        listing = await repository(access).listing()
    except ResticError as error:
        raise ResticError(f"{found.unlisted}; restic: {error}") if found.unlisted else error from None
    found.swarm, found.unreadable = list(listing.snapshots), listing.unreadable
    await read_volumes(access, found, expected)
    return found


async def read_volumes(access: BackupRepository, found: Contents, names: Collection[str]) -> None:
    """Add the snapshots of these volumes to `found`."""
    slots = asyncio.Semaphore(_MAX_CONCURRENT)

    async def read(name: str) -> None:
        async with slots:
            try:
                listing = await repository(access, name).listing()
                found.volumes[name] = list(listing.snapshots)
                if listing.unreadable:
                    found.errors[name] = unreadable_text(listing.unreadable)
            except ResticError as error:
                found.errors[name] = str(error)

    await asyncio.gather(*map(read, names))


async def read_targets(
    targets: Mapping[str, BackupRepository], known: Mapping[str, Contents], expected: Collection[str]
) -> dict[str, Contents]:
    """Return the contents of the targets by name, without reading those in `known` again."""

    async def read(access: BackupRepository) -> Contents:
        try:
            found = await read_contents(access, expected)
        except ResticError as error:
            return Contents([], failure=str(error))
        # An empty target counts as unreadable, because an unmounted share looks like an empty directory.
        if any(found.snapshots()) or found.unreadable:
            return found
        return Contents([], failure=min(found.errors.values(), default="it is empty"))

    names = sorted(targets.keys() - known.keys())
    return {**dict(zip(names, await asyncio.gather(*(read(targets[name]) for name in names)), strict=True)), **known}


def catalog_of(targets: Mapping[str, Contents], cluster_id: str) -> Catalog:
    """Collect one swarm's volume backups from the contents of its targets."""
    catalog = Catalog(lost_targets={name: one.failure for name, one in targets.items() if one.failure})
    for target, contents in targets.items():
        catalog.errors |= {name: f"target {target}: {why}" for name, why in contents.errors.items()}
        for name, snapshots in contents.volumes.items():
            catalog.add(target, name, snapshots, cluster_id)
    return catalog


async def is_in_use(access: BackupRepository, volumes: Iterable[str]) -> bool:
    """Whether a process holds a lock in the repository of the swarm, or of one of the volumes."""
    slots = asyncio.Semaphore(_MAX_CONCURRENT)

    async def is_locked(name: str) -> bool:
        async with slots:
            # A repository that cannot be read is reported by the plan.
            with suppress(ResticError):
                return await repository(access, name).is_in_use()
            return False

    return any(await asyncio.gather(*map(is_locked, ["", *volumes])))
