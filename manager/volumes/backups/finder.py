"""Finds backups at a backup target by asking a node, and builds the requests that restore them."""

import copy
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress

from flota.integrations.restic.access import ResticError
from flota.integrations.restic.outcome import Outcome
from flota.integrations.restic.snapshots import choose, unreadable_text
from flota.manager.homes.placement import homes
from flota.manager.homes.placement.users import services_naming
from flota.manager.homes.states import lineages
from flota.manager.operations.swarm.backup_targets import repository_of
from flota.manager.store import ReadTables, StoreError, Transaction
from flota.manager.volumes.backups.jobs import NODE_SERVICE, BackupJobs
from flota.manager.volumes.backups.statuses import MAX_UNREADABLE
from flota.rpc.errors import FailedPrecondition, FlotaError, NotFound
from flota.specs.volumes.backup_states import is_of_former, rival
from flota.specs.volumes.claims import Kind, claims_of, volume_kind
from flota.specs.volumes.lineage import created_at_of
from flota.specs.volumes.restore_results import state_of
from flota.v1.backups_pb2 import (
    BackupSnapshot,
    BackupTarget,
    ListBackupsResponse,
    RestoreSnapshotRequest,
    UnreadableBackup,
)
from flota.v1.objects_pb2 import Node, Service
from flota.v1.recovery_pb2 import Recovery


class Finder:
    """Finds backups through a node. Methods raise NotFound, and the node's errors."""

    def __init__(self, jobs: BackupJobs) -> None:
        self._jobs = jobs

    async def list(self, node: Node, target: BackupTarget, volume: str) -> ListBackupsResponse:
        """Return the volume's backups with the results of their restore tests. Unreadable ones become a problem."""
        repository = repository_of(self._jobs.store, target, volume)
        answer = await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}ListSnapshots", repository, ListBackupsResponse)
        results = [
            one for status in self._jobs.store.backup_statuses if status.volume == volume for one in status.test_results
        ]
        for snapshot in answer.snapshots:
            snapshot.test_state = state_of(snapshot.id, results)
        if answer.unreadable:
            with suppress(StoreError, FlotaError):
                await self.note_unreadable(node, target, volume, added=answer.unreadable)
        return answer

    async def note_unreadable(
        self,
        node: Node,
        target: BackupTarget,
        volume: str,
        added: Sequence[UnreadableBackup] = (),
        removed: Collection[str] = (),
    ) -> None:
        """Update the statuses of the repository that the node has opened."""

        def write(tx: Transaction) -> None:
            for status in [one for one in tx.backup_statuses if (one.target, one.volume) == (target.name, volume)]:
                # Each node may have its own directory.
                is_of_other = status.node_id != node.id and tx.nodes.get(status.node_id) is not None
                if added and is_of_other and target.url.startswith("/"):
                    continue
                known = {one.id: one for one in (*status.unreadable, *added) if one.id not in removed}
                changed = copy.deepcopy(status)
                changed.ClearField("unreadable")
                changed.unreadable.extend([*known.values()][:MAX_UNREADABLE])
                if changed != status:
                    tx.update(changed)

        await self._jobs.store.update(write)

    @asynccontextmanager
    async def holding(
        self, node: Node, target: BackupTarget, volume: str, id: str, whole_set: bool, origin: str = ""
    ) -> AsyncIterator[dict[str, BackupSnapshot]]:
        """Yield a map from volume name to backup. For `volume`, choose the backup `id`, or else the newest of `origin`.

        `whole_set` adds the backups of other volumes that were taken together with it. The repositories stay locked
        during the block, so that retention cannot remove the backups.
        """
        locked = {volume}
        while True:
            async with self._jobs.turns(target.name, locked):
                listing = await self.list(node, target, volume)
                listed: Sequence[BackupSnapshot] = listing.snapshots
                if not (id or origin):
                    listed = _without_former(volume, listed, self._jobs.store)
                    listed = _of_lost_volume(volume, listed, self._jobs.store) or listed
                with not_found(volume, target):
                    first = choose([one for one in listed if origin in ("", one.origin)], id, listing.unreadable)
                if not (id or origin):
                    _check_is_latest(volume, first, listed, self._jobs.store)
                others = first.other_volumes if whole_set else ()
                if locked.issuperset(others):
                    yield {volume: first} | {name: await self._member(node, target, name, first) for name in others}
                    return
            # Locks must be taken in name order, so release them and retry with the full set.
            locked.update(others)

    async def _member(self, node: Node, target: BackupTarget, volume: str, first: BackupSnapshot) -> BackupSnapshot:
        listing = await self.list(node, target, volume)
        for snapshot in listing.snapshots:
            if snapshot.set_id == first.set_id:
                return snapshot
        if listing.unreadable:
            raise FailedPrecondition(f"{volume} at {target.name}: {unreadable_text(listing.unreadable)}")
        raise NotFound(f"{volume} at {target.name}: no backup was taken together with {first.id[:8]}")


def _check_is_latest(volume: str, chosen: BackupSnapshot, listed: Sequence[BackupSnapshot], tables: ReadTables) -> None:
    """Raise FailedPrecondition if another backup has writes that `chosen` lacks."""
    chosen_epoch = max(map(lineages.chosen_epoch, tables.volume_homes.by("name", volume)), default=chosen.epoch)
    if (other := rival(chosen, listed, chosen_epoch)) is not None:
        earlier, later = (
            f"--backup {backup.id[:8]} ({backup.time.ToDatetime():%Y-%m-%d %H:%M} UTC)"
            for backup in sorted((chosen, other), key=lambda backup: backup.time.ToNanoseconds())
        )
        raise FailedPrecondition(
            f"volume {volume} went back in time between two backups, and each may have writes that the other lacks: "
            f"choose {earlier} from before, or {later} from after"
        )


def _without_former(volume: str, listed: Sequence[BackupSnapshot], tables: ReadTables) -> list[BackupSnapshot]:
    """Leave out the backups that were made of a volume after this swarm had replaced it."""
    own = [status.last for status in tables.backup_statuses if status.volume == volume]
    # A recovered volume may have no backup of its own yet.
    recovery = next((cluster.recovery for cluster in tables.clusters), Recovery())
    restored = {one.snapshot_id for one in recovery.volumes if one.done and one.snapshot_id}
    # A share keeps its origin, which is no time.
    former = [one.origin for one in listed if one.id in restored and created_at_of(one.origin).seconds]
    if recovery.HasField("began_at"):
        own.append(BackupSnapshot(origin=recovery.began_at.ToJsonString(), former_origins=former))
    return [one for one in listed if one.id in restored or not any(is_of_former(one, last) for last in own)]


def _of_lost_volume(volume: str, listed: Sequence[BackupSnapshot], tables: ReadTables) -> list[BackupSnapshot]:
    """Return the backups in `listed` that were made of the lost volume, identified by its stored creation time."""
    lost = [
        home.lineage.created_at
        for home in tables.volume_homes.by("name", volume)
        if home.HasField("lineage") and (tables.nodes.get(home.node_id) is None or homes.is_missing(home, tables))
    ]
    return [one for one in listed if created_at_of(one.origin) in lost]


@contextmanager
def not_found(volume: str, target: BackupTarget) -> Iterator[None]:
    """Turn the error of `choose` into NotFound, or into FailedPrecondition if a backup is unreadable."""
    try:
        yield
    except ResticError as error:
        kind = FailedPrecondition if error.outcome is Outcome.INCOMPLETE else NotFound
        raise kind(f"{volume or 'the swarm'} at {target.name}: {error}") from None


def services_of(volume: str, tables: ReadTables) -> list[Service]:
    """Return the services that mount the volume, sorted by name."""
    names = services_naming({volume}, tables.services, None).get(volume, ())
    return list(filter(None, map(tables.services.by_name, sorted(names))))


def restore_request(
    tables: ReadTables, target: BackupTarget, volume: str, snapshot: BackupSnapshot, name: str
) -> RestoreSnapshotRequest:
    """Build the request that restores a backup of `volume` as `name`, with the right labels and driver options."""
    request = RestoreSnapshotRequest(repository=repository_of(tables, target, volume), snapshot=snapshot, name=name)
    wanted = request.snapshot
    if name != volume:
        # The options name the storage of the original volume.
        wanted.ClearField("options")
    services = tables.services.by("volume", name)
    for mount in (one for service in services for one in claims_of(service).volumes.mounts):
        if mount.source != name:
            continue
        # Add the mount's labels, because backups of 0.2.0 have none. Prefer the mount's driver options, because they
        # include the credentials and may point to new storage.
        for key, value in mount.volume_labels.items():
            if "{{" not in value:
                wanted.labels.setdefault(key, value)
        options = mount.volume_driver.options
        if options and not any("{{" in value for value in options.values()):
            wanted.ClearField("options")
            wanted.options.update(options)
    if request.repository.read_only and volume_kind(wanted.options) is Kind.SHARE:
        raise FailedPrecondition(f"volume {name} is on a network share, to which a recovery drill does not write")
    return request
