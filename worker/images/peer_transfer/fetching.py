"""Fetches images from other nodes: the leader says which nodes have one, and this node asks them directly.

Everything is verified: a configuration against its id, a layer against the configuration; on a mismatch another node is
asked. A partly received layer is kept, and continued from another node.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

import grpc.aio

from flota.rpc.auth.identity import Identity
from flota.rpc.channels import peer_channel
from flota.rpc.errors import FlotaError, ResourceExhausted, Unavailable, error_from
from flota.v1.images_pb2 import (
    ClaimLayerRequest,
    ClaimLayerResponse,
    GetHeldImageRequest,
    GetHeldImageResponse,
    GetImageHoldersRequest,
    GetImageHoldersResponse,
    ReadLayerRequest,
)
from flota.v1.images_pb2_grpc import NodeImagesStub
from flota.v1.node_reach import WayTo, as_advertised
from flota.worker.images.archives import digest_of
from flota.worker.images.errors import BadImage
from flota.worker.images.peer_transfer.offers import proven_manifest
from flota.worker.images.registry.partial_blobs import Part, PartialBlobs

if TYPE_CHECKING:
    from flota.v1.images_pb2_grpc import NodeImagesAsyncStub
    from flota.worker.images.registry.fetching import Note

Holder = GetImageHoldersResponse.Holder
# Calls to the leader. They raise FlotaError.
Find = Callable[[GetImageHoldersRequest], Awaitable[GetImageHoldersResponse]]
Claim = Callable[[ClaimLayerRequest], Awaitable[ClaimLayerResponse]]

# Seconds without a byte after which this node gives up: when the others fail, and when they are busy.
_TIMEOUT, _LONG_TIMEOUT = 15.0, 300.0
# Seconds for one answer, and between retries.
_ANSWER_LIMIT = 20.0
_PAUSE = 0.5
# Largest layer, in bytes.
_LARGEST_LAYER = 256 << 30


class NodesUnavailable(Unavailable):
    """Other nodes have the image, but it cannot be copied from them. The message is for users."""


class OtherNodes:
    """The other nodes of this node's cluster."""

    def __init__(self, identity: Identity, find: Find, claim: Claim, way_to: WayTo = as_advertised) -> None:
        self._way_to = way_to
        self._identity = identity
        self._find = find
        self._claim = claim

    async def find(self, reference: str, *, or_pulled: bool = False) -> GetImageHoldersResponse | None:
        """The nodes that have an image, by id, digest or name:tag; None when no manager answers, or only one of an
        older release. With `or_pulled` a tag also means what nodes have pulled by it.
        """
        try:
            return await self._find(GetImageHoldersRequest(reference=reference, or_pulled=or_pulled))
        except FlotaError:
            return None

    async def claim(self, request: ClaimLayerRequest) -> Sequence[Holder]:
        """The nodes to ask for a layer; none when no manager answers, or only one of an older release."""
        try:
            return (await self._claim(request)).sources
        except FlotaError:
            return ()

    def peers(self) -> "Peers":
        """Connections to other nodes, which the caller must close."""
        return Peers(self._identity, self._way_to)

    @asynccontextmanager
    async def source(self, reference: str, image_id: str, *, or_pulled: bool = False) -> "AsyncIterator[Source]":
        """Access to an image that `find` has found, for as long as the block lasts."""
        async with aclosing(self.peers()) as peers:
            yield Source(reference, image_id, peers, partial(self.find, or_pulled=or_pulled), or_pulled)


class Peers:
    """One connection to each node that is asked."""

    def __init__(self, identity: Identity, way_to: WayTo) -> None:
        self._way_to = way_to
        self._identity = identity
        self._channels: dict[str, grpc.aio.Channel] = {}

    def stub(self, holder: Holder) -> "NodeImagesAsyncStub":
        """The node's service."""
        advertised, _, port = holder.address.rpartition(":")
        host = self._way_to(holder.node_id, advertised.strip("[]"))
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if address not in self._channels:
            self._channels[address] = peer_channel(self._identity, address, holder.node_id)
        return NodeImagesStub(self._channels[address])

    async def aclose(self) -> None:
        """Close the connections."""
        for channel in self._channels.values():
            await channel.close()


class Source:
    """The nodes that have one image. With `or_pulled`, a tag may be a registry's."""

    def __init__(
        self,
        reference: str,
        image_id: str,
        peers: Peers,
        find: Callable[[str], Awaitable[GetImageHoldersResponse | None]],
        or_pulled: bool,
    ) -> None:
        self._reference = reference
        self._id = image_id
        self._stub = peers.stub
        self._find = find
        self._or_pulled = or_pulled
        self._holders: list[Holder] = []

    async def describe(self) -> GetHeldImageResponse:
        """The original configuration and the sizes of the layers; for a registry's digest also the manifests that lead
        from it to this image. Raises NodesUnavailable.
        """
        attempts = _Attempts(self._id)
        while True:
            holder = await self._holder(attempts)
            try:
                async with asyncio.timeout(_ANSWER_LIMIT):
                    answer = await self._stub(holder).GetHeldImage(GetHeldImageRequest(id=self._id))
            except (grpc.aio.AioRpcError, TimeoutError) as error:
                await attempts.failed(holder, error)
                continue
            by_registry = self._reference.startswith("sha256:") and self._reference != self._id
            # With its manifests, the copy of a pulled image is known as the registry's, and does not hide a newer one.
            by_tag = self._or_pulled and not self._reference.startswith("sha256:") and len(answer.manifests) > 0
            digest = self._reference if by_registry else digest_of(answer.manifests[0]) if by_tag else ""
            # The digest may be that of the manifest, where the other node has pulled it through an index.
            digests = [digest_of(one) for one in answer.manifests]
            del answer.manifests[: digests.index(digest) if digest in digests else None]
            if digest_of(answer.configuration) == self._id and (
                not digest or _leads(answer.manifests, digest, self._id)
            ):
                return answer
            await attempts.failed(holder, Unavailable("what it gives is another image"))

    async def layer(self, partial_blobs: PartialBlobs, digest: str, size: int, note: "Note") -> None:
        """Fetch a layer into `partial_blobs`, where the caller holds it. Raises NodesUnavailable, OSError."""
        async with partial_blobs.writing(digest) as part:
            if not partial_blobs.proved(digest):
                await self._fetch(digest, size, part, note)
                partial_blobs.prove(digest)

    async def _fetch(self, digest: str, size: int, part: Part, note: "Note") -> None:
        attempts = _Attempts(self._id)
        while True:
            holder, before = await self._holder(attempts), part.size
            try:
                await self._read(holder, digest, size, part, note)
                if part.digest == digest:
                    return
                await part.empty()
                await attempts.failed(holder, Unavailable(f"layer {digest} is damaged there"))
            except (grpc.aio.AioRpcError, TimeoutError) as error:
                if part.size > before:
                    attempts = _Attempts(self._id)
                await attempts.failed(holder, error)

    async def _read(self, holder: Holder, digest: str, size: int, part: Part, note: "Note") -> None:
        """Read the missing rest of a layer, and not a byte more."""
        size = min(size, _LARGEST_LAYER)
        if part.size > size:
            await part.empty()
        call = self._stub(holder).ReadLayer(ReadLayerRequest(image_id=self._id, diff_id=digest, offset=part.size))
        try:
            answers = aiter(call)
            while part.size < size:
                async with asyncio.timeout(_ANSWER_LIMIT):
                    answer = await anext(answers, None)
                if answer is None:
                    return
                await part.add(answer.data[: size - part.size])
                note(part.size, "")
        finally:
            call.cancel()

    async def _holder(self, attempts: "_Attempts") -> Holder:
        """A random node that has not failed yet in this round. Raises NodesUnavailable."""
        while True:
            left = [one for one in self._holders if one.node_id not in attempts.passed]
            if left:
                # Random, so that layers are fetched from several nodes.
                return random.choice(left)
            if attempts.passed:
                # All have failed, perhaps at once.
                await asyncio.sleep(_PAUSE * random.uniform(0.1, 0.2))
            attempts.passed.clear()
            # Other nodes may have the image by now.
            found = await self._find(self._reference)
            self._holders = list(found.holders) if found is not None and found.id == self._id else []
            if not self._holders:
                await attempts.failed(None, Unavailable("no node that has it can be reached"))


def _leads(manifests: Sequence[bytes], digest: str, image_id: str) -> bool:
    """Whether a registry's digest leads to the image: it is that of its manifest, or of an index that names it."""
    with suppress(BadImage):
        manifest = proven_manifest(manifests, digest)
        return manifest is not None and manifest.config == image_id
    return False


class _Attempts:
    """The failures since the last byte was received."""

    def __init__(self, image_id: str) -> None:
        self._id = image_id
        self._began = asyncio.get_running_loop().time()
        # Nodes that have failed in this round.
        self.passed: set[str] = set()

    async def failed(self, holder: Holder | None, error: BaseException) -> None:
        """Note a failure and wait before the next try. Raises NodesUnavailable when the time is up."""
        said = error_from(error) if isinstance(error, grpc.aio.AioRpcError) else error
        busy = isinstance(said, ResourceExhausted)
        if asyncio.get_running_loop().time() - self._began > (_LONG_TIMEOUT if busy else _TIMEOUT):
            where = f"node {holder.node_id} ({holder.address}): " if holder is not None else ""
            words = str(said) or f"no answer within {_ANSWER_LIMIT:g} s"
            raise NodesUnavailable(f"image {self._id} is only on other nodes, which do not serve it: {where}{words}")
        if holder is not None:
            self.passed.add(holder.node_id)
        await asyncio.sleep(_PAUSE * random.uniform(0.5, 1.0) if busy or holder is None else 0)
