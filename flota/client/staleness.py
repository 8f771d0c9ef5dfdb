"""Stale reads (flota.rpc.staleness): requests them, and reports an answer that is stale."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc.aio

from flota.rpc.staleness import CONSISTENCY_KEY, stale_reason


class StaleWarning(grpc.aio.UnaryUnaryClientInterceptor):
    """Reports the first answer whose trailing metadata marks it as stale."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._said = False

    async def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        """Called by gRPC for each call."""
        call = await continuation(client_call_details, request)
        reason = stale_reason(await call.trailing_metadata())
        if reason and not self._said:
            self._said = True
            self._report(reason)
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
