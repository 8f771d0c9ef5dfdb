"""Client interceptors that request a read consistency and report stale responses (see flota.rpc.staleness)."""

from collections.abc import Callable
from typing import Any

import grpc.aio

from flota.rpc.staleness import CONSISTENCY_KEY, stale_reason

# Metadata that marks a call whose caller checks for staleness itself.
PROBE = ("flota-probe", "1")


class StaleWarning(grpc.aio.UnaryUnaryClientInterceptor):
    """Calls `report` for each stale response, and `doubt` for each stale or unavailable one."""

    def __init__(self, report: Callable[[str], None], doubt: Callable[[], None]) -> None:
        self._report, self._doubt = report, doubt

    async def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        """Called by gRPC for each call."""
        call = await continuation(client_call_details, request)
        if PROBE not in tuple(client_call_details.metadata or ()):
            if reason := stale_reason(await call.trailing_metadata()):
                self._report(reason)
            if reason or await call.code() == grpc.StatusCode.UNAVAILABLE:
                self._doubt()
        return call


class Consistency(grpc.aio.UnaryUnaryClientInterceptor):
    """Adds the requested consistency to every call (`--consistency`)."""

    def __init__(self, wanted: str) -> None:
        self._wanted = wanted

    async def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        """Called by gRPC for each call."""
        metadata = [*(client_call_details.metadata or ()), (CONSISTENCY_KEY, self._wanted)]
        return await continuation(client_call_details._replace(metadata=grpc.aio.Metadata(*metadata)), request)
