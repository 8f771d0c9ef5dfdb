"""Calls to methods that a daemon or leader of an earlier release does not have. Does not import gRPC."""

from collections.abc import Awaitable
from typing import TypeVar

from flota.client.errors import status_of

T = TypeVar("T")


def is_unimplemented(error: BaseException) -> bool:
    """Whether a call failed because the other side does not have the method."""
    return status_of(error) == "UNIMPLEMENTED"


async def unless_unimplemented(call: Awaitable[T], default: T) -> T:
    """The call's response, or `default` if the other side does not have the method."""
    try:
        return await call
    except Exception as error:
        if not is_unimplemented(error):
            raise
        return default
