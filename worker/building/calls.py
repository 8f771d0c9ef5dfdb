"""The build calls of the Agent service."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from flota.rpc.errors import InvalidArgument
from flota.v1.local_pb2 import (
    BuildImageMessage,
    BuildImageRequest,
    GetBuildCacheRequest,
    GetBuildCacheResponse,
    PruneBuildCacheRequest,
    PruneBuildCacheResponse,
)
from flota.worker.building.builder import Builder, BuildSpec
from flota.worker.engine_events import EventSource


class BuildCalls(EventSource):
    """Mixin for the servicer, which has the Builder as `builder`."""

    builder: Builder

    async def BuildImage(
        self, requests: AsyncIterator[BuildImageRequest], context: Any
    ) -> AsyncIterator[BuildImageMessage]:
        """Raises InvalidArgument, Unsupported, FailedPrecondition (an instruction fails), and what pulling does."""
        parts = aiter(requests)
        first = await anext(parts, None)
        if first is None or not first.HasField("options"):
            raise InvalidArgument("options are missing: they come first, then the context")
        async with aclosing(self.builder.build(BuildSpec.of(first.options), parts)) as build:
            async for message in build:
                if message.HasField("image"):
                    self.record_event("image", "build", message.image.id, name=message.image.id)
                yield message

    async def GetBuildCache(self, request: GetBuildCacheRequest, context: Any) -> GetBuildCacheResponse:
        """Size and last use of the build cache."""
        return await self.builder.cache_status()

    async def PruneBuildCache(self, request: PruneBuildCacheRequest, context: Any) -> PruneBuildCacheResponse:
        """What running builds use stays."""
        return PruneBuildCacheResponse(reclaimed_bytes=await self.builder.prune_cache())
