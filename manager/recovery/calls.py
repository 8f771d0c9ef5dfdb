"""The Recoveries service on the leader."""

import asyncio
import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from google.protobuf.empty_pb2 import Empty

from flota.base.background import to_the_end
from flota.manager.clocks.clock import timestamp
from flota.manager.homes.states import lineages
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.operations import Operations
from flota.manager.operations.swarm.backup_targets import repository_of
from flota.manager.recovery import drills, held_services, planning, replacements, reruns
from flota.manager.recovery.placement import name_for, node_for
from flota.manager.store import Transaction, WatchClosed
from flota.manager.volumes.backups.calls import BackupCalls
from flota.manager.volumes.backups.jobs import NODE_SERVICE
from flota.manager.volumes.copies.nodes import CalledNodes
from flota.manager.volumes.copies.rediscovery import common_serial
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, Unavailable
from flota.specs.nodes.node_names import node_name
from flota.specs.recovery import are_mounted_together, awaited_by, is_unfinished
from flota.specs.volumes.claims import Kind, volume_kind
from flota.v1 import backups_pb2_grpc
from flota.v1.backups_pb2 import (
    BackupLocation,
    BackupSnapshot,
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    RecoveryTargets,
    StartRecoveredServicesRequest,
)
from flota.v1.local_pb2 import CreateVolumeRequest, CreateVolumeResponse, RemoveVolumeRequest, RemoveVolumeResponse
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.types_pb2 import NodeState, Volume

# The timeout in seconds for a node to report a volume's removal.
_REPORT_TIMEOUT = 60.0
_FINISHED = "the recovery of this swarm has finished"


class RecoveryCalls(backups_pb2_grpc.RecoveriesServicer):
    """The Recoveries servicer. All calls raise FailedPrecondition unless a recovery is unfinished."""

    def __init__(self, operations: Operations, backups: BackupCalls, nodes: NodeCalls) -> None:
        self._operations, self._store, self._backups, self._nodes = operations, operations.store, backups, nodes
        self._copies = CalledNodes(nodes)

    async def PlanRecovery(self, request: PlanRecoveryRequest, context: Any) -> Recovery:
        """Raises InvalidArgument, NotFound, FailedPrecondition."""

        def decide(tx: Transaction, recovery: Recovery) -> None:
            planning.await_nodes(tx, recovery, request.awaited)
            planning.choose_sources(tx, recovery, request.choices)

        recovery = await self._recovery()
        await self._change(decide)
        if request.HasField("access"):
            with self._operations.begin(current_caller()) as op:
                await op.commit(lambda tx: planning.update_access(tx, op, recovery.target, request.access))
        if request.replacements:
            await self._replace_nodes(request.replacements)
        if request.nodes_joined and recovery.drill and len(self._store.nodes) == 1:
            await self._store.update(drills.relax_swarm)
            for id in [one.id for one in self._store.services]:
                await self._store.update(partial(drills.relax_service, service_id=id))
        return await self._recovery()

    async def GetRecoveryTargets(self, request: Empty, context: Any) -> RecoveryTargets:
        """Raises NotFound (a target's secret)."""
        if not is_unfinished(await self._recovery(), self._store.services):
            raise FailedPrecondition(_FINISHED)
        targets = {one.name: repository_of(self._store, one, "") for one in self._store.backup_targets}
        for access in targets.values():
            access.read_only = True
        return RecoveryTargets(targets=targets)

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
            await self._store.update(partial(_raise_epoch, name))
            await self._backups.adopt(name, node, with_home=not volume.per_node)
            node_id = node.id
        return await self._note(index, node_id, done=True)

    async def _provide(self, request: RecoverVolumeRequest, name: str, volume: LostVolume, recovery: Recovery) -> Node:
        """Make sure that a node has the volume's data, and return that node."""
        index, holders = request.index, self._store.nodes.by("volume", name)
        if volume.per_node:
            replacement = await node_for(volume, recovery, self._store)
            holders = [one for one in holders if one.id == replacement.id]
        if volume.holder_id or volume.source == LostVolume.SOURCE_COPY:
            return await self._take_survivor(index, volume, holders, recovery)
        if volume.source == LostVolume.SOURCE_EXISTING:
            return await self._keep(name, volume, holders, recovery)
        # A volume appears only once it is complete. If it is on the recorded node, an earlier call has restored it.
        restored = next((one for one in holders if one.id == volume.node_id), None)
        node = restored or await node_for(volume, recovery, self._store)
        for holder in (one for one in holders if one is not restored):
            if not (request.replace or volume.replace):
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

    async def _take_survivor(self, index: int, volume: LostVolume, holders: Sequence[Node], recovery: Recovery) -> Node:
        """Use the surviving volume or copy on the chosen node. Rename same-named volumes on other nodes."""
        name = volume.volume.name
        if (node := self._store.nodes.get(volume.holder_id)) is None:
            raise FailedPrecondition(f"no node has a copy of it: let that node join, or decide with --volume {name}=ID")
        if volume.source == LostVolume.SOURCE_COPY:
            await self._promote(index, volume, node, recovery)
        for other in (one for one in holders if one.id != node.id):
            former = VolumeCopy(node_id=other.id, epoch=(lineages.reported(other, name) or Volume()).epoch)
            await self._copies.set_aside(VolumeHome(name=name), former)
            await self._until_gone(name, other)
        return node

    async def _promote(self, index: int, volume: LostVolume, node: Node, recovery: Recovery) -> None:
        """Promote the node's copy, at the newest sync cycle that it shares with copies of the task's other volumes."""
        name = volume.volume.name
        copied = (one for one in recovery.volumes if (one.source, one.holder_id) == (volume.source, node.id))
        names = sorted({name, *(one.volume.name for one in copied if are_mounted_together(one, volume))})
        found = await self._copies.measure(node.id, names)
        # A copy that an earlier attempt promoted is now listed as a volume, with the same sync cycle number.
        states = {one: found.copies[one] if one in found.copies else found.volumes[one] for one in names}
        if not (serial := common_serial(list(states.values()))):
            raise FailedPrecondition(f"its copy on {node_name(node)} is incomplete: decide with --volume {name}=ID")

        def note_age(tx: Transaction, stored: Recovery) -> None:
            stored.volumes[index].synced_at.CopyFrom(states[name].synced_at)

        await self._note(index, node.id)
        if name in found.copies:
            await self._change(note_age)
            state = VolumeCopy(node_id=node.id, hostname=node_name(node), epoch=states[name].epoch, serial=serial)
            await self._copies.adopt(VolumeHome(name=name, epoch=state.epoch), state)
        await self._until_gone(f"{name}.copy", node)

    async def _keep(self, name: str, volume: LostVolume, holders: Sequence[Node], recovery: Recovery) -> Node:
        """Return the node that already has the volume's files. Raises FailedPrecondition."""
        if not holders and volume.volume.options:
            # The data is on a disk or in a directory that the options name.
            node = await node_for(volume, recovery, self._store)
            await self._require_files(Volume(name=name, options=volume.volume.options), node)
            await self._create(name, volume, node)
            return node
        if len(holders) != 1:
            raise FailedPrecondition(f"{len(holders)} nodes have a volume of this name, and exactly one must")
        present = next(one for one in holders[0].description.volumes if one.name == name)
        if present.is_empty:
            raise _nothing_to_keep(name, holders[0], "the volume has no files")
        if present.options and volume_kind(present.options) is Kind.DEVICE:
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
        await self._until_gone(name, node)

    async def _until_gone(self, name: str, node: Node) -> None:
        """Wait until the node stops reporting the volume. A stale report would be mistaken for the restored volume."""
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
        now, missing = self._operations.clock.now(), set(request.missing_images)
        ids = [service.id for service in self._store.services]
        # Order all reruns first, or a service could start on a job's earlier success.
        for id in ids:
            await self._store.update(partial(reruns.order, service_id=id, now=now))
        for id in ids:
            await self._store.update(partial(held_services.release, service_id=id, missing_images=missing, now=now))

        def start(tx: Transaction, recovery: Recovery) -> None:
            recovery.started = True

        return await self._change(start)

    async def FinishRecovery(self, request: Empty, context: Any) -> Recovery:
        """Raises FailedPrecondition while a service waits for the recovery."""

        def finish(tx: Transaction, recovery: Recovery) -> None:
            if not recovery.started or awaited_by(tx.services):
                raise FailedPrecondition("no recovery has started all services of this swarm")
            if not recovery.HasField("finished_at"):
                recovery.finished_at.CopyFrom(timestamp(self._operations.clock.now()))

        return await self._change(finish)

    async def _recovery(self) -> Recovery:
        await self._store.catch_up()
        if (cluster := self._store.cluster) is None or not cluster.HasField("recovery"):
            raise FailedPrecondition("this swarm was not restored by `flota recover`")
        if cluster.recovery.HasField("finished_at"):
            raise FailedPrecondition(_FINISHED)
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


def _raise_epoch(name: str, tx: Transaction) -> None:
    """Raise the volume's stored epoch to the highest one that a node reports.

    The stored epoch comes from the swarm's backup, and is too low if the volume moved after that backup.
    """
    reported = filter(None, (lineages.reported(node, name) for node in tx.nodes.by("volume", name)))
    epoch = max((one.epoch for one in reported), default=0)
    for stored in (one for one in tx.volume_homes.by("name", name) if one.epoch < epoch):
        home = copy.deepcopy(stored)
        home.epoch = epoch
        tx.update(home)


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
