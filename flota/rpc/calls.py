"""Wrappers that turn a gRPC call's errors into FlotaErrors, including a call dropped by a closed channel."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any, TypeVar

import grpc.aio

from flota.rpc.errors import Unavailable, error_from

T = TypeVar("T")


async def messages(call: Any, ended: str = "the server ended the stream") -> AsyncIterator[Any]:
    """Yield the messages of an endless stream. Raises FlotaError, or Unavailable(`ended`) if the stream ends."""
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
    """Raise Unavailable if a CancelledError came from gRPC dropping the call, not from this task's cancellation."""
    task = asyncio.current_task()
    if task is not None and not task.cancelling():
        raise Unavailable("the connection was closed") from None
