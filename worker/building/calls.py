"""The build calls of the Agent service."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from flota.base import conditions
from flota.rpc.errors import InvalidArgument
from flota.specs.images.image_ownership import BUILT_FOR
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

# Seconds without output after which the node reports a build as stalled. The build continues.
STALL_TIMEOUT = 600.0


async def _next_output(
    build: AsyncIterator[BuildImageMessage], options: BuildImageRequest.Options
) -> BuildImageMessage | None:
    subject = options.references[0] if options.references else "an image"
    cause = f"no output for {STALL_TIMEOUT / 60:g} minutes"
    if stack := options.labels.get(BUILT_FOR):
        cause += f"; the image is for stack {stack}"
    with conditions.during(conditions.Code.BUILD_STALLED, subject, cause, after=STALL_TIMEOUT):
        return await anext(build, None)


class BuildCalls(EventSource):
    """Mixin for the servicer, which has the Builder as `builder`."""

    builder: Builder

    async def BuildImage(
        self, requests: AsyncIterator[BuildImageRequest], context: Any
    ) -> AsyncIterator[BuildImageMessage]:
        """Raises InvalidArgument, Unsupported, FailedPrecondition (an instruction fails), and image pull errors."""
        parts = aiter(requests)
        first = await anext(parts, None)
        if first is None or not first.HasField("options"):
            raise InvalidArgument("options are missing: they come first, then the context")
        async with aclosing(self.builder.build(BuildSpec.of(first.options), parts)) as build:
            while (message := await _next_output(build, first.options)) is not None:
                if message.HasField("image"):
                    self.record_event("image", "build", message.image.id, name=message.image.id)
                yield message

    async def GetBuildCache(self, request: GetBuildCacheRequest, context: Any) -> GetBuildCacheResponse:
        """Size and last use of the build cache."""
        return await self.builder.cache_status()

    async def PruneBuildCache(self, request: PruneBuildCacheRequest, context: Any) -> PruneBuildCacheResponse:
        """Remove the build cache, except for entries that running builds use."""
        return PruneBuildCacheResponse(reclaimed_bytes=await self.builder.prune_cache())
