"""Runs a call's handler: reads the request, and turns typed errors into statuses.

No request is decoded before its caller is authenticated: a small one can become large in memory. A defect becomes
INTERNAL with one line for the caller and the trace in the log.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
import grpc.aio
import structlog
from google.protobuf.message import DecodeError, Message

from flota.rpc.auth.callers import Caller, current_caller, set_caller
from flota.rpc.channels import MAX_MESSAGE_BYTES
from flota.rpc.contract import Method
from flota.rpc.errors import FlotaError, InvalidArgument, PermissionDenied, ResourceExhausted, TurnedAway, Undecided
from flota.rpc.forward import REQUEST_ID_KEY, Handler, kind_of, rpc_handler
from flota.rpc.idempotency import IDEMPOTENCY_KEY, set_idempotency_key
from flota.rpc.staleness import begin_answer, stale_metadata
from flota.rpc.trailers import trailers_of
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.ids import new_id

_log = structlog.get_logger("rpc")

# gRPC's limit in bytes for one request from another machine, which it reads before the caller is authenticated: Raft's
# messages come in batches (8 MiB and one more), answers of nodes are long lists.
LARGEST_TAKEN = 16 << 20
# The limit for decoding one, by service.
_LARGEST = 4 << 20
_LARGEST_OF = {"RaftTransport": LARGEST_TAKEN, "NodeCalls": LARGEST_TAKEN}

# Called when a call begins; returns a function that is called at its end with the error, or nothing.
Audit = Callable[[Method, Caller, object], Callable[[str], None]]
# Raises PermissionDenied for a request that its caller may not make.
Permit = Callable[[Caller, Message], None]
Check = Callable[[Method, Any, dict[str, Any]], Caller]


@dataclass(frozen=True)
class Encoded:
    """A handler's answer that is encoded already: a long list, in parts."""

    data: bytes


def encode(handler: Any, answer: Any) -> bytes:
    """The bytes of what `handler` answered."""
    data: bytes = answer.data if isinstance(answer, Encoded) else handler.response_serializer(answer)
    return data


async def _fail(context: Any, method: Method, error: Exception) -> None:
    if isinstance(error, FlotaError):
        await context.abort(error.code, str(error), trailers_of(error))
    _log.exception("call failed", method=method.path)
    await context.abort(grpc.StatusCode.INTERNAL, f"{type(error).__name__}: {error}")


def guarded(
    method: Method,
    handler: Any,
    check: Check,
    metadata: dict[str, Any],
    audit: Audit,
    permit: Permit,
    *,
    stale: str = "",
    retried: bool = False,
) -> Handler:
    """`handler` wrapped with the caller's identity, request id, log line and error statuses.

    `stale`: why its answer may be old. `retried`: the caller retries when it is turned away.
    """
    behaviour = getattr(handler, kind_of(method))

    def read(request: bytes) -> Any:
        if handler.request_deserializer is None:
            # It is forwarded unchanged.
            return request
        local = current_caller().kind == Kind.CALLER_LOCAL
        most = MAX_MESSAGE_BYTES if local else _LARGEST_OF.get(method.service, _LARGEST)
        if len(request) > most:
            raise ResourceExhausted(f"a request to {method.path} has {len(request)} bytes: {most} are allowed")
        try:
            return handler.request_deserializer(request)
        except DecodeError:
            raise InvalidArgument(f"a request to {method.path} cannot be read") from None

    async def read_all(requests: AsyncIterator[bytes]) -> AsyncIterator[Any]:
        async for request in requests:
            yield read(request)

    def begin(request: Any) -> tuple[Any, Callable[[str], None]]:
        """The handler's request, and the function to call at its end."""
        if method.client_streams:
            return read_all(request), audit(method, current_caller(), None)
        message = read(request)
        end = audit(method, current_caller(), message)
        try:
            permit(current_caller(), message)
        except PermissionDenied as error:
            end(str(error))
            raise
        return message, end

    def enter(context: Any) -> None:
        set_caller(check(method, context, metadata))
        set_idempotency_key(metadata.get(IDEMPOTENCY_KEY, ""))
        structlog.contextvars.clear_contextvars()
        structlog.contextvars.bind_contextvars(request_id=metadata.get(REQUEST_ID_KEY) or new_id()[:12])

    async def answer_one(request: Any, context: Any) -> Any:
        start = time.monotonic()
        made = begin_answer(stale)
        try:
            enter(context)
            given, end = begin(request)
            try:
                result = await behaviour(given, context)
            except FlotaError as error:
                if not isinstance(error, TurnedAway):
                    end(str(error))
                raise
            end("")
        except grpc.aio.AbortError:
            raise
        except (TurnedAway, Undecided) as error:
            if retried:
                raise
            return await _fail(context, method, error)
        except Exception as error:  # noqa: BLE001 - the last gate before the wire
            return await _fail(context, method, error)
        if made.stale:
            context.set_trailing_metadata(stale_metadata(made.stale))
        _log.debug("call", method=method.path, seconds=round(time.monotonic() - start, 4))
        return result

    async def answer_many(request: Any, context: Any) -> AsyncIterator[Any]:
        made = begin_answer()
        try:
            enter(context)
            given, end = begin(request)
            # Streams, such as a shell in a container, are noted as successful when they begin.
            end("")
            async for message in behaviour(given, context):
                yield message
            if made.stale:
                context.set_trailing_metadata(stale_metadata(made.stale))
        except grpc.aio.AbortError:
            raise
        except Exception as error:  # noqa: BLE001 - the last gate before the wire
            await _fail(context, method, error)

    serializer = partial(encode, handler) if handler.response_serializer is not None else None
    return rpc_handler(method, answer_one, answer_many, None, serializer)
