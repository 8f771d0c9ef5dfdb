"""The leader's interface to nodes for volume moves: a protocol, and its implementation with RPCs."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from typing import Protocol

from google.protobuf.message import Message

from flota.base.background import cancel
from flota.base.pipe import Pipe
from flota.manager.nodecalls.calls import NodeCalls
from flota.rpc.errors import FailedPrecondition, FlotaError, PermissionDenied, Unavailable
from flota.specs.rules.images import same_registry
from flota.specs.services import task_images
from flota.specs.services.task_templates import expand
from flota.v1.objects_pb2 import Node, Task
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    AdoptCopyResponse,
    CheckTaskRequest,
    CheckTaskResponse,
    FetchImageRequest,
    FetchImageResponse,
    MeasureVolumesRequest,
    MeasureVolumesResponse,
    PassProgress,
    ReceiveVolumeMessage,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
    RetireVolumeResponse,
    SendVolumeRequest,
)

_SERVICE = "/flota.v1.VolumeTransfers/"
# Seconds to wait for the receiver's error after the sender has failed.
_RECEIVER_ERROR_TIMEOUT = 0.3

# Runs one copy pass, until the target confirms it. The argument is the pass's serial, which is 0 while tasks still run.
Pass = Callable[[int], AsyncIterator[PassProgress]]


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
        try:
            return await self._calls.ask(node_id, f"{_SERVICE}MeasureVolumes", request, MeasureVolumesResponse)
        except PermissionDenied:
            raise FailedPrecondition("its release cannot move volumes: upgrade flota there") from None

    async def check_task(self, node: Node, task: Task) -> CheckTaskResponse:
        request = CheckTaskRequest(mounts=task.spec.container.mounts, devices=task.spec.container.devices)
        for mount in request.mounts:
            mount.source = expand(mount.source, task, node)
            options = mount.volume_driver.options
            if "device" in options:
                options["device"] = expand(options["device"], task, node)
        if task.node_id == node.id:
            request.task_id = task.id
        return await self._calls.ask(node.id, f"{_SERVICE}CheckTask", request, CheckTaskResponse)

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

    @asynccontextmanager
    async def transfer(
        self, target_id: str, request: ReceiveVolumeRequest, bytes_per_second: int
    ) -> AsyncIterator[Pass]:
        orders: Pipe[bytes] = Pipe()
        async with (
            aclosing(self._calls.call(target_id, f"{_SERVICE}ReceiveVolume", _only(request))) as received,
            aclosing(self._calls.call(request.sender_node_id, f"{_SERVICE}SendVolume", aiter(orders))) as sent,
        ):
            peer = ReceiveVolumeMessage.FromString(await _next(received)).peer
            receiving = asyncio.create_task(_error_of(received), name=f"receiving {request.name}")

            async def one_pass(serial: int) -> AsyncIterator[PassProgress]:
                order = SendVolumeRequest(
                    name=request.name, peer=peer, bytes_per_second=bytes_per_second, epoch=request.epoch, serial=serial
                )
                await orders.put(order.SerializeToString())
                progress = PassProgress()
                while not progress.done:
                    try:
                        progress = PassProgress.FromString(await _next(sent))
                    except FlotaError as error:
                        await asyncio.wait([receiving], timeout=_RECEIVER_ERROR_TIMEOUT)
                        raise _cause(error, receiving.result() if receiving.done() else None) from None
                    yield progress

            try:
                yield one_pass
            finally:
                await cancel(receiving)


def images_of(task: Task) -> tuple[str, ...]:
    """Return the task's own image, and the images of its mounts and steps."""
    return tuple(task_images.images_of(task.spec))


def _cause(of_sender: FlotaError, of_receiver: FlotaError | None) -> FlotaError:
    """Combine the errors of both ends. Usually one end fails, and the other only sees the connection close."""
    is_echo = of_receiver is None or "closed the connection" in str(of_receiver) or str(of_receiver) in str(of_sender)
    return of_sender if is_echo else Unavailable(f"{of_sender}; at the target: {of_receiver}")


async def _only(message: Message) -> AsyncIterator[bytes]:
    yield message.SerializeToString()


async def _next(answers: AsyncGenerator[bytes, None]) -> bytes:
    if (answer := await anext(answers, None)) is None:
        raise Unavailable("a node has ended the transfer")
    return answer


async def _error_of(answers: AsyncGenerator[bytes, None]) -> FlotaError | None:
    try:
        async for _ in answers:
            pass
    except FlotaError as error:
        return error
    return None
