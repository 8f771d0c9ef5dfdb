"""Runs a call's handler: decodes the request, and turns typed errors into statuses.

No request is decoded before its caller is authenticated, because a small request can become large in memory. An
unexpected exception becomes INTERNAL, with one line for the caller and the traceback in the log.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from string import printable
from typing import Any
from urllib.parse import quote

import grpc
import grpc.aio
import structlog
from google.protobuf.message import DecodeError, Message

from flota.rpc.auth.callers import Caller, current_caller, set_caller
from flota.rpc.auth.rights import RECORDED, check_call
from flota.rpc.channels import MAX_MESSAGE_BYTES
from flota.rpc.contract import Method
from flota.rpc.errors import (
    FlotaError,
    InvalidArgument,
    NoLeader,
    PermissionDenied,
    ResourceExhausted,
    TurnedAway,
    Undecided,
)
from flota.rpc.forward import REQUEST_ID_KEY, Handler, kind_of, rpc_handler
from flota.rpc.idempotency import IDEMPOTENCY_KEY, set_idempotency_key
from flota.rpc.staleness import CONSISTENCY_KEY, NEVER_STALE, begin_answer, stale_metadata
from flota.rpc.trailers import trailers_of
from flota.specs.ids import new_id
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.error_texts import shortened
from flota.v1.auth_pb2 import Caller as Kind

_log = structlog.get_logger("rpc")

# gRPC's size limit in bytes for a remote request, which it reads before authentication. The limit must fit Raft's
# batches (8 MiB plus one message) and the long lists in nodes' responses.
LARGEST_TAKEN = 16 << 20
# A client drops a status and trailers of more than 8 KiB, and reports that instead of the error.
_LARGEST_STATUS = 6000
# The size limit for decoding a remote request: the default, and the exceptions by service.
_LARGEST = 4 << 20
_LARGEST_OF = {"RaftTransport": LARGEST_TAKEN, "NodeCalls": LARGEST_TAKEN}
# Seconds after which the audit log records a stream as successful, if it has neither answered nor failed.
_STREAM_RESULT_TIMEOUT = 1.0
# Calls whose request contains a whole stack, including its secrets and configs.
_LARGE_CALLS = ("/flota.v1.Control/PlanStack", "/flota.v1.Control/ApplyStack")

# Called when a call begins. Returns a function that is called at the call's end with the error text, or "".
type Audit = Callable[[Method, Caller, object], Callable[[str], None]]
type Check = Callable[[Method, Any, dict[str, Any]], Caller]
# Returns a response without what the current caller may not read.
type Redact = Callable[[Any], Awaitable[Any]]


@dataclass(frozen=True)
class InParts:
    """A long list as several responses, between which the event loop runs. The client receives them as one."""

    parts: Iterable[Message]


def encode(handler: Any, answer: Any) -> bytes:
    """Serialize a handler's response, unless that is done."""
    data: bytes = answer if isinstance(answer, bytes) else handler.response_serializer(answer)
    return data


async def _for_caller(method: Method, answer: Any, redact: Redact | None) -> Any:
    """Return the handler's response as it is sent."""
    if isinstance(answer, InParts):
        encoded = []
        for part in answer.parts:
            encoded.append((await _for_caller(method, part, redact)).SerializeToString())
            await asyncio.sleep(0)
        # Concatenated encodings parse as one list: protobuf.dev/programming-guides/encoding/#last-one-wins
        return b"".join(encoded)
    # The methods of workers carry what their tasks need. No user may call them.
    return answer if redact is None or Kind.CALLER_WORKER in method.callers else await redact(answer)


class _Record:
    """The audit record of one call. Only its first result counts. Read-only calls are recorded only if denied."""

    def __init__(self, audit: Audit | None, method: Method) -> None:
        self._audit, self._method = audit, method
        self._request: object = None
        self._end: Callable[[str], None] | None = None

    def begin(self, request: object) -> None:
        self._request = request
        if self._audit is not None and self._method.path in RECORDED:
            self._end = self._audit(self._method, current_caller(), request)

    def end(self, error: Exception | None = None) -> None:
        if self._audit is None or isinstance(error, TurnedAway):
            return
        if self._end is None and isinstance(error, PermissionDenied) and current_caller().user:
            self._end = self._audit(self._method, current_caller(), self._request)
        if self._end is not None:
            self._end("" if error is None else str(error) or type(error).__name__)
        self._audit = None


async def _chain(first: Any, rest: AsyncIterator[Any]) -> AsyncIterator[Any]:
    if first is not None:
        yield first
        async for request in rest:
            yield request


async def _fail(context: Any, method: Method, error: Exception) -> None:
    if isinstance(error, grpc.aio.InternalError):
        # gRPC could not send because the caller has disconnected or timed out. That is not a bug in the handler.
        raise error
    if isinstance(error, FlotaError):
        await context.abort(error.code, _status_text(str(error)), trailers_of(error))
    _log.exception("call failed", method=method.path)
    await context.abort(grpc.StatusCode.INTERNAL, _status_text(f"{type(error).__name__}: {error}"))


def _status_text(message: str) -> str:
    """Shorten a message that does not fit into a gRPC status, which escapes each byte that is not ASCII."""
    fits = len(message) <= _LARGEST_STATUS and len(quote(message, safe=printable, errors="replace")) <= _LARGEST_STATUS
    return message if fits else shortened(message)


class GuardedCall:
    """One call of a handler, with authentication, a request id, logging, redaction and error statuses."""

    def __init__(
        self,
        method: Method,
        handler: Any,
        check: Check,
        metadata: dict[str, Any],
        audit: Audit | None,
        redact: Redact | None,
        *,
        stale: str = "",
        retried: bool = False,
    ) -> None:
        """`stale` is why the response may be out of date.

        With `retried`, TurnedAway and Undecided are raised for the caller to retry, and so is NoLeader for a read that
        must not be stale.
        """
        self._method, self._handler, self._check, self._metadata = method, handler, check, metadata
        self._audit, self._redact, self._stale, self._retried = audit, redact, stale, retried
        self._behaviour = getattr(handler, kind_of(method))

    def handler(self) -> Handler:
        """Return the handler that gRPC runs. It takes requests as bytes."""
        serializer = partial(encode, self._handler) if self._handler.response_serializer is not None else None
        return rpc_handler(self._method, self._answer_one, self._answer_many, None, serializer)

    async def _answer_one(self, request: Any, context: Any) -> Any:
        start = time.monotonic()
        made = begin_answer(self._stale, may_be_stale=self._metadata.get(CONSISTENCY_KEY) != NEVER_STALE)
        try:
            self._enter(context)
            record = _Record(self._audit, self._method)
            try:
                result = await self._behaviour(await self._begin(request, record), context)
                result = await _for_caller(self._method, result, self._redact)
            except Exception as error:
                record.end(error)
                raise
            record.end()
        except grpc.aio.AbortError:
            raise
        except (TurnedAway, Undecided) as error:
            if self._retried:
                raise
            return await _fail(context, self._method, error)
        except Exception as error:
            if self._retried and isinstance(error, NoLeader) and self._method.only_reads and not made.may_be_stale:
                raise
            return await _fail(context, self._method, error)
        if made.stale:
            context.set_trailing_metadata(stale_metadata(made.stale))
        _log.debug("call", method=self._method.path, seconds=round(time.monotonic() - start, 4))
        return result

    async def _answer_many(self, request: Any, context: Any) -> AsyncIterator[Any]:
        made = begin_answer()
        try:
            self._enter(context)
            record, timer = _Record(self._audit, self._method), None
            try:
                given = await self._begin(request, record)
                if self._method.path in RECORDED:
                    # A stream, such as a shell in a container, is recorded when it has begun, not when it ends.
                    timer = asyncio.get_running_loop().call_later(_STREAM_RESULT_TIMEOUT, record.end)
                async for message in self._behaviour(given, context):
                    record.end()
                    yield await _for_caller(self._method, message, self._redact)
            except Exception as error:
                record.end(error)
                raise
            finally:
                record.end()
                if timer is not None:
                    timer.cancel()
            if made.stale:
                context.set_trailing_metadata(stale_metadata(made.stale))
        except grpc.aio.AbortError:
            raise
        except Exception as error:  # noqa: BLE001 - every error must become a status
            await _fail(context, self._method, error)

    def _read(self, request: bytes) -> Any:
        if self._handler.request_deserializer is None:
            # The request is forwarded unchanged.
            return request
        local = current_caller().kind == Kind.CALLER_LOCAL
        is_large = self._method.path in _LARGE_CALLS
        remote = LARGEST_TAKEN if is_large else _LARGEST_OF.get(self._method.service, _LARGEST)
        most = MAX_MESSAGE_BYTES if local else remote
        if len(request) > most:
            message = f"the request has {len(request)} bytes: {most} are allowed"
            raise ResourceExhausted(message, reason=Reason.REQUEST_TOO_LARGE)
        try:
            return self._handler.request_deserializer(request)
        except DecodeError:
            raise InvalidArgument(f"a request to {self._method.path} cannot be read") from None

    async def _read_all(self, requests: AsyncIterator[bytes]) -> AsyncIterator[Any]:
        async for request in requests:
            yield self._read(request)

    async def _begin(self, request: Any, record: _Record) -> Any:
        """Decode the request and start its audit record. Raises PermissionDenied if the user's role is too low."""
        caller = current_caller()
        if not self._method.client_streams:
            given = first = self._read(request)
        elif self._method.path in RECORDED:
            # The first message names the object, such as the task of an exec.
            rest = self._read_all(request)
            first = await anext(rest, None)
            given = _chain(first, rest)
        else:
            given, first = self._read_all(request), None
        record.begin(first)
        if caller.kind == Kind.CALLER_USER:
            check_call(self._method, caller)
        return given

    def _enter(self, context: Any) -> None:
        set_caller(self._check(self._method, context, self._metadata))
        set_idempotency_key(self._metadata.get(IDEMPOTENCY_KEY, ""))
        structlog.contextvars.clear_contextvars()
        structlog.contextvars.bind_contextvars(request_id=self._metadata.get(REQUEST_ID_KEY) or new_id()[:12])
