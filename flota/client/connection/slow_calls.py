"""A client interceptor that tells the user when a call waits for the managers' disks."""

import asyncio
from collections.abc import Callable
from typing import Any

import grpc.aio

from flota.base.deadlines import COMMAND_NOTICE_DELAY
from flota.client.connection.staleness import PROBE
from flota.rpc.staleness import CONSISTENCY_KEY, STALE
lazy from flota.v1.control_pb2 import GetSlowDisksRequest
lazy from flota.v1.control_pb2_grpc import ControlStub

_CONTROL = "/flota.v1.Control/"
# Any manager answers a stale read, even while there is no leader.
_METADATA = (PROBE, (CONSISTENCY_KEY, STALE))


class SlowDiskNotice(grpc.aio.UnaryUnaryClientInterceptor):
    """Asks the manager on `channel()` why a call takes long, and calls `warn` once if slow disks are the reason."""

    def __init__(self, channel: Callable[[], grpc.aio.Channel], warn: Callable[[str], None]) -> None:
        self._channel = channel
        self._warn = warn
        self._has_warned = False

    async def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        """Called by gRPC for each call."""
        method = client_call_details.method
        path = method.decode() if isinstance(method, bytes) else method
        if not path.startswith(_CONTROL) or PROBE in tuple(client_call_details.metadata or ()):
            return await continuation(client_call_details, request)
        explaining = asyncio.create_task(self._explain())
        try:
            call = await continuation(client_call_details, request)
            await call.code()
            return call
        finally:
            explaining.cancel()

    async def _explain(self) -> None:
        while not self._has_warned:
            await asyncio.sleep(COMMAND_NOTICE_DELAY)
            try:
                response = await ControlStub(self._channel()).GetSlowDisks(GetSlowDisksRequest(), metadata=_METADATA)
            except grpc.aio.AioRpcError, grpc.aio.UsageError:
                # The slow call itself reports the error.
                return
            if response.description and not self._has_warned:
                self._has_warned = True
                self._warn(f"waiting for a slow disk on {response.description}")
