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
from weakref import WeakValueDictionary

import structlog

from flota.base.restic.access import ResticError
from flota.base.restic.repository import Repository
from flota.manager.clock import Clock, timestamp
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.operations.backup_targets import find_target, repository_of
from flota.manager.store import Store, StoreError, Transaction, WatchClosed
from flota.manager.volumes import lineages
from flota.manager.volumes.backups import statuses
from flota.manager.volumes.backups.images import ImageBackups
from flota.manager.volumes.backups.series import Series, planned, running_task, same_set
from flota.manager.volumes.users import services_naming
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.v1.backups_pb2 import BackUpResponse, BackupStatus, BackupUsers, SaveVolumeRequest
from flota.v1.control_pb2 import CreateBackupMessage
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.types_pb2 import NodeState

NODE_SERVICE = "/flota.v1.NodeBackups/"
_HANDOVER = (VolumeMove.PHASE_STOPPING, VolumeMove.PHASE_ARRIVED)
_log = structlog.get_logger("backups")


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

    def is_running(self, id: str) -> bool:
        """Whether a job of this series runs, or waits for its repository."""
        return self._running[id] > 0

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

    async def back_up(self, series: Series, scheduled: bool, new_repository: bool = False) -> BackUpResponse:
        """Back up the series together with the rest of its set.

        A FlotaError is recorded in the status and then raised.
        """
        members = [series, *same_set(series, self.store)]
        homes = () if series.per_node else self.store.volume_homes.by("name", series.volume)
        home_id = next((home.id for home in homes if home.node_id == series.node_id), "")
        running = Counter(one.id for one in members)
        self._running += running
        try:
            async with self.turns(series.plan.to, (one.volume for one in members)):
                node_id = (await self._after_handover(series, home_id)).node_id
                members = [replace(one, node_id=node_id) for one in members]
                requests = [self._request(one, scheduled, new_repository) for one in members]
                made = await self._save(node_id, requests)
                if missing := [one.volume for one in members[1:] if one.volume not in made.others]:
                    raise FailedPrecondition(f"the node cannot back up {missing[0]} under the same freeze: upgrade it")
                for one, request in zip(members, requests, strict=True):
                    await self._note_backup(one, request, made if one is members[0] else made.others[one.volume])
                return made
        except FlotaError as error:
            why = str(error)
            _log.warning("a backup failed", volume=series.volume, target=series.plan.to, reason=why)
            with suppress(StoreError, FlotaError):
                for one in members:
                    await self.note(one, lambda status, now: statuses.note_failure(status, why, now))
            raise
        finally:
            self._running -= running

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

    async def _note_backup(self, series: Series, request: SaveVolumeRequest, made: BackUpResponse) -> None:
        node_id, reported = series.node_id or self.own_node_id, copy.deepcopy(made)

        def change(status: BackupStatus, now: float) -> None:
            # A transaction may run more than once.
            made.CopyFrom(reported)
            statuses.note_backup(status, made, node_id, request.repository.url, request.check, now)

        await self.note(series, change)

    def _request(self, series: Series, scheduled: bool, new_repository: bool) -> SaveVolumeRequest:
        assert self.store.cluster is not None
        lineages.check_storage(series.volume, series.node_id, self.store)
        target, now = find_target(self.store, series.plan.to), self.clock.now()
        status = statuses.current(self.store.backup_statuses.get(series.id), series, now)
        task, full_check = running_task(series, self.store), statuses.needs_full_check(status, scheduled, now)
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
            users=BackupUsers(services=services_naming({series.volume}, self.store.services, None).get(series.volume)),
        )
        if status.damage:
            # The older backups may be the only ones that can still be restored.
            for field, _ in series.plan.ListFields():
                if field.name.startswith("keep_"):
                    request.plan.ClearField(field.name)  # type: ignore[arg-type]
        if not new_repository:
            node_id, known = series.node_id or self.own_node_id, self.store.backup_statuses
            request.expected.ids.update(statuses.expected_repositories(series, target, node_id, known))
        return request

    def _lost_hosts(self, status: BackupStatus) -> list[str]:
        """Return the hostnames of the nodes that are down, and of the last backup's node if it was removed."""
        nodes = self.store.nodes
        known = {status.last.node, *(node.description.hostname for node in nodes)}
        alive = {node.description.hostname for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN}
        return sorted(known - alive - {""})

    async def _save(self, node_id: str, requests: list[SaveVolumeRequest]) -> BackUpResponse:
        request, *others = requests
        if request.repository.volume:
            request.others.extend(others)
            return await self.nodes.ask(node_id, f"{NODE_SERVICE}SaveVolume", request, BackUpResponse)
        try:
            return await self._save_swarm(request)
        except (ResticError, OSError) as error:
            raise FailedPrecondition(str(error)) from None

    async def _save_swarm(self, request: SaveVolumeRequest) -> BackUpResponse:
        repository, own = Repository(request.repository), self.store.nodes.get(self.own_node_id)
        made = BackUpResponse(repository_id=await repository.prepare(request.expected.ids, request.lost_hosts))
        snapshot = made.snapshot
        snapshot.time.CopyFrom(timestamp(self.clock.now()))
        # A counter orders the backups if the clock is set back. It starts from the time, because a swarm that was
        # restored from an older backup does not know the later ones.
        earlier = (one.last.generation + 1 for one in self.store.backup_statuses if not one.volume)
        snapshot.generation = max([snapshot.time.seconds, *earlier])
        snapshot.cluster_id = snapshot.origin = request.cluster_id
        snapshot.node = own.description.hostname if own is not None else ""
        # Buffer the whole file first, because restic would store a broken pipe's data as a complete file.
        with os.fdopen(os.memfd_create("swarm", os.MFD_CLOEXEC), "wb") as file:
            async for message in self._swarm_file():
                snapshot.size_bytes += file.write(message.data)
            file.seek(0)
            if self._images is not None:
                await self._images.save(request, made)
            await repository.save(file.fileno(), snapshot, request.scheduled_by)
        await repository.tend(request.plan, made, request.scheduled_by, request.check, request.full_check)
        if self._images is not None:
            await self._images.tend(request, made)
        return made
