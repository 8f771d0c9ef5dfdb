"""The Backups service on the leader."""

import copy
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any

from google.protobuf.empty_pb2 import Empty

from flota.integrations.restic.snapshots import choose
from flota.manager.access.permissions import check_stack, is_admin, needs_role, stack_of
from flota.manager.nodecalls.calls import only
from flota.manager.operations import Operations
from flota.manager.operations.swarm.backup_targets import find_target, remove_target, repository_of
from flota.manager.volumes.backups import in_place, ownership
from flota.manager.volumes.backups.finder import Finder, not_found, restore_request, services_of
from flota.manager.volumes.backups.jobs import NODE_SERVICE, BackupJobs, Cause
from flota.manager.volumes.backups.locations import check_name, node_for_services, opening_node, permitted_target
from flota.manager.volumes.backups.passwords import store_target
from flota.manager.volumes.backups.restore_tests import RestoreTests, copied_group
from flota.manager.volumes.backups.restored_volumes import check_restorable, take_homes, until_reported
from flota.manager.volumes.backups.series import on_request, running_task
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument
from flota.specs.errors import BadValue, SpecError
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.nodes.node_names import node_name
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
        target = await permitted_target(self._store, location)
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
        target = await permitted_target(self._store, request)
        return await self._finder.list(self._node(request, target), target, request.volume)

    async def RemoveBackups(self, request: RemoveBackupsRequest, context: Any) -> Empty:
        """Remove the named backups, or none if an id is unknown. Raises the errors of ListBackups."""
        if not request.ids or not all(request.ids):
            raise InvalidArgument("no backup is named: give its id")
        location = request.location
        target = await permitted_target(self._store, location)
        node, repository = self._node(location, target), repository_of(self._store, target, location.volume)
        async with self._jobs.turn(target.name, location.volume):
            listing = await self._finder.list(node, target, location.volume)
            backups, images = [*listing.snapshots, *_unreadable(listing)], []
            of_images = copy.deepcopy(repository)
            of_images.images = True
            if not location.volume and not all(any(one.id.startswith(id) for one in backups) for id in request.ids):
                # The problem of the swarm's backups also names the unreadable snapshots of its images.
                method = f"{NODE_SERVICE}ListSnapshots"
                images = _unreadable(await self._jobs.nodes.ask(node.id, method, of_images, ListBackupsResponse))
            with not_found(location.volume, target):
                ids = [choose([*backups, *images], id).id for id in request.ids]
            for place, stored in ((repository, backups), (of_images, images)):
                if named := [one.id for one in stored if one.id in ids]:
                    forget = ForgetSnapshotsRequest(repository=place, ids=named)
                    await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}ForgetSnapshots", forget, Empty)
            await self._finder.note_unreadable(node, target, location.volume, removed=ids)
        return Empty()

    async def RestoreVolume(self, request: RestoreVolumeRequest, context: Any) -> RestoreVolumeResponse:
        """Raises AlreadyExists, and the same errors as ListBackups."""
        location, name = request.location, request.name
        check_name(location.volume)
        check_name(name)
        target = await permitted_target(self._store, location)
        if (request.whole_set or request.in_place) and name != location.volume:
            raise InvalidArgument("--set and --in-place restore volumes under their own names: leave out the new name")
        if request.in_place:
            return await in_place.restore(self._jobs, target, request)
        check_restorable(self._store, name)
        node = await self._restore_node(location, target)
        async with self._finder.holding(node, target, location.volume, request.snapshot_id, request.whole_set) as found:
            # The other volumes of a set keep their names.
            new_names = {volume: name if volume == location.volume else volume for volume in found}
            for volume, new_name in new_names.items():
                check_name(new_name)
                check_restorable(self._store, new_name)
                if not request.snapshot_id:
                    readers = services_of(new_name, self._store)
                    ownership.check_readers({volume: found[volume]}, readers, self._store, ownership.FOR_RESTORE)
            for volume, new_name in new_names.items():
                await self._restore(node, target, volume, found[volume], new_name)
        answer = RestoreVolumeResponse(
            snapshot=found.pop(location.volume), others=found, hostname=node.description.hostname
        )
        for new_name in new_names.values():
            await until_reported(self._store, new_name, node)
        await self._store.update(lambda tx: take_homes(tx, list(new_names.values()), node))
        return answer

    async def ListBackupFiles(self, request: ListBackupFilesRequest, context: Any) -> AsyncIterator[BackupFiles]:
        """Raises the same errors as ListBackups."""
        location, paths = request.location, _paths(request.paths)
        check_name(location.volume)
        target = await permitted_target(self._store, location)
        node, repository = self._node(location, target), repository_of(self._store, target, location.volume)
        # Release the repository before the listing, so that a slow reader does not hold up backups.
        async with self._finder.holding(node, target, location.volume, request.snapshot_id, whole_set=False) as found:
            asked = SnapshotFilesRequest(repository=repository, snapshot=found[location.volume], paths=paths)
        async with aclosing(self._jobs.nodes.call(node.id, f"{NODE_SERVICE}ListSnapshotFiles", only(asked))) as parts:
            async for part in parts:
                yield BackupFiles.FromString(part)

    async def RestoreFiles(self, request: RestoreFilesRequest, context: Any) -> RestoreVolumeResponse:
        """Restore some files into a new volume, or without a name in place. Raises the errors of RestoreVolume."""
        location, volume, name = request.location, request.location.volume, request.name
        check_name(volume)
        if not (paths := _paths(request.paths)):
            raise InvalidArgument("no file is named: give its path")
        if name == volume:
            raise InvalidArgument(f"some files cannot take the place of volume {volume}: choose another name")
        target = await permitted_target(self._store, location)
        if name:
            check_name(name)
            check_restorable(self._store, name)
        node = self._node(location, target) if name else in_place.node_for_files(volume, location.node_id, self._store)
        asked = SnapshotFilesRequest(repository=repository_of(self._store, target, volume), paths=paths)
        asked.in_place = not name
        # In place, the new volume gets the files that are overwritten.
        asked.name = name or in_place.overwritten_name(volume, self._jobs.clock.now())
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
        check_name(request.name)
        await self._store.catch_up()
        return await in_place.undo(self._jobs, request.name)

    async def restore_on_node(self, location: BackupLocation, snapshot_id: str, name: str) -> BackupSnapshot:
        """Restore and return one backup, ignoring volumes on other nodes. Raises the same errors as RestoreVolume."""
        target = await permitted_target(self._store, location)
        node, volume = self._node(location, target), location.volume
        async with self._finder.holding(node, target, volume, snapshot_id, whole_set=False) as found:
            await self._restore(node, target, volume, found[volume], name)
        return found[volume]

    async def adopt(self, name: str, node: Node, with_home: bool) -> None:
        """Wait until the node has reported a new volume. Raises Unavailable, AlreadyExists.

        With `with_home`, also record the node as the volume's home.
        """
        await until_reported(self._store, name, node)
        if with_home:
            await self._store.update(lambda tx: take_homes(tx, [name], node))

    async def VerifyBackup(self, request: VerifyRequest, context: Any) -> VerifyResponse:
        """Raises the same errors as ListBackups."""
        location = request.location
        check_name(location.volume)
        target = await permitted_target(self._store, location)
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
        check_name(location.volume)
        await self._store.catch_up()
        group = copied_group(location.volume, self._store)
        check_stack(current_caller(), stack_of(group.service.spec.annotations), f"the volume {location.volume}")
        _check_command(request.command)
        return await self._tests.of_copy(group, location.node_id, request.command)

    def _node(self, location: BackupLocation, target: BackupTarget) -> Node:
        return opening_node(self._store, location, target, self._jobs.own_node_id)

    async def _restore_node(self, location: BackupLocation, target: BackupTarget) -> Node:
        """Choose the node to restore on. Prefer one that may run the volume's services and can see the backups."""
        default = self._node(location, target)
        suitable = default if location.node_id else node_for_services(self._store, location.volume, default)
        if suitable.id != default.id:
            with suppress(FlotaError):
                if (await self._finder.list(suitable, target, location.volume)).snapshots:
                    return suitable
        return default

    async def _restore(self, node: Node, target: BackupTarget, volume: str, backup: BackupSnapshot, name: str) -> None:
        """Have the node restore a backup of `volume` as `name`."""
        request = restore_request(self._store, target, volume, backup, name)
        await self._jobs.nodes.ask(node.id, f"{NODE_SERVICE}RestoreSnapshot", request, Empty)


def _unreadable(listing: ListBackupsResponse) -> list[BackupSnapshot]:
    """Return the unreadable backups in the form that `choose` takes."""
    return [BackupSnapshot(id=one.id) for one in listing.unreadable]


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
