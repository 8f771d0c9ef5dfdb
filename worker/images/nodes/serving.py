"""Serves this node's images to other nodes: configurations, and layers as their original plain tars.

Managers decide whether a node may have an image. Concurrent reads and bandwidth are limited, because this node has
other work to do; a refused node asks another one, or retries.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing
from typing import Any

import structlog

from flota.rpc.auth.callers import Trust, current_caller
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import PermissionDenied, ResourceExhausted
from flota.rpc.servers import node_server
from flota.v1 import images_pb2_grpc
from flota.v1.image_references import ImageReference
from flota.v1.images_pb2 import (
    GetHeldImageRequest,
    GetHeldImageResponse,
    HeldImage,
    HeldImages,
    LayerPart,
    ReadLayerRequest,
)
from flota.worker.images.errors import ImageNotFound, as_api_errors
from flota.worker.images.index import ImageRecord
from flota.worker.images.index_store import IndexStore
from flota.worker.images.layers import Layers
from flota.worker.images.metrics import GIVEN
from flota.worker.images.saving import Images, Write, parts

_log = structlog.get_logger("images")
# Docker's swarm mode uses this port between nodes; the next ones are tried if it is taken.
PORT, _PORTS = 7946, 8
# Layers read at the same time, and bytes a second of all of them together.
_AT_ONCE = 8
_RATE = 64 << 20
_GRACE = 0.5
# Seconds for which a manager's permission is cached.
_ALLOWED = 30.0
# Asks managers whether a node may have an image. Raises FlotaError.
Access = Callable[[str, str], Awaitable[bool]]


class SharedImages:
    """Reads the images in `index`; `saving` recreates the tars of their layers."""

    def __init__(self, index: IndexStore, layers: Layers, saving: Images) -> None:
        self._index = index
        self._layers = layers
        self._saving = saving
        self._threads = ThreadPoolExecutor(_AT_ONCE, "giving")

    async def stop(self) -> None:
        """Wait until no layer is being read."""
        # A thread in the middle of a layer needs the event loop to finish.
        await asyncio.get_running_loop().run_in_executor(None, self._threads.shutdown)

    def held(self) -> list[HeldImage]:
        """All images that can be served."""
        catalogue = self._index.catalogue
        found = []
        for image_id, record in catalogue.index.images.items():
            if not record.removed and all(catalogue.index.layers[one].has_recipe for one in record.layers):
                known = catalogue.describe(image_id)
                digests = filter(None, (record.index, record.manifest)) if record.pulled else ()
                tags = sorted(unregistered_tags(image_id, record))
                held = HeldImage(id=image_id, tags=tags, platform=known.platform, digests=digests)
                held.copied = record.is_copy(image_id)
                if known.HasField("created_at"):
                    held.created_at.CopyFrom(known.created_at)
                found.append(held)
        return found

    def describe(self, image_id: str) -> GetHeldImageResponse:
        """Raises ImageNotFound, Internal (it is damaged)."""
        index = self._index.catalogue.index
        if image_id not in index.images:
            raise ImageNotFound(f"no such image: {image_id}")
        record = index.images[image_id]
        return GetHeldImageResponse(
            configuration=self._index.configuration(image_id),
            layer_sizes=[index.layers[one].tar_size for one in record.layers],
            manifests=[self._index.manifest(one) for one in (record.index, record.manifest) if one and record.pulled],
        )

    def has(self, image_id: str, diff_id: str) -> bool:
        """Whether the image has this layer."""
        index = self._index.catalogue.index
        record = index.images.get(image_id)
        return record is not None and any(index.layers[one].diff_id == diff_id for one in record.layers)

    async def layer(self, diff_id: str, offset: int) -> AsyncGenerator[bytes, None]:
        """A layer's plain tar from `offset` on. Raises ImageNotFound, FailedPrecondition (it cannot be made again)."""
        layers = self._index.catalogue.index.layers
        chain_id = next((one for one, layer in layers.items() if layer.diff_id == diff_id and layer.has_recipe), None)
        if chain_id is None:
            raise ImageNotFound(f"no such layer: {diff_id}")
        layer = layers[chain_id]
        with self._layers.pinned([chain_id]), as_api_errors():
            # The caller may disconnect in the middle.
            async with aclosing(
                parts(lambda write: self._saving.layer(layer, _from(offset, write)), self._threads)
            ) as reading:
                async for part in reading:
                    yield part


class NodeImages(images_pb2_grpc.NodeImagesServicer):
    """The gRPC service that other nodes call. `rate` is in bytes a second."""

    def __init__(self, giving: SharedImages, access: Access, rate: float = _RATE, at_once: int = _AT_ONCE) -> None:
        self._fetches = giving
        self._access = access
        # Node and image → when the cached permission expires.
        self._allowed: dict[tuple[str, str], float] = {}
        self._rate = rate
        self._places = at_once
        # When the data sent so far would be through at that rate.
        self._busy_until = 0.0

    async def GetHeldImage(self, request: GetHeldImageRequest, context: Any) -> GetHeldImageResponse:
        """Raises PermissionDenied, ImageNotFound, Internal, and what `access` raises."""
        await self._check(request.id)
        return self._fetches.describe(request.id)

    async def ReadLayer(self, request: ReadLayerRequest, context: Any) -> AsyncGenerator[LayerPart, None]:
        """Raises like GetHeldImage, and FailedPrecondition, ResourceExhausted (busy with other nodes)."""
        await self._check(request.image_id)
        if not self._fetches.has(request.image_id, request.diff_id):
            raise ImageNotFound(f"image {request.image_id} has no layer {request.diff_id} here")
        if not self._places:
            raise ResourceExhausted("this node gives images to as many as it can at the moment")
        self._places -= 1
        try:
            async with aclosing(self._fetches.layer(request.diff_id, request.offset)) as reading:
                async for part in reading:
                    await self._pause(len(part))
                    yield LayerPart(data=part)
                    GIVEN.inc(len(part))
        finally:
            self._places += 1

    async def _check(self, image_id: str) -> None:
        """Ask managers whether the caller may have the image: a removed node's certificate stays valid for weeks."""
        caller, now = current_caller().node_id, asyncio.get_running_loop().time()
        if self._allowed.get((caller, image_id), 0.0) > now:
            return
        if not await self._access(caller, image_id):
            raise PermissionDenied(f"node {caller} needs no image {image_id}")
        self._allowed = {one: until for one, until in self._allowed.items() if until > now}
        self._allowed[caller, image_id] = now + _ALLOWED

    async def _pause(self, size: int) -> None:
        now = asyncio.get_running_loop().time()
        wait = self._busy_until - now
        self._busy_until = max(now, self._busy_until) + size / self._rate
        if wait > 0:
            await asyncio.sleep(wait)


async def serve(giving: SharedImages, identity: Identity, host: str, access: Access, stack: AsyncExitStack) -> int:
    """Serve images to other nodes at `host` until `stack` closes; the port, or 0 if all ports are taken."""
    shown = Trust(identity.root_pem)

    def trust() -> Trust:
        # The same object while the root is unchanged, so that certificates already checked are not checked again.
        nonlocal shown
        if identity.root_pem != shown.root_pem:
            shown = Trust(identity.root_pem)
        return shown

    for port in range(PORT, PORT + _PORTS):
        try:
            server = node_server(identity, trust, f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
        except OSError as error:
            _log.debug("no images are given there", port=port, reason=str(error))
            continue
        images_pb2_grpc.add_NodeImagesServicer_to_server(NodeImages(giving, access), server)
        await server.start()
        stack.push_async_callback(server.stop, _GRACE)
        return port
    _log.warning("not serving images to other nodes: its ports are in use", first=PORT, last=PORT + _PORTS - 1)
    return 0


def report(giving: SharedImages, port: int) -> HeldImages:
    """The report to managers of the images that this node serves."""
    return HeldImages(port=port, images=giving.held() if port else ())


def unregistered_tags(image_id: str, record: ImageRecord) -> set[str]:
    """The tags of an image that did not come from a registry."""
    if not record.pulled:
        return set(record.tags)
    # An image from another node has its id where others have a registry's digest.
    named = {name for name, _, digest in (one.partition("@") for one in record.digests) if digest != image_id}
    return {tag for tag in record.tags if ImageReference.parse(tag).name not in named}


def _from(offset: int, write: Write) -> Write:
    """Skip the bytes before `offset`."""
    left = offset

    def write_rest(data: bytes) -> None:
        nonlocal left
        passed = min(left, len(data))
        left -= passed
        if passed < len(data):
            write(data[passed:])

    return write_rest
