"""Receives the stacks that clients send in parts, within one limit of memory for all of them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from flota.manager.access.permissions import check_stack
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import InvalidArgument, ResourceExhausted
from flota.stacks.model import MAX_OBJECTS, MAX_REQUEST_BYTES
from flota.v1.stack_pb2 import ApplyStackRequest, PlanStackRequest

# Seconds. A client that has stopped sending, or sends a trickle, must not keep its share of the limit.
_PART_TIMEOUT, _UPLOAD_TIMEOUT = 120.0, 1800.0


class Uploads:
    """Counts the bytes of the uploads that are being received, planned or accepted."""

    def __init__(self) -> None:
        self._held = 0

    @asynccontextmanager
    async def completed[R: (PlanStackRequest, ApplyStackRequest)](
        self, request: R, parts: AsyncIterator[R]
    ) -> AsyncIterator[None]:
        """Add the objects in the later parts to a request, and count them until the block ends.

        Raises PermissionDenied, InvalidArgument, ResourceExhausted.
        """
        check_stack(current_caller(), request.name)
        size, received, spec = 0, 0, request.input.spec
        deadline = asyncio.get_running_loop().time() + _UPLOAD_TIMEOUT
        try:
            while (part := await _next_part(parts)) is not None:
                if asyncio.get_running_loop().time() >= deadline:
                    raise InvalidArgument(f"stack {request.name} has not arrived within {_UPLOAD_TIMEOUT:g} seconds")
                added = part.ByteSize()
                size, received, self._held = size + added, received + 1, self._held + added
                if size > MAX_REQUEST_BYTES:
                    raise ResourceExhausted(f"stack {request.name} has more than {MAX_REQUEST_BYTES >> 20} MiB")
                if self._held > MAX_REQUEST_BYTES:
                    raise ResourceExhausted("the leader is busy with other large stacks: try again when they are done")
                spec.MergeFrom(part.input.spec)
                # An empty object takes two bytes in a request, and far more in memory.
                if len(spec.services) + len(spec.networks) + len(spec.secrets) + len(spec.configs) > MAX_OBJECTS:
                    raise ResourceExhausted(f"stack {request.name} has more than {MAX_OBJECTS:,} objects")
            if received != request.input.later_parts:
                # A stream also ends when its client is cut off, and a deploy of half a stack would prune the rest.
                raise InvalidArgument(f"the request has {received} of its {request.input.later_parts} later parts")
            yield
        finally:
            self._held -= size


async def _next_part[R](parts: AsyncIterator[R]) -> R | None:
    try:
        async with asyncio.timeout(_PART_TIMEOUT):
            return await anext(parts, None)
    except TimeoutError:
        raise InvalidArgument(f"no part of the stack has arrived for {_PART_TIMEOUT:g} seconds") from None
