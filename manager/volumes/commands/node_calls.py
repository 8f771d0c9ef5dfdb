"""The NodeVolumes service on the leader. It forwards each call to the named node."""

from collections.abc import Collection
from typing import Any

from flota.manager.access.permissions import check_stack, known_stacks
from flota.manager.access.volume_rights import admit_volume, stack_of_volume
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.volumes.commands import acceptance
from flota.manager.volumes.commands.data_calls import DataCalls
from flota.manager.volumes.commands.stack_data import StackData
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import InvalidArgument
from flota.specs.access.ownership import STACK
from flota.specs.stacks.stack_names import covers, is_prefix
from flota.v1 import volumes_pb2_grpc
from flota.v1.local_pb2 import (
    CreateVolumeResponse,
    ListVolumesRequest,
    ListVolumesResponse,
    PruneVolumesResponse,
    RemoveVolumeResponse,
)
from flota.v1.volumes_pb2 import (
    CreateNodeVolumeRequest,
    ListNodeVolumesRequest,
    PruneNodeVolumesRequest,
    RemoveNodeVolumeRequest,
    RemoveStackVolumesRequest,
    RemoveStackVolumesResponse,
)

_SERVICE = "/flota.v1.Agent/"


class VolumeCalls(DataCalls, volumes_pb2_grpc.NodeVolumesServicer):
    """The NodeVolumes servicer of a manager.

    All calls raise InvalidArgument, NotFound and Unavailable (for the node), and the errors of the node's worker.
    """

    async def CreateVolume(self, request: CreateNodeVolumeRequest, context: Any) -> CreateVolumeResponse:
        """Create a volume on the requested node."""
        admit_volume(self._store.trial(), current_caller(), request.request)
        node_id, asked = _node(request.node_id), request.request
        makes_home = False
        if asked.accept:
            await self._store.catch_up()
            # Accepting intact data would needlessly discard its copies. The node decides, as its report may be
            # outdated.
            asked.only_if_changed = True
            if not acceptance.only_settles(asked.name, node_id, self._store):
                asked.only_if_changed = not acceptance.is_needed(asked.name, node_id, self._store)
                makes_home = acceptance.makes_home(asked.name, node_id, self._store)
        answer = await self._nodes.ask(node_id, f"{_SERVICE}CreateVolume", asked, CreateVolumeResponse)
        if makes_home:
            await acceptance.complete(self._store, node_id, answer.volume)
        return answer

    async def ListVolumes(self, request: ListNodeVolumesRequest, context: Any) -> ListVolumesResponse:
        """List the volumes of the requested node, with their users."""
        return await self._nodes.ask(
            _node(request.node_id), f"{_SERVICE}ListVolumes", request.request, ListVolumesResponse
        )

    async def RemoveVolume(self, request: RemoveNodeVolumeRequest, context: Any) -> RemoveVolumeResponse:
        """Remove a volume from the requested node."""
        if (caller := current_caller()).stacks:
            name, listing = request.request.name, f"{_SERVICE}ListVolumes"
            found = await self._nodes.ask(
                _node(request.node_id), listing, ListVolumesRequest(names=[name]), ListVolumesResponse
            )
            for volume in found.volumes:
                if volume.name == name:
                    check_stack(
                        caller, stack_of_volume(volume, known_stacks(self._store.trial())), f"the volume {name}"
                    )
        return await self._nodes.ask(
            _node(request.node_id), f"{_SERVICE}RemoveVolume", request.request, RemoveVolumeResponse
        )

    async def RemoveStackVolumes(self, request: RemoveStackVolumesRequest, context: Any) -> RemoveStackVolumesResponse:
        """Remove a removed stack's volumes from all nodes. A node's failure is part of the response."""
        return await StackData(self._store, self._nodes, current_caller(), request.name).remove(dry_run=request.dry_run)

    async def PruneVolumes(self, request: PruneNodeVolumesRequest, context: Any) -> PruneVolumesResponse:
        """Remove the node's unused volumes. A stack-scoped caller prunes only the volumes of its own stacks."""
        node, asked, method = _node(request.node_id), request.request, f"{_SERVICE}PruneVolumes"
        if not (stacks := current_caller().stacks):
            return await self._nodes.ask(node, method, asked, PruneVolumesResponse)
        pruned, wanted = PruneVolumesResponse(), asked.labels.get(STACK)
        present = {wanted} if wanted else set(stacks)
        if not wanted and any(map(is_prefix, stacks)):
            found = await self._nodes.ask(node, f"{_SERVICE}ListVolumes", ListVolumesRequest(), ListVolumesResponse)
            present |= {volume.labels.get(STACK, "") for volume in found.volumes}
        for stack in sorted(one for one in present if covers(stacks, one)):
            asked.labels[STACK] = stack
            part = await self._nodes.ask(node, method, asked, PruneVolumesResponse)
            pruned.names.extend(part.names)
            pruned.kept.update(part.kept)
            pruned.reclaimed_bytes += part.reclaimed_bytes
        return pruned


def _node(node_id: str) -> str:
    if not node_id:
        raise InvalidArgument("node_id is missing: which node?")
    return node_id


async def volumes_on(nodes: NodeCalls, node_id: str, names: Collection[str]) -> list[str]:
    """Ask a node which of these volumes it has. Raises FlotaError."""
    answer = await nodes.ask(node_id, f"{_SERVICE}ListVolumes", ListVolumesRequest(names=names), ListVolumesResponse)
    return [volume.name for volume in answer.volumes]


async def volumes_with_files(nodes: NodeCalls, node_id: str, names: Collection[str]) -> list[str]:
    """Ask a node which of these volumes have files. Raises FlotaError."""
    request = ListVolumesRequest(names=names, checks_files=True)
    return list((await nodes.ask(node_id, f"{_SERVICE}ListVolumes", request, ListVolumesResponse)).with_files)


async def docker_runs_project(nodes: NodeCalls, node_id: str, project: str) -> bool:
    """Ask a node whether its Docker runs a project that was handed back. Raises FlotaError."""
    # `names` only keeps the answer short.
    request = ListVolumesRequest(names=[project], project=project)
    return (await nodes.ask(node_id, f"{_SERVICE}ListVolumes", request, ListVolumesResponse)).docker_runs_project
