"""Runs one backup and stores its outcome. A volume's node does the work, and this manager saves the swarm's state.

Jobs run only on the leader, one at a time per repository, and are cancelled when it loses leadership.
"""

import asyncio
import copy
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from weakref import WeakValueDictionary

import structlog

from flota.base import linux_calls
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.snapshots import unreadable_text
from flota.integrations.restic.upkeep import Spared, tend
from flota.manager.clocks.clock import Clock, timestamp
from flota.manager.homes.placement.users import services_naming
from flota.manager.homes.states import lineages
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.operations.swarm.backup_targets import find_target, repository_of
from flota.manager.store import Store, StoreError, Transaction, WatchClosed
from flota.manager.volumes.backups import statuses, swarm_history, verification
from flota.manager.volumes.backups.images import ImageBackups
from flota.manager.volumes.backups.series import Series, planned, running_task, same_set
from flota.manager.volumes.backups.state_digest import StateDigest
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.volumes.backup_states import is_of_former, precedes_loss
from flota.specs.volumes.history import head
from flota.v1.backups_pb2 import BackUpResponse, BackupStatus, BackupUsers, SaveVolumeRequest
from flota.v1.control_pb2 import CreateBackupMessage
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.types_pb2 import NodeState, VolumeHistory

NODE_SERVICE = "/flota.v1.NodeBackups/"
_HANDOVER = (VolumeMove.PHASE_STOPPING, VolumeMove.PHASE_ARRIVED)
_log = structlog.get_logger("backups")
# Swarm backups that a state change triggers have their own plan name and retention count, so that they never displace
# scheduled backups.
_CHANGES_PLAN, _KEPT_CHANGES = "changes", 5
# Seconds for which the backup after a restore waits for a task that can run the plan's commands.
_TASK_TIMEOUT = 30.0


class Cause(Enum):
    """Why a backup is made."""

    REQUEST = auto()
    SCHEDULE = auto()
    # The swarm's state has changed, or the volume was restored in place.
    CHANGE = auto()


class BackupJobs:
    """Runs backup jobs. `swarm_file` streams the file that `flota backup create` writes."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        nodes: NodeCalls,
        own_node_id: str,
        swarm_file: Callable[[], AsyncIterator[CreateBackupMessage]],
        images: ImageBackups | None = None,
    ) -> None:
        self.store, self.clock, self.nodes, self.own_node_id = store, clock, nodes, own_node_id
        self._swarm_file, self._images = swarm_file, images
        self._turns: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()
        self._running: Counter[str] = Counter()
        self._running_by_service: Counter[str] = Counter()
        self._digest = StateDigest(store)
        self._branches = swarm_history.SwarmBranches()
        # The ids of the backups whose restore tests are running. Retention keeps them, since they may pass.
        self.under_test: list[str] = []

    async def state_digest(self) -> str:
        """The digest of the swarm's state; empty if its changes are not backed up."""
        is_planned = any(target.swarm.schedule for target in self.store.backup_targets)
        return await self._digest.current() if is_planned else ""

    def is_running(self, id: str) -> bool:
        """Whether a job of this series runs, or waits for its repository."""
        return self._running[id] > 0

    def is_backing_up(self, service_id: str) -> bool:
        """Whether a backup of one of the service's volumes runs, or waits for its repository."""
        return self._running_by_service[service_id] > 0

    def turn(self, target: str, volume: str) -> asyncio.Lock:
        """The lock of a repository."""
        return self._turns.setdefault((target, volume), asyncio.Lock())

    @asynccontextmanager
    async def turns(self, target: str, volumes: Iterable[str]) -> AsyncIterator[None]:
        """Hold the locks of several repositories. They are taken in the order of their names, to avoid deadlocks."""
        async with AsyncExitStack() as stack:
            for volume in sorted(set(volumes)):
                await stack.enter_async_context(self.turn(target, volume))
            yield

    async def back_up(self, series: Series, cause: Cause, new_repository: bool = False) -> BackUpResponse:
        """Back up the series' volume, and the other volumes that must be captured at the same point in time.

        A FlotaError is recorded in the status and then raised.
        """
        members = [series, *same_set(series, self.store)]
        homes = () if series.per_node else self.store.volume_homes.by("name", series.volume)
        home_id = next((home.id for home in homes if home.node_id == series.node_id), "")
        running = Counter(one.id for one in members)
        services = Counter([series.service.id] if series.service is not None else [])
        self._running += running
        self._running_by_service += services
        try:
            if cause is not Cause.REQUEST and await self._yields_target(series):
                return BackUpResponse()
            if cause is Cause.CHANGE and any(one.plan.before or one.plan.after for one in members):
                await self._wait_for_task(series)
            async with self.turns(series.plan.to, (one.volume for one in members)):
                node_id = (await self._after_handover(series, home_id)).node_id
                members = [replace(one, node_id=node_id) for one in members]
                requests = [self._request(one, cause, new_repository) for one in members]
                # Read these first: the backup may lack a change that is made while it runs.
                changes = [await self._latest_change(one) for one in members]
                if not series.volume:
                    await self.note(series, partial(self._branches.advance, self.store))
                made = await self._save(node_id, requests, swarm_history.history_of(self._status(series), self.store))
                for one, request, change in zip(members, requests, changes, strict=True):
                    own = made if one is members[0] else made.others[one.volume]
                    await self._note_backup(one, request, own, cause, change)
                return made
        except FlotaError as error:
            why = str(error)
            _log.warning("a backup failed", volume=series.volume, target=series.plan.to, reason=why)
            with suppress(StoreError, FlotaError):
                for one in members:
                    await self.note(one, partial(_note_failure, why, cause))
            raise
        finally:
            self._running -= running
            self._running_by_service -= services

    async def _yields_target(self, series: Series) -> bool:
        """If the target has backups only of other swarms, remove its default swarm backup plan and return True.

        Such a target was added as a restore source. Adding this swarm's backups would make it unclear which backup a
        recovery should use.
        """
        if not series.by_default or self._status(series).HasField("last") or (cluster := self.store.cluster) is None:
            return False
        target = find_target(self.store, series.plan.to)
        try:
            listing = await Repository(repository_of(self.store, target, "")).listing()
        except (ResticError, OSError) as error:
            raise FailedPrecondition(str(error)) from None
        swarms = {one.cluster_id for one in listing.snapshots}
        if not swarms or cluster.id in swarms:
            return False
        if listing.unreadable:
            raise FailedPrecondition(f"{unreadable_text(listing.unreadable)}, and all others are of other swarms")
        changed = copy.deepcopy(target)
        changed.ClearField("swarm")
        changed.swarm_by_default = False
        await self.store.update(lambda tx: tx.update(changed) if tx.backup_targets.get(target.id) == target else None)
        _log.warning("the swarm is not backed up to a target of another swarm", target=target.name)
        return True

    async def _wait_for_task(self, series: Series) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_TASK_TIMEOUT):
                while running_task(series, self.store) is None:
                    with suppress(WatchClosed), self.store.watch("task") as changes:
                        await changes.next()

    def _status(self, series: Series) -> BackupStatus:
        return self.store.backup_statuses.get(series.id) or BackupStatus()

    async def _latest_change(self, series: Series) -> str:
        return self._status(series).unsaved_restore if series.volume else await self.state_digest()

    async def _after_handover(self, series: Series, home_id: str) -> Series:
        """Wait for a move or restore that has stopped the tasks, and return the series on its volume's current home.

        A backup would delay that move while the tasks are down, and could not run the plan's commands.
        """
        while (home := self.store.volume_homes.get(home_id)) and (home.move.phase in _HANDOVER or home.restore.active):
            with suppress(WatchClosed), self.store.watch("volume_home") as changes:
                await changes.next()
        return series if home is None else replace(series, node_id=home.node_id)

    async def note(self, series: Series, change: Callable[[BackupStatus, float], None]) -> None:
        """Apply `change`, which also gets the time, to the series' status."""

        def write(tx: Transaction) -> None:
            stored, now = tx.backup_statuses.get(series.id), self.clock.now()
            # The plan may have changed during the job.
            status = statuses.current(stored, planned(tx).get(series.id, series), now)
            change(status, now)
            (tx.create if stored is None else tx.update)(status)

        await self.store.update(write)

    async def _note_backup(
        self, series: Series, request: SaveVolumeRequest, made: BackUpResponse, cause: Cause, saved_change: str
    ) -> None:
        node_id, reported = series.node_id or self.own_node_id, copy.deepcopy(made)

        def change(status: BackupStatus, now: float) -> None:
            # A transaction may run more than once.
            made.CopyFrom(reported)
            statuses.note_backup(
                status, made, node_id, request.repository.url, request.check, now, cause is Cause.CHANGE
            )
            status.by_default &= cause is not Cause.REQUEST
            if not series.volume:
                # After an error, such as a missing image, the backup is repeated.
                status.state_digest = "" if reported.error else saved_change
            elif status.unsaved_restore == saved_change:
                status.unsaved_restore = ""

        await self.note(series, change)

    def _request(self, series: Series, cause: Cause, new_repository: bool) -> SaveVolumeRequest:
        assert self.store.cluster is not None
        lineages.check_storage(series.volume, series.node_id, self.store)
        target, now = find_target(self.store, series.plan.to), self.clock.now()
        status = statuses.current(self.store.backup_statuses.get(series.id), series, now)
        task, scheduled = running_task(series, self.store), cause is Cause.SCHEDULE
        full_check = cause is not Cause.CHANGE and statuses.needs_full_check(status, scheduled, now)
        owner = series.service.spec.annotations.name if series.service is not None else "" if series.volume else "swarm"
        request = SaveVolumeRequest(
            repository=repository_of(self.store, target, series.volume),
            plan=series.plan,
            cluster_id=self.store.cluster.id,
            scheduled_by=owner if scheduled else "",
            task_id=task.id if task is not None else "",
            check=full_check or (scheduled and statuses.needs_check(status, now)),
            full_check=full_check,
            lost_hosts=self._lost_hosts(status),
            protected_ids=sorted({*verification.protected(status), *self.under_test}),
            size_baseline=statuses.size_baseline(status),
            users=BackupUsers(services=services_naming({series.volume}, self.store.services, None).get(series.volume)),
        )
        if cause is Cause.CHANGE and not series.volume:
            request.scheduled_by = _CHANGES_PLAN
            request.plan.CopyFrom(BackupPlan(keep_last=min(series.plan.keep_last or _KEPT_CHANGES, _KEPT_CHANGES)))
        if status.damage or self._cannot_protect(status, series.node_id):
            # Disable retention, because the older backups may be the only ones that can still be restored.
            for field, _ in request.plan.ListFields():
                if field.name.startswith("keep_"):
                    request.plan.ClearField(field.name)  # type: ignore[arg-type]
        if not new_repository:
            node_id, known = series.node_id or self.own_node_id, self.store.backup_statuses
            request.expected.ids.update(statuses.expected_repositories(series, target, node_id, known))
        return request

    def _cannot_protect(self, status: BackupStatus, node_id: str) -> bool:
        """Whether restore tests are failing, and retention cannot protect the last backup that passed.

        An earlier release may not have recorded which backup passed. Nothing is deleted for an unknown node either.
        """
        if not (status.restore_test.error and status.restore_test.HasField("passed_at")):
            return False
        return not verification.protected(status) or self.store.nodes.get(node_id) is None

    def _lost_hosts(self, status: BackupStatus) -> list[str]:
        """Return the hostnames of the nodes that are down, and of the last backup's node if it was removed."""
        nodes = self.store.nodes
        known = {status.last.node, *(node.description.hostname for node in nodes)}
        alive = {node.description.hostname for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN}
        return sorted(known - alive - {""})

    async def _save(self, node_id: str, requests: list[SaveVolumeRequest], history: VolumeHistory) -> BackUpResponse:
        request, *others = requests
        if request.repository.volume:
            request.others.extend(others)
            return await self.nodes.ask(node_id, f"{NODE_SERVICE}SaveVolume", request, BackUpResponse)
        try:
            return await self._save_swarm(request, history)
        except (ResticError, OSError) as error:
            raise FailedPrecondition(str(error)) from None

    async def _save_swarm(self, request: SaveVolumeRequest, history: VolumeHistory) -> BackUpResponse:
        repository, own = Repository(request.repository), self.store.nodes.get(self.own_node_id)
        made = BackUpResponse(repository_id=await prepare(repository, request.expected.ids, request.lost_hosts))
        snapshot = made.snapshot
        snapshot.time.CopyFrom(timestamp(self.clock.now()))
        # A counter orders the backups if the clock is set back. It starts from the time, because a swarm that was
        # restored from an older backup does not know the later ones.
        earlier = (one.last.generation + 1 for one in self.store.backup_statuses if not one.volume)
        snapshot.generation = max([snapshot.time.seconds, *earlier])
        if head(history).id:
            snapshot.branch_id, snapshot.branch_count = head(history).id, head(history).count
        snapshot.cluster_id = snapshot.origin = request.cluster_id
        if (cluster := self.store.cluster) is not None and cluster.recovery.former_origins:
            # The lost swarm has the same id, and may make backups again.
            snapshot.origin = cluster.recovery.began_at.ToJsonString()
            snapshot.former_origins.extend(cluster.recovery.former_origins)
        snapshot.node = own.description.hostname if own is not None else ""
        # Buffer the whole file first, because restic would store a broken pipe's data as a complete file.
        with os.fdopen(linux_calls.memfd_create("swarm"), "wb") as file:
            async for message in self._swarm_file():
                snapshot.size_bytes += file.write(message.data)
            file.seek(0)
            if self._images is not None:
                await self._images.save(request, made)
            await repository.save(file.fileno(), snapshot, request.scheduled_by)
        spared = Spared(
            precedes_loss=partial(precedes_loss, new=snapshot, size_baseline=request.size_baseline),
            has_diverged=partial(swarm_history.lacks, history),
            is_of_former=is_of_former,
        )
        await tend(repository, request, made, spared)
        if self._images is not None:
            await self._images.tend(request, made)
        return made


def _note_failure(error: str, cause: Cause, status: BackupStatus, now: float) -> None:
    statuses.note_failure(status, error, now, cause is Cause.CHANGE)
    status.by_default &= cause is not Cause.REQUEST
