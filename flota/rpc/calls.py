"""Calls of a gRPC server whose errors are FlotaErrors, also when gRPC drops a call because its channel was closed."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any, TypeVar

import grpc.aio

from flota.rpc.errors import Unavailable, error_from

T = TypeVar("T")


async def messages(call: Any, ended: str = "the server ended the stream") -> AsyncIterator[Any]:
    """The messages of a stream that does not end by itself. Raises FlotaError: Unavailable when it has `ended`."""
    try:
        async for message in call:
            yield message
    except grpc.aio.AioRpcError as error:
        raise error_from(error) from None
    except asyncio.CancelledError:
        _raise_if_dropped()
        raise
    raise Unavailable(ended)


async def reply(call: Awaitable[T]) -> T:
    """The answer to a call. Raises FlotaError."""
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise error_from(error) from None
    except asyncio.CancelledError:
        _raise_if_dropped()
        raise


def _raise_if_dropped() -> None:
    """A call that gRPC drops looks like our own task's cancellation. Raises Unavailable if it is not."""
    task = asyncio.current_task()
    if task is not None and not task.cancelling():
        raise Unavailable("the connection was closed") from None
