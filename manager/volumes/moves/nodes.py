"""The leader's interface to nodes for volume moves: a protocol, and its implementation with RPCs."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.volumes.handover.needs import check_task
from flota.manager.volumes.handover.transfers import Pass, transfer
from flota.specs.rules.images import same_registry
from flota.specs.services import task_images
from flota.v1.objects_pb2 import Node, Task
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    AdoptCopyResponse,
    CheckTaskResponse,
    FetchImageRequest,
    FetchImageResponse,
    MeasureVolumesRequest,
    MeasureVolumesResponse,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
    RetireVolumeResponse,
)

_SERVICE = "/flota.v1.VolumeTransfers/"


class TransferNodes(Protocol):
    """The node operations for moves (see volume_transfers.proto). All methods raise FlotaError."""

    async def measure(self, node_id: str, names: list[str]) -> MeasureVolumesResponse:
        """Return the volumes' sizes and users, and the node's free space."""
        ...

    async def check_task(self, node: Node, task: Task) -> CheckTaskResponse:
        """Raises FailedPrecondition if the node lacks a path or a device that the task needs."""
        ...

    async def fetch_image(self, node_id: str, task: Task) -> None:
        """Returns when the node has the task's image, and the images that it mounts."""
        ...

    def transfer(
        self, target_id: str, request: ReceiveVolumeRequest, bytes_per_second: int
    ) -> AbstractAsyncContextManager[Pass]:
        """Open a transfer from the request's sender into the target's copy. The context's value runs one pass."""
        ...

    async def adopt(self, node_id: str, request: AdoptCopyRequest) -> str:
        """Turn the node's copy into the volume. Return the new name of an existing volume that had to be renamed."""
        ...

    async def retire(self, node_id: str, request: RetireVolumeRequest) -> None:
        """Turn the node's volume into a copy."""
        ...


class CalledTransferNodes:
    """Implements TransferNodes with NodeCalls. `credentials` returns a fresh registry login for an image, if any."""

    def __init__(self, calls: NodeCalls, credentials: Callable[[str], Awaitable[str]]) -> None:
        self._calls = calls
        self._credentials = credentials

    async def measure(self, node_id: str, names: list[str]) -> MeasureVolumesResponse:
        request = MeasureVolumesRequest(names=names)
        return await self._calls.ask(node_id, f"{_SERVICE}MeasureVolumes", request, MeasureVolumesResponse)

    async def check_task(self, node: Node, task: Task) -> CheckTaskResponse:
        return await check_task(self._calls, node, task)

    async def fetch_image(self, node_id: str, task: Task) -> None:
        container = task.spec.container
        for image in images_of(task):
            stored = container.registry_auth if same_registry(image, container.image) else ""
            request = FetchImageRequest(reference=image, registry_auth=await self._credentials(image) or stored)
            request.service_id = task.service_id
            await self._calls.ask(node_id, f"{_SERVICE}FetchImage", request, FetchImageResponse)

    async def adopt(self, node_id: str, request: AdoptCopyRequest) -> str:
        return (await self._calls.ask(node_id, f"{_SERVICE}AdoptCopy", request, AdoptCopyResponse)).set_aside_as

    async def retire(self, node_id: str, request: RetireVolumeRequest) -> None:
        await self._calls.ask(node_id, f"{_SERVICE}RetireVolume", request, RetireVolumeResponse)

    def transfer(
        self, target_id: str, request: ReceiveVolumeRequest, bytes_per_second: int
    ) -> AbstractAsyncContextManager[Pass]:
        return transfer(self._calls, target_id, request, bytes_per_second)


def images_of(task: Task) -> tuple[str, ...]:
    """Return the task's own image, and the images of its mounts and steps."""
    return tuple(task_images.images_of(task.spec))
