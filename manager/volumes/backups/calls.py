"""The Backups service on the leader."""

import copy
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any

from google.protobuf.empty_pb2 import Empty

from flota.integrations.restic.snapshots import choose
from flota.manager.access.permissions import check_stack, is_admin, needs_role, stack_of
from flota.manager.eligibility.eligibility import next_task
from flota.manager.homes.placement import home_writes, homes
from flota.manager.homes.states import lineages
from flota.manager.homes.states.reports import wait_for_report
from flota.manager.nodecalls.calls import only
from flota.manager.operations import Operations
from flota.manager.operations.swarm.backup_targets import find_target, remove_target, repository_of
from flota.manager.store import ReadTables, Transaction
from flota.manager.volumes.backups import in_place, ownership
from flota.manager.volumes.backups.finder import Finder, not_found, restore_request, services_of
from flota.manager.volumes.backups.jobs import NODE_SERVICE, BackupJobs, Cause
from flota.manager.volumes.backups.passwords import store_target
from flota.manager.volumes.backups.restore_tests import RestoreTests, copied_group
from flota.manager.volumes.backups.series import on_request, planned, running_task
from flota.manager.volumes.copies.plan import is_ready, why_no_failover
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, FlotaError, InvalidArgument, NotFound, Unavailable
from flota.specs.errors import BadValue, SpecError
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.rules.mounts import check_mount
from flota.specs.volumes.backup_paths import normalized
from flota.specs.volumes.backup_rules import check_plan
from flota.v1 import backups_pb2_grpc
from flota.v1.backups_pb2 import (
    BackupFiles,
    BackupLocation,
    BackUpRequest,
    BackUpResponse,
    BackupSnapshot,
    BackupTarget,
    CheckBackupTargetRequest,
    CheckBackupTargetResponse,
    ForgetSnapshotsRequest,
    ListBackupFilesRequest,
    ListBackupsResponse,
    ListBackupStatusesResponse,
    ListBackupTargetsResponse,
    RemoveBackupsRequest,
    RemoveBackupTargetRequest,
    RestoreFilesRequest,
    RestoreSnapshotFilesResponse,
    RestoreVolumeRequest,
    RestoreVolumeResponse,
    SetBackupTargetRequest,
    SnapshotFilesRequest,
    UndoRestoreRequest,
    VerifyRequest,
    VerifyResponse,
)
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeState

# The timeout in seconds for a node to report a restored volume.
_REPORT_TIMEOUT = 60.0


class BackupCalls(backups_pb2_grpc.BackupsServicer):
    """The Backups servicer of a manager."""

    def __init__(self, jobs: BackupJobs, operations: Operations, tests: RestoreTests | None = None) -> None:
        self._jobs, self._store, self._operations = jobs, jobs.store, operations
        self._finder, self._tests = Finder(jobs), tests or RestoreTests(jobs)

    async def SetBackupTarget(self, request: SetBackupTargetRequest, context: Any) -> BackupTarget:
        """Raises the errors of `store_target`."""
        with self._operations.begin(current_caller()) as op:
            await store_target(self._jobs, op, request.target)
        return find_target(self._store, request.target.name)

    async def CheckBackupTarget(self, request: CheckBackupTargetRequest, context: Any) -> CheckBackupTargetResponse:
        """Raises NotFound."""
        # Its HTTP client and XML parser are rarely needed.
        from flota.integrations.restic.target_check import why_unusable

        await self._store.catch_up()
        access = repository_of(self._store, find_target(self._store, request.name), "")
        return CheckBackupTargetResponse(error=await why_unusable(access))

    async def RemoveBackupTarget(self, request: RemoveBackupTargetRequest, context: Any) -> Empty:
        """Raises NotFound, FailedPrecondition."""
        with self._operations.begin(current_caller()) as op:
            await op.commit(lambda tx: remove_target(tx, op, request.name))
        return Empty()

    async def ListBackupTargets(self, request: Empty, context: Any) -> ListBackupTargetsResponse:
        """Return the backup targets, sorted by name."""
        await self._store.catch_up()
        return ListBackupTargetsResponse(targets=sorted(self._store.backup_targets, key=lambda one: one.name))

    async def ListBackupStatuses(self, request: Empty, context: Any) -> ListBackupStatusesResponse:
        """Return the backup statuses, sorted by volume and target."""
        await self._store.catch_up()
        stored = sorted(self._store.backup_statuses, key=lambda one: (one.volume, one.target, one.only_node_id))
        answer = ListBackupStatusesResponse(statuses=stored)
        for status in answer.statuses:
            status.running = self._jobs.is_running(status.id)
        return answer

    async def BackUp(self, request: BackUpRequest, context: Any) -> BackUpResponse:
        """Raises InvalidArgument, NotFound, PermissionDenied, FailedPrecondition, Unavailable (the node)."""
        location, options = request.location, request.options
        target = await self._target(location)
        series = on_request(self._store, target.name, location.volume, location.node_id)
        if options.before or options.after:
            if not is_admin(caller := current_caller()):
                raise needs_role(caller, "a command in a task")
            if running_task(series, self._store) is None:
                raise FailedPrecondition(f"no task runs with volume {location.volume}, so no command can be run")
        series = replace(series, plan=_with_options(series.plan, options))
        made = await self._jobs.back_up(series, Cause.REQUEST, request.new_repository)
        made.target = target.name
        return made

    async def ListBackups(self, request: BackupLocation, context: Any) -> ListBackupsResponse:
        """Raises InvalidArgument, NotFound, PermissionDenied, FailedPrecondition, Unavailable (the node)."""
        target = await self._target(request)
        return await self._finder.list(self._node(request, target), target, request.volume)

    async def RemoveBackups(self, request: RemoveBackupsRequest, context: Any) -> Empty:
        """Remove the named backups, or none if an id is unknown. Raises the errors of ListBackups."""
        if not request.ids or not all(request.ids):
            raise InvalidArgument("no backup is named: give its id")
        location = request.location
        target = await self._target(location)
        node, repositories = self._node(location, target), [repository_of(self._store, target, location.volume)]
        async with self._jobs.turn(target.name, location.volume):
            listing = await self._finder.list(node, target, location.volume)
            stored = [[*listing.snapshots, *(BackupSnapshot(id=one.id) for one in listing.unreadable)]]
            if not (location.volume or all(any(one.id.startswith(id) for one in stored[0]) for id in request.ids)):
                # The problem of the swarm's backups also names the unreadable snapshots of its images.
                repositories.append(images := copy.deepcopy(repositories[0]))
                images.images = True
                listing = await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}ListSnapshots", images, type(listing))
                stored.append([BackupSnapshot(id=one.id) for one in listing.unreadable])
            with not_found(location.volume, target):
                ids = [choose([one for found in stored for one in found], id).id for id in request.ids]
            for repository, found in zip(repositories, stored, strict=True):
                if own := [one.id for one in found if one.id in ids]:
                    forget = ForgetSnapshotsRequest(repository=repository, ids=own)
                    await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}ForgetSnapshots", forget, Empty)
            await self._finder.note_unreadable(node, target, location.volume, removed=ids)
        return Empty()

    async def RestoreVolume(self, request: RestoreVolumeRequest, context: Any) -> RestoreVolumeResponse:
        """Raises AlreadyExists, and the same errors as ListBackups."""
        location, name = request.location, request.name
        _check_name(location.volume)
        _check_name(name)
        target = await self._target(location)
        if (request.whole_set or request.in_place) and name != location.volume:
            raise InvalidArgument("--set and --in-place restore volumes under their own names: leave out the new name")
        if request.in_place:
            return await in_place.restore(self._jobs, target, request)
        _check_restorable(self._store, name)
        node = await self._restore_node(location, target)
        async with self._finder.holding(node, target, location.volume, request.snapshot_id, request.whole_set) as found:
            restores = [(volume, name if volume == location.volume else volume, one) for volume, one in found.items()]
            for volume, new_name, one in restores:
                _check_name(new_name)
                _check_restorable(self._store, new_name)
                if not request.snapshot_id:
                    readers = services_of(new_name, self._store)
                    ownership.check_readers({volume: one}, readers, self._store, ownership.FOR_RESTORE)
            for volume, new_name, one in restores:
                restore = restore_request(self._store, target, volume, one, new_name)
                await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}RestoreSnapshot", restore, Empty)
        answer = RestoreVolumeResponse(
            snapshot=found.pop(location.volume), others=found, hostname=node.description.hostname
        )
        names = [new_name for _, new_name, _ in restores]
        for new_name in names:
            await self._until_reported(new_name, node)
        await self._store.update(lambda tx: _take_homes(tx, names, node))
        return answer

    async def ListBackupFiles(self, request: ListBackupFilesRequest, context: Any) -> AsyncIterator[BackupFiles]:
        """Raises the same errors as ListBackups."""
        location, paths = request.location, _paths(request.paths)
        _check_name(location.volume)
        target = await self._target(location)
        node, repository = self._node(location, target), repository_of(self._store, target, location.volume)
        # Release the repository before the listing, so that a slow reader does not hold up backups.
        async with self._finder.holding(node, target, location.volume, request.snapshot_id, whole_set=False) as found:
            asked = SnapshotFilesRequest(repository=repository, snapshot=found[location.volume], paths=paths)
        async with aclosing(self._jobs.nodes.call(node.id, f"{NODE_SERVICE}ListSnapshotFiles", only(asked))) as parts:
            async for part in parts:
                yield BackupFiles.FromString(part)

    async def RestoreFiles(self, request: RestoreFilesRequest, context: Any) -> RestoreVolumeResponse:
        """Raises the same errors as RestoreVolume."""
        location, volume, name = request.location, request.location.volume, request.name
        _check_name(volume)
        if not (paths := _paths(request.paths)):
            raise InvalidArgument("no file is named: give its path")
        if name == volume:
            raise InvalidArgument(f"some files cannot take the place of volume {volume}: choose another name")
        target = await self._target(location)
        if name:
            _check_name(name)
            _check_restorable(self._store, name)
        node = self._node(location, target) if name else in_place.node_for_files(volume, location.node_id, self._store)
        asked = SnapshotFilesRequest(repository=repository_of(self._store, target, volume), paths=paths)
        asked.name, asked.in_place = name or in_place.overwritten_name(volume, self._jobs.clock.now()), not name
        async with self._finder.holding(node, target, volume, request.snapshot_id, whole_set=False) as found:
            if not request.snapshot_id:
                readers = services_of(name or volume, self._store)
                ownership.check_readers(found, readers, self._store, ownership.FOR_RESTORE)
            asked.snapshot.CopyFrom(found[volume])
            # The options name the storage of the original volume.
            asked.snapshot.ClearField("options")
            method = f"{NODE_SERVICE}RestoreSnapshotFiles"
            done = await self._jobs.nodes.ask(node.id, method, asked, RestoreSnapshotFilesResponse)
        if done.created:
            await self.adopt(asked.name, node, with_home=bool(name))
        kept = {volume: asked.name} if done.created and not name else {}
        return RestoreVolumeResponse(snapshot=found[volume], hostname=node_name(node), kept=kept)

    async def UndoRestore(self, request: UndoRestoreRequest, context: Any) -> RestoreVolumeResponse:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        _check_name(request.name)
        await self._store.catch_up()
        return await in_place.undo(self._jobs, request.name)

    async def restore_on_node(self, location: BackupLocation, snapshot_id: str, name: str) -> BackupSnapshot:
        """Restore and return one backup, ignoring volumes on other nodes. Raises the same errors as RestoreVolume."""
        target = await self._target(location)
        node, volume = self._node(location, target), location.volume
        async with self._finder.holding(node, target, volume, snapshot_id, whole_set=False) as found:
            restore = restore_request(self._store, target, volume, found[volume], name)
            await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}RestoreSnapshot", restore, Empty)
        return found[volume]

    async def adopt(self, name: str, node: Node, with_home: bool) -> None:
        """Wait until the node has reported a new volume. Raises Unavailable, AlreadyExists.

        With `with_home`, also record the node as the volume's home.
        """
        await self._until_reported(name, node)
        if with_home:
            await self._store.update(lambda tx: _take_homes(tx, [name], node))

    async def VerifyBackup(self, request: VerifyRequest, context: Any) -> VerifyResponse:
        """Raises the same errors as ListBackups."""
        location = request.location
        _check_name(location.volume)
        target = await self._target(location)
        _check_command(request.command)
        try:
            series = on_request(self._store, target.name, location.volume, "")
        except FailedPrecondition:
            # Each node has a volume of this name, with its own backups.
            series = on_request(self._store, target.name, location.volume, location.node_id)
        return await self._tests.of_backup(series, location.node_id, request.command)

    async def VerifyCopy(self, request: VerifyRequest, context: Any) -> VerifyResponse:
        """Raises InvalidArgument, NotFound, PermissionDenied, FailedPrecondition."""
        location = request.location
        _check_name(location.volume)
        await self._store.catch_up()
        group = copied_group(location.volume, self._store)
        check_stack(current_caller(), stack_of(group.service.spec.annotations), f"the volume {location.volume}")
        _check_command(request.command)
        return await self._tests.of_copy(group, location.node_id, request.command)

    async def _restore_node(self, location: BackupLocation, target: BackupTarget) -> Node:
        """Choose the node to restore on. Prefer one that may run the volume's services and can see the backups."""
        default = self._node(location, target)
        services = services_of(location.volume, self._store)
        ready = sorted(filter(is_ready, self._store.nodes), key=lambda node: (node.id != default.id, node.id))
        tasks = list(map(next_task, services))
        able = (node for node in ready if not any(why_no_failover(task, node, self._store) for task in tasks))
        stored = (task for service in services for task in self._store.tasks.by("service", service.id))
        unplaced = (task for task in stored if not task.node_id and runs_or_will_run(task))
        waiting = homes.mounting(location.volume, unplaced)
        planned_node = homes.node_for_restore(location.volume, waiting[0], self._store) if waiting else None
        suitable = planned_node or next(able, default)
        if location.node_id or not services or suitable.id == default.id:
            return default
        with suppress(FlotaError):
            if (await self._finder.list(suitable, target, location.volume)).snapshots:
                return suitable
        return default

    async def _until_reported(self, name: str, node: Node) -> None:
        """Wait until the node reports the volume. A task placed earlier would get an empty volume on another node."""

        def is_reported() -> bool:
            return any(holder.id == node.id for holder in self._store.nodes.by("volume", name))

        if not await wait_for_report(self._store, is_reported, _REPORT_TIMEOUT):
            raise Unavailable(
                f"volume {name} is restored on {node.description.hostname}, which has not reported it yet: "
                "use it only when `flota volume ls` shows it"
            )

    async def _target(self, location: BackupLocation) -> BackupTarget:
        """Return the location's backup target, after checking the caller's right to the volume."""
        await self._store.catch_up()
        if location.volume:
            _check_name(location.volume)
        plans = [one for one in planned(self._store).values() if one.volume == location.volume]
        if not is_admin(caller := current_caller()):
            own = [one.service for one in plans if one.service is not None and location.target in ("", one.plan.to)]
            if not own:
                raise needs_role(caller, "a backup that no service plans")
            for service in own:
                check_stack(caller, stack_of(service.spec.annotations), f"the volume {location.volume}")
        if location.target:
            return find_target(self._store, location.target)
        names = {one.plan.to for one in plans} or {target.name for target in self._store.backup_targets}
        if not names:
            raise FailedPrecondition("the swarm has no backup target: make one with `flota backup target create`")
        if len(names) > 1:
            raise InvalidArgument(f"no backup target is named: choose one of {', '.join(sorted(names))}")
        return find_target(self._store, names.pop())

    def _node(self, location: BackupLocation, target: BackupTarget) -> Node:
        """Choose the node that opens the repository.

        A directory target may exist only on the node of the last backup.
        """
        if location.node_id:
            if (node := self._store.nodes.get(location.node_id)) is None:
                raise NotFound.of("node", location.node_id)
            return node
        known = (one for one in self._store.backup_statuses if one.volume == location.volume)
        ids = [status.node_id for status in known if status.target == target.name]
        ids += [node.id for node in self._store.nodes.by("volume", location.volume)]
        nodes: list[Node] = [
            *filter(None, map(self._store.nodes.get, [*ids, self._jobs.own_node_id])),
            *self._store.nodes,
        ]
        # A volume that is restored on a drained node could not be used.
        return min(
            nodes,
            key=lambda node: (
                node.status.state != NodeState.NODE_STATE_READY,
                node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE and not target.url.startswith("/"),
            ),
        )


def _check_name(name: str) -> None:
    if not name or "{{" in name:
        raise InvalidArgument.of("volume name", name, "a name without templates is needed")
    try:
        check_mount(Mount(type=Mount.TYPE_VOLUME, source=name, target="/data"))
    except SpecError as error:
        raise InvalidArgument(diagnostic_of(error)) from None


def _paths(paths: Sequence[str]) -> list[str]:
    try:
        return normalized(paths)
    except BadValue as error:
        raise InvalidArgument(error.of("path")) from None


def _check_command(command: str) -> None:
    if command and not is_admin(caller := current_caller()):
        raise needs_role(caller, "a command in a restore test")
    _with_options(BackupPlan(verify_command=command), BackupPlan())


def _with_options(plan: BackupPlan, options: BackupPlan) -> BackupPlan:
    changed = copy.deepcopy(plan)
    changed.before, changed.after = options.before or plan.before, options.after or plan.after
    if options.live or options.HasField("pause"):
        changed.live = options.live
        changed.ClearField("pause")
    if options.HasField("pause"):
        changed.pause.CopyFrom(options.pause)
    try:
        check_plan(changed)
    except SpecError as error:
        raise InvalidArgument(diagnostic_of(error)) from None
    return changed


def _check_restorable(tables: ReadTables, name: str) -> None:
    _check_free(tables, name)
    _check_no_copy(tables, name)


def _check_free(tables: ReadTables, name: str, but: str = "") -> None:
    """Raise AlreadyExists if a node other than `but` has, or is about to have, a volume of this name.

    Removed nodes do not count.
    """
    kept = (home.node_id for home in tables.volume_homes.by("name", name) if not homes.is_missing(home, tables))
    for node in [*tables.nodes.by("volume", name), *filter(None, map(tables.nodes.get, kept))]:
        if node.id != but:
            raise AlreadyExists(
                f"volume {name} exists on {node.description.hostname}, and a restore replaces nothing: "
                "choose another name, or first remove that volume or its lost node"
            )


def _check_no_copy(tables: ReadTables, name: str) -> None:
    """Raise AlreadyExists if the lost volume has a copy.

    The copy is probably newer than the backup, and the restored volume's sync cycles would overwrite it.
    """
    for node in tables.nodes.by("volume", f"{name}.copy") if tables.volume_homes.by("name", name) else ():
        raise AlreadyExists(
            f"volume {name} has a copy on {node.description.hostname}: go on from it with `flota volume promote "
            f"{shell_words(name)}` (then --in-place can restore a backup), or restore under another name"
        )


def _take_homes(tx: Transaction, names: Sequence[str], node: Node) -> None:
    """Make the node the home of all the volumes atomically, so that a waiting task gets all of them at once."""
    for name in names:
        _take_home(tx, name, node)


def _take_home(tx: Transaction, name: str, node: Node) -> None:
    """Make the node the restored volume's home, with a new epoch. Tasks that wait for the lost volume then use it."""
    try:
        _check_free(tx, name, but=node.id)
    except AlreadyExists:
        raise AlreadyExists(
            f"volume {name} is restored on {node.description.hostname}, but meanwhile another node has got one of "
            "that name, which tasks may use instead: see `flota volume ls`"
        ) from None
    stored = tx.volume_homes.by("name", name)
    reported = (tx.nodes.get(node.id) or node).description.volumes
    if not stored and not any(one.name == name and one.options for one in reported):
        # Create a home, without which the volume could not move to a node that may run its service. A volume with
        # driver options never moves.
        tx.create(home_writes.first_home(name, node, tx))
    for home in stored:
        changed = copy.deepcopy(home)
        # Raise the epoch even on the same node, so that copies of the former data count as older.
        changed.epoch += 1
        changed.node_id, changed.hostname = node.id, node_name(node)
        lineages.take(changed, tx)
        tx.update(changed)
