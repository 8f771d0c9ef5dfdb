"""The Recoveries service on the leader."""

import asyncio
import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from google.protobuf.empty_pb2 import Empty

from flota.base.background import to_the_end
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.operations import Operations
from flota.manager.recovery import held_services, planning, replacements
from flota.manager.recovery.placement import name_for, node_for
from flota.manager.store import Transaction, WatchClosed
from flota.manager.volumes.backups.calls import BackupCalls
from flota.manager.volumes.backups.jobs import NODE_SERVICE
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, Unavailable
from flota.specs.node_names import node_name
from flota.specs.volumes.writers import may_be_local
from flota.v1 import backups_pb2_grpc
from flota.v1.backups_pb2 import (
    BackupLocation,
    BackupSnapshot,
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    StartRecoveredServicesRequest,
)
from flota.v1.local_pb2 import CreateVolumeRequest, CreateVolumeResponse, RemoveVolumeRequest, RemoveVolumeResponse
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.types_pb2 import NodeState, Volume

# The timeout in seconds for a node to report a volume's removal.
_REPORT_TIMEOUT = 60.0


class RecoveryCalls(backups_pb2_grpc.RecoveriesServicer):
    """The Recoveries servicer. All calls raise FailedPrecondition in a swarm that was not recovered."""

    def __init__(self, operations: Operations, backups: BackupCalls, nodes: NodeCalls) -> None:
        self._operations, self._store, self._backups, self._nodes = operations, operations.store, backups, nodes

    async def PlanRecovery(self, request: PlanRecoveryRequest, context: Any) -> Recovery:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""
        target = (await self._recovery()).target
        await self._change(lambda tx, recovery: planning.choose_sources(tx, recovery, request.choices))
        if request.HasField("access"):
            with self._operations.begin(current_caller()) as op:
                await op.commit(lambda tx: planning.update_access(tx, op, target, request.access))
        if request.replacements:
            await self._replace_nodes(request.replacements)
        return await self._recovery()

    async def _replace_nodes(self, pairs: Mapping[str, str]) -> None:
        with self._operations.begin(current_caller()) as op:
            if renames := await op.commit(lambda tx: replacements.replace_nodes(tx, op, pairs)):
                await to_the_end(self._repin_revisions(renames))

    async def _repin_revisions(self, renames: replacements.Renames) -> None:
        """Update the constraints in all revisions, one per transaction, since together they may be too large."""
        for id in [one.id for one in self._store.services]:
            await self._store.update(partial(replacements.repin_history, service_id=id, renames=renames))
        for id in [one.id for one in self._store.stack_revisions]:
            await self._store.update(partial(replacements.repin_stack_revision, id=id, renames=renames))

    async def RecoverVolume(self, request: RecoverVolumeRequest, context: Any) -> Recovery:
        """Raises AlreadyExists, FailedPrecondition, and what a restore raises."""
        recovery, index = await self._recovery(), request.index
        volume = planning.volume_at(recovery, index)
        if volume.done:
            return recovery
        if volume.source == LostVolume.SOURCE_UNSPECIFIED:
            raise FailedPrecondition(volume.problem)
        name, node_id = name_for(volume, recovery, self._store), ""
        if volume.source == LostVolume.SOURCE_SHARE:
            # A drill must not mount the production swarm's data.
            for node in [] if recovery.drill else list(self._store.nodes):
                if node.status.state == NodeState.NODE_STATE_READY:
                    await self._create(name, volume, node)
        elif not (volume.per_node and volume.source == LostVolume.SOURCE_EMPTY):
            node = await self._provide(request, name, volume, recovery)
            await self._backups.adopt(name, node, with_home=not volume.per_node)
            node_id = node.id
        return await self._note(index, node_id, done=True)

    async def _provide(self, request: RecoverVolumeRequest, name: str, volume: LostVolume, recovery: Recovery) -> Node:
        """Make sure that a node has the volume's data, and return that node."""
        index, holders = request.index, self._store.nodes.by("volume", name)
        if volume.per_node:
            holders = [one for one in holders if one.id == node_for(volume, recovery, self._store).id]
        if volume.source == LostVolume.SOURCE_EXISTING:
            return await self._keep(name, volume, holders, recovery)
        # A volume appears only once it is complete. If it is on the recorded node, an earlier call has restored it.
        restored = next((one for one in holders if one.id == volume.node_id), None)
        node = restored or node_for(volume, recovery, self._store)
        for holder in (one for one in holders if one is not restored):
            if not request.replace:
                raise _exists(name, f"{node_name(holder)} has a volume of this name that is not from the chosen backup")
            await self._remove(index, name, holder)
        if restored is not None:
            return restored
        await self._note(index, node.id)
        try:
            if volume.source == LostVolume.SOURCE_EMPTY:
                await self._create(name, volume, node)
            else:
                location = BackupLocation(target=volume.target, volume=volume.volume.name, node_id=node.id)
                snapshot = await self._backups.restore_on_node(location, volume.snapshot_id, name)
                await self._store.update(partial(_note_restored, location, snapshot))
        except AlreadyExists as error:
            await self._note(index, "")
            if volume.volume.options:
                # `replace` removes the volume, but never the files in its storage.
                raise AlreadyExists(f"{error}; to use them, add --volume {name}=keep") from None
            raise _exists(name, str(error)) from None
        return node

    async def _keep(self, name: str, volume: LostVolume, holders: Sequence[Node], recovery: Recovery) -> Node:
        """Return the node that already has the volume's files. Raises FailedPrecondition."""
        if not holders and volume.volume.options:
            # The data is on a disk or in a directory that the options name.
            node = node_for(volume, recovery, self._store)
            await self._require_files(Volume(name=name, options=volume.volume.options), node)
            await self._create(name, volume, node)
            return node
        if len(holders) != 1:
            raise FailedPrecondition(f"{len(holders)} nodes have a volume of this name, and exactly one must")
        present = next(one for one in holders[0].description.volumes if one.name == name)
        if present.is_empty:
            raise _nothing_to_keep(name, holders[0], "the volume has no files")
        if present.options and may_be_local(present.options):
            await self._require_files(present, holders[0])
        return holders[0]

    async def _require_files(self, volume: Volume, node: Node) -> None:
        try:
            await self._nodes.ask(node.id, f"{NODE_SERVICE}RequireFiles", volume, Empty)
        except FailedPrecondition as error:
            raise _nothing_to_keep(volume.name, node, str(error)) from None

    async def _remove(self, index: int, name: str, node: Node) -> None:
        def mark(removing: str, tx: Transaction, recovery: Recovery) -> None:
            recovery.volumes[index].removing = removing

        await self._change(partial(mark, name))
        try:
            request = RemoveVolumeRequest(name=name)
            await self._nodes.ask(node.id, "/flota.v1.Agent/RemoveVolume", request, RemoveVolumeResponse)
        finally:
            await to_the_end(self._change(partial(mark, "")))
        # Wait for the node's report, since a stale one would be mistaken for the restored volume.
        try:
            async with asyncio.timeout(_REPORT_TIMEOUT):
                while any(one.id == node.id for one in self._store.nodes.by("volume", name)):
                    with suppress(WatchClosed), self._store.watch("node") as changes:
                        await changes.next()
        except TimeoutError:
            raise Unavailable(f"{node_name(node)} has not reported the removal of its former volume") from None

    async def _create(self, name: str, volume: LostVolume, node: Node) -> None:
        request = CreateVolumeRequest(name=name, labels=volume.volume.labels)
        request.driver.options.update(volume.volume.options)
        await self._nodes.ask(node.id, "/flota.v1.Agent/CreateVolume", request, CreateVolumeResponse)

    async def StartRecoveredServices(self, request: StartRecoveredServicesRequest, context: Any) -> Recovery:
        """Start the recovered services. Services whose volume or image is missing stay held."""
        await self._recovery()
        now, rng, missing = self._operations.clock.now(), self._operations.rng, set(request.missing_images)
        for id in [service.id for service in self._store.services]:
            await self._store.update(
                partial(held_services.release, service_id=id, missing_images=missing, now=now, rng=rng)
            )

        def start(tx: Transaction, recovery: Recovery) -> None:
            recovery.started = True

        return await self._change(start)

    async def _recovery(self) -> Recovery:
        await self._store.catch_up()
        if (cluster := self._store.cluster) is None or not cluster.HasField("recovery"):
            raise FailedPrecondition("this swarm was not restored by `flota recover`")
        return cluster.recovery

    async def _note(self, index: int, node_id: str, done: bool = False) -> Recovery:
        def change(tx: Transaction, recovery: Recovery) -> None:
            volume = recovery.volumes[index]
            volume.node_id, volume.done, volume.removing = node_id, done, ""

        return await self._change(change)

    async def _change(self, change: Callable[[Transaction, Recovery], None]) -> Recovery:
        def write(tx: Transaction) -> Recovery:
            stored = next(iter(tx.clusters))
            cluster = copy.deepcopy(stored)
            change(tx, cluster.recovery)
            if cluster != stored:
                tx.update(cluster)
            return cluster.recovery

        return await self._store.update(write)


def _note_restored(location: BackupLocation, snapshot: BackupSnapshot, tx: Transaction) -> None:
    """Record the restored backup as the volume's last, for restore tests. The swarm's backup may list an older one."""
    for stored in tx.backup_statuses:
        if (stored.target, stored.volume, stored.only_node_id) == (location.target, location.volume, ""):
            status = copy.deepcopy(stored)
            status.last.CopyFrom(snapshot)
            tx.update(status)


def _exists(name: str, finding: str) -> AlreadyExists:
    return AlreadyExists(f"{finding}: decide with --volume {name}=keep or --volume {name}=replace")


def _nothing_to_keep(name: str, node: Node, finding: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"there is nothing to keep on {node_name(node)} ({finding}): provide its files, "
        f"or decide with --volume {name}=ID or --volume {name}=empty"
    )
