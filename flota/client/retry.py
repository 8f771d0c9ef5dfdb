"""Updates with optimistic locking: when the object has changed in the meantime, read it again and retry.

Only for changes that can be applied again to the new state (a role, a label, a token); for a whole new service spec the
user must decide.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")
_ATTEMPTS = 5


async def retry_on_conflict(once: Callable[[], Awaitable[T]]) -> T:
    """Run `once` (read, change, write), retrying on a version conflict. Raises the last conflict if all fail."""
    import grpc

    for _ in range(_ATTEMPTS - 1):
        try:
            return await once()
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.ABORTED:
                raise
    return await once()
