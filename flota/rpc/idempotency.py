"""Idempotent creates: a retried request creates only one object.

A response can be lost after the work was done, and an abandoned call can still be carried out later. The client
therefore puts an idempotency key into the call's metadata, and retries with the same key and request. The object's id
is derived from both, so any leader finds and returns the object of an earlier attempt. Without a key, each call creates
a new object.
"""

import asyncio
import time
from collections.abc import Callable
from contextvars import ContextVar
from hashlib import sha256
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import Message

from flota.rpc.errors import Undecided
from flota.rpc.trailers import ANSWERED_KEY, UNDECIDED_KEY, has_trailer
from flota.specs.ids import ID_LENGTH, base36, new_id

# The metadata key that carries a create call's idempotency key.
IDEMPOTENCY_KEY = "flota-repeat-key"
# The prefix of the error message for a mutating call whose connection broke.
LOST = "Lost the connection"
# Seconds for which a create is retried after its response was lost. An election takes about one second, and a process
# restart takes a few seconds.
_TIMEOUT = 5.0
_PAUSE = 0.1
# The path prefixes of the methods that get an idempotency key. The stack methods are included because each call creates
# a StackRun.
_WITH_KEY = tuple(f"/flota.v1.Control/{call}" for call in ("Create", "ApplyStack", "RollbackStack", "RemoveStack"))
_QUESTIONS = ("Get", "List", "Info", "Status", "Inspect", "Explain", "Plan", "Check", "Resolve", "Measure", "Top")
_current: ContextVar[str] = ContextVar("repeat key", default="")


def set_idempotency_key(key: str) -> None:
    """Used by the interceptor before it runs a handler."""
    _current.set(key)


def id_for(request: Message, otherwise: Callable[[], str]) -> str:
    """Return the new object's id: derived from the idempotency key and request, or else from `otherwise`."""
    key = _current.get()
    if not key:
        return otherwise()
    parts = (key.encode(), request.DESCRIPTOR.full_name.encode(), request.SerializeToString(deterministic=True))
    digest = sha256(b"".join(len(part).to_bytes(8) + part for part in parts)).digest()
    return base36(int.from_bytes(digest[:16]), ID_LENGTH)


class IdempotentCreates(grpc.aio.UnaryUnaryClientInterceptor):
    """Adds an idempotency key to every create, and retries it while its result is unknown.

    For other mutating calls whose connection broke, the error says that the change may have been made.
    """

    async def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        """Called by gRPC for each call."""
        method = client_call_details.method
        path = method.decode() if isinstance(method, bytes) else method
        if not path.startswith(_WITH_KEY):
            return await _explained(path, await continuation(client_call_details, request))
        metadata = [*(client_call_details.metadata or ()), (IDEMPOTENCY_KEY, new_id())]
        details = client_call_details._replace(metadata=grpc.aio.Metadata(*metadata))
        limit = 0.0
        lost: Any = None
        while True:
            call = await continuation(details, request)
            code = await call.code()
            if code != grpc.StatusCode.UNAVAILABLE:
                return call
            if _may_be_done(await call.trailing_metadata(), await call.details()):
                # Count from the first failure, not the first attempt: detecting an unreachable manager takes longer
                # than _TIMEOUT.
                limit = limit or time.monotonic() + _TIMEOUT
                lost = call
            # After a lost attempt, keep retrying: a later refusal does not show whether that attempt was carried out.
            if lost is None or time.monotonic() > limit:
                return await _explained(path, lost or call)
            await asyncio.sleep(_PAUSE)


async def _explained(path: str, call: Any) -> Any:
    """Return `call`. Raise AioRpcError instead if it is a mutating call that was sent but not answered."""
    if (code := await call.code()) == grpc.StatusCode.UNAVAILABLE:
        trailers, details = await call.trailing_metadata(), await call.details()
        is_change = not path.rpartition("/")[2].startswith(_QUESTIONS)
        if is_change and not has_trailer(trailers, ANSWERED_KEY) and _may_be_done(trailers, details):
            raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailers, f"{LOST} ({details}). {Undecided.perhaps}")
    return call


def _may_be_done(trailers: Any, details: str | None) -> bool:
    """Whether a call that failed with UNAVAILABLE may have taken effect, or may still take effect."""
    if has_trailer(trailers, ANSWERED_KEY):
        return has_trailer(trailers, UNDECIDED_KEY)
    return not (details or "").startswith("failed to connect to all addresses")
