"""Asks the nodes before a deploy whether their Docker has the stack's volumes, or runs it with newer data."""

import asyncio
from contextlib import suppress

import grpc

from flota.client.errors import Refused
from flota.client.stacks.inventory import services_of
from flota.specs.findings import Finding
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes import hand_backs
from flota.specs.volumes.claims import claims_of
from flota.v1.control_pb2 import ListNodesRequest
from flota.v1.local_pb2 import ListVolumesRequest
from flota.v1.types_pb2 import NodeState
lazy from flota.client import volume_data
lazy from flota.client.session import Session
lazy from flota.stacks.model import Stack
lazy from flota.v1.objects_pb2 import Node
lazy from flota.v1.types_pb2 import Volume
lazy from flota.v1.volumes_pb2 import ListNodeVolumesRequest

_MAX_CONCURRENT = 32


async def check_not_handed_back(session: Session, name: str) -> None:
    """Raise Refused if Docker runs the project again after a hand-back. Unreachable nodes are skipped."""
    running: list[str] = []

    async def ask(node: Node) -> None:
        # `names` only keeps the answer short.
        request = ListNodeVolumesRequest(node_id=node.id, request=ListVolumesRequest(names=[name], project=name))
        with suppress(grpc.aio.AioRpcError):
            if (await session.volumes.ListVolumes(request)).docker_runs_project:
                running.append(node_name(node))

    with suppress(TimeoutError, grpc.aio.AioRpcError):
        async with asyncio.timeout(hand_backs.TIMEOUT):
            nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
            asked = hand_backs.nodes_to_ask(nodes, name, has_services=bool(await services_of(session, name)))
            await asyncio.gather(*map(ask, asked))
    if running:
        raise Refused(hand_backs.refusal(name, min(running)))


async def left_in_docker(session: Session, stack: Stack) -> list[Finding]:
    """Return a warning for each new or empty volume of the stack that Docker has. Unreachable nodes are skipped."""
    mounts = (mount for spec in stack.services for mount in claims_of(spec).volumes.mounts)
    names = {mount.source for mount in mounts if not mount.volume_driver.options and "{{" not in mount.source}
    if not names:
        return []
    holders: dict[str, list[str]] = {}
    limit = asyncio.Semaphore(_MAX_CONCURRENT)

    async def ask(node: Node) -> None:
        request = ListVolumesRequest(names=sorted(names), asks_docker=True)
        with suppress(grpc.aio.AioRpcError):
            async with limit:
                answer = await session.volumes.ListVolumes(ListNodeVolumesRequest(node_id=node.id, request=request))
            for volume in answer.volumes:
                if not await _awaits_data(session, node, volume):
                    names.discard(volume.name)
            for name in answer.held_by_docker:
                holders.setdefault(name, []).append(node_name(node))

    with suppress(TimeoutError, grpc.aio.AioRpcError):
        async with asyncio.timeout(hand_backs.TIMEOUT):
            nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
            names -= {volume.name for node in nodes for volume in node.description.volumes if not volume.is_empty}
            ready = [node for node in nodes if node.status.state == NodeState.NODE_STATE_READY]
            await asyncio.gather(*map(ask, ready if names else ()))
    return [_warning(name, min(holders[name])) for name in sorted(names & holders.keys())]


async def _awaits_data(session: Session, node: Node, volume: Volume) -> bool:
    """Whether an existing volume is empty but for an image's files, and neither deployed nor imported."""
    # A volume that has just been imported may still be missing from its node's description.
    is_empty = any(reported.name == volume.name and reported.is_empty for reported in node.description.volumes)
    if not is_empty or volume.services:
        return False
    with suppress(grpc.aio.AioRpcError):
        state = await volume_data.import_state(session, volume.name, node_id=node.id)
        return state.has_only_seed or not (state.has_data or state.source)
    return True


def _warning(volume: str, node: str) -> Finding:
    return Finding(
        f"volume {volume} starts empty, but Docker on {node} has a volume of that name",
        remedy="to keep its data, use `flota stack deploy --take-over` on that node, or `flota volume import`",
        key="volumes",
    )
