"""The leader's requests to the nodes' image stores. Registry lookups go through the worker on its own machine."""

from flota.manager.nodecalls.calls import NodeCalls
from flota.v1.local_pb2 import (
    GetSignaturesRequest,
    GetSignaturesResponse,
    KeepImageRequest,
    KeepImageResponse,
    ResolveImageRequest,
    ResolveImageResponse,
)


class WorkerRegistry:
    """Implements `operations.image_pins.Registry`."""

    def __init__(self, nodes: NodeCalls, node_id: str) -> None:
        self._nodes, self._node_id = nodes, node_id

    async def resolve(self, reference: str, registry_auth: str) -> ResolveImageResponse:
        request = ResolveImageRequest(reference=reference, registry_auth=registry_auth)
        return await self._nodes.ask(self._node_id, "/flota.v1.Agent/ResolveImage", request, ResolveImageResponse)

    async def signatures(self, reference: str, registry_auth: str) -> GetSignaturesResponse:
        request = GetSignaturesRequest(reference=reference, registry_auth=registry_auth)
        return await self._nodes.ask(self._node_id, "/flota.v1.Agent/GetSignatures", request, GetSignaturesResponse)


async def keep_image(nodes: NodeCalls, node_id: str, request: KeepImageRequest) -> KeepImageResponse:
    """Have a node copy an image from the others. Raises FlotaError."""
    return await nodes.ask(node_id, "/flota.v1.Agent/KeepImage", request, KeepImageResponse)
