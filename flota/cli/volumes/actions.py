"""Lists, creates and removes the volumes of the cluster's nodes.

Calls for this machine go to its own worker, which works without a quorum. Calls for other nodes go to the managers.
"""

from collections.abc import Iterable
from typing import NamedTuple
lazy import asyncio

lazy import grpc

from flota.client import lookup
from flota.client.errors import not_found, status_of
from flota.client.text.formatting import suggestion
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
lazy from flota.client.session import failure_of
lazy from flota.terminal.session import Session
lazy from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.v1.local_pb2 import (
    CreateVolumeRequest,
    ListVolumesRequest,
    PruneVolumesRequest,
    PruneVolumesResponse,
    RemoveVolumeRequest,
)
lazy from flota.v1.types_pb2 import NodeRole, Volume
lazy from flota.v1.volumes_pb2 import (
    CreateNodeVolumeRequest,
    ListNodeVolumesRequest,
    PruneNodeVolumesRequest,
    RemoveNodeVolumeRequest,
)

# Limit of concurrent requests to nodes.
_AT_ONCE = 32


class Placed(NamedTuple):
    """A volume and its node: hostname and id (empty for this machine)."""

    volume: Volume
    node: str
    node_id: str = ""
    # True if the data comes from the node itself, and therefore includes path, tasks and size.
    asked: bool = False


async def of_this_node(session: Session, sizes: bool = False, name: str = "") -> list[Placed]:
    """This node's volumes with all details; only those called `name`, if given."""
    session.require_one_node("say which with --node")
    answer = await session.agent.ListVolumes(ListVolumesRequest(sizes=sizes, names=[name] if name else ()))
    hostname = (await session.info()).description.hostname
    return [Placed(volume, hostname, asked=True) for volume in answer.volumes]


async def of_all_nodes(session: Session) -> list[Placed]:
    """All volumes as reported by the nodes; on a worker only its own."""
    try:
        nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    except Exception as error:
        if status_of(error) != "FAILED_PRECONDITION":
            raise
        return await of_this_node(session)
    return [Placed(volume, node.description.hostname, node.id) for node in nodes for volume in node.description.volumes]


async def asked_of(session: Session, reported: Iterable[Placed], sizes: bool, name: str = "") -> list[Placed]:
    """Return all volumes, with details, of the nodes that have a `reported` volume; only those called `name`, if given.

    If a node does not answer, its last report is used, with a warning.
    """
    by_node: dict[str, list[Placed]] = {}
    for one in reported:
        if not name or one.volume.name == name:
            by_node.setdefault(one.node_id, []).append(one)
    few = asyncio.Semaphore(_AT_ONCE)

    async def ask(node_id: str, known: list[Placed]) -> list[Placed]:
        async with few:
            return await _ask(session, node_id, known, sizes, name)

    answers = await session.gather(*(ask(node_id, known) for node_id, known in by_node.items()))
    return [one for answer in answers for one in answer]


async def _ask(session: Session, node_id: str, known: list[Placed], sizes: bool, name: str) -> list[Placed]:
    if not node_id:
        return await of_this_node(session, sizes, name)
    request = ListVolumesRequest(sizes=sizes, names=[name] if name else ())
    try:
        answer = await session.volumes.ListVolumes(ListNodeVolumesRequest(node_id=node_id, request=request))
    except grpc.aio.AioRpcError as error:
        echo(f"flota: warning: {failure_of(error, session.host)}", err=True)
        return known
    return [Placed(volume, known[0].node, node_id, asked=True) for volume in answer.volumes]


async def create(session: Session, node: str, request: CreateVolumeRequest) -> str:
    """Create a volume on `node` (empty: this one); returns its name."""
    if not node and request.accept and (info := await session.info()).node_id:
        # Go through the leader: only it can check and change the volume's home node.
        if info.role != NodeRole.NODE_ROLE_MANAGER:
            command = f"flota volume create --accept --node {shell_words(info.description.hostname, request.name)}"
            raise CommandFailed(f"a worker cannot check where the data is: on a manager, run `{command}`")
        node = "self"
    if not node:
        session.require_one_node("say which with --node")
        return (await session.agent.CreateVolume(request)).volume.name
    node_request = CreateNodeVolumeRequest(node_id=(await lookup.node(session, node)).id, request=request)
    return (await session.volumes.CreateVolume(node_request)).volume.name


async def remove(session: Session, node: str, name: str, force: bool) -> None:
    """Remove a volume from `node`. Without `node`, remove the local volume, or else the only one with that name.

    With `force`, a missing volume is not an error. Raises CommandFailed.
    """
    if node:
        await _remove_there(session, (await lookup.node(session, node)).id, name, force)
        return
    if session.one_node:
        try:
            await session.agent.RemoveVolume(RemoveVolumeRequest(name=name))
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
        else:
            return
    existing = await of_all_nodes(session)
    elsewhere = [one for one in existing if one.volume.name == name]
    if len(elsewhere) > 1:
        what = f"no such volume on this node: {name}" if session.one_node else f"several nodes have the volume {name}"
        raise CommandFailed(f"{what} (it is on {', '.join(one.node for one in elsewhere)}: say which with --node)")
    if elsewhere and elsewhere[0].node_id:
        await _remove_there(session, elsewhere[0].node_id, name, force)
    elif not force:
        raise CommandFailed(not_found("volume", name, suggestion(name, (one.volume.name for one in existing))))


async def _remove_there(session: Session, node_id: str, name: str, force: bool) -> None:
    request = RemoveVolumeRequest(name=name, force=force)
    await session.volumes.RemoveVolume(RemoveNodeVolumeRequest(node_id=node_id, request=request))


async def prune(session: Session, node_id: str, request: PruneVolumesRequest) -> PruneVolumesResponse:
    """Remove the unused volumes of a node (empty: this one)."""
    if not node_id:
        return await session.agent.PruneVolumes(request)
    return await session.volumes.PruneVolumes(PruneNodeVolumesRequest(node_id=node_id, request=request))
