"""Waits in a stack's deploy queue, and submits a run to the leader when its turn has come."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import grpc

from flota.client.errors import Conflict, Forbidden, Refused
from flota.client.reconnect import until_true
from flota.client.session import Session
from flota.client.stacks.reporting import Reporter
from flota.rpc.errors import record_of
from flota.specs.ids import new_id
from flota.v1.stack_pb2 import QueueForStackRequest, QueueForStackResponse, RunOptions

_POLL_SECONDS = 0.25
_RENEW_SECONDS = 1.0
# A client that fails to leave the queue within this time loses its place a little later.
_LEAVE_TIMEOUT = 1.0
# Maximum attempts for a request that conflicts with concurrent changes to its stack.
_ATTEMPTS = 50
_REFUSALS = {
    grpc.StatusCode.PERMISSION_DENIED: Forbidden,
    grpc.StatusCode.ALREADY_EXISTS: Conflict,
    grpc.StatusCode.INVALID_ARGUMENT: Refused,
    grpc.StatusCode.FAILED_PRECONDITION: Refused,
    grpc.StatusCode.NOT_FOUND: Refused,
    grpc.StatusCode.UNIMPLEMENTED: Refused,
}
# Sends the request for a run with these options, and returns the ID of the run.
type Call = Callable[[RunOptions], Awaitable[str]]


async def submit(session: Session, name: str, options: RunOptions, reporter: Reporter, call: Call) -> str:
    """Wait for this client's turn, then make `call`, and return the ID of the run."""
    options.ticket = new_id()
    place = _Place(session, name, options, reporter)
    try:
        run_id = await _submit(place, lambda: call(options))
    except BaseException:
        await place.leave()
        raise
    if run_id is None:
        await place.leave()
        raise Conflict(f"other clients keep changing stack {name}: try again; nothing of it was changed")
    reporter.accepted = True
    return run_id


async def _submit(place: _Place, call: Callable[[], Awaitable[str]]) -> str | None:
    for _ in range(_ATTEMPTS):
        await place.until_turn()
        # The call first asks registries for digests, which may take longer than the lease of the place.
        renewing = asyncio.create_task(place.keep(), name="place in the deploy queue")
        try:
            return await call()
        except grpc.aio.AioRpcError as error:
            if error.code() in _REFUSALS:
                raise _REFUSALS[error.code()](record_of(error)) from None
            if error.code() != grpc.StatusCode.ABORTED:
                raise
        finally:
            renewing.cancel()
    return None


class _Place:
    """A client's place in the deploy queue of a stack."""

    def __init__(self, session: Session, name: str, options: RunOptions, reporter: Reporter) -> None:
        self._session, self._name, self._options, self._reporter = session, name, options, reporter
        self._has_reported = False

    async def until_turn(self) -> None:
        await until_true(self._session, self._poll_until_turn)

    async def keep(self) -> None:
        """Renew the place until cancelled."""
        while True:
            await asyncio.sleep(_RENEW_SECONDS)
            with suppress(grpc.aio.AioRpcError):
                await self._send(QueueForStackRequest.ACTION_RENEW)

    async def leave(self) -> None:
        with suppress(grpc.aio.AioRpcError, TimeoutError):
            async with asyncio.timeout(_LEAVE_TIMEOUT):
                await self._send(QueueForStackRequest.ACTION_LEAVE)

    async def _poll_until_turn(self, on_message: Callable[[], None]) -> bool:
        while not (answer := await self._poll()).has_turn:
            on_message()
            if answer.waits_for and not self._has_reported:
                self._has_reported = True
                self._reporter.say(f"Waiting: {answer.waits_for} is deploying stack {self._name}")
            await asyncio.sleep(_POLL_SECONDS)
        return True

    async def _poll(self) -> QueueForStackResponse:
        try:
            return await self._send(QueueForStackRequest.ACTION_JOIN)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.PERMISSION_DENIED:
                raise
            # The request for the run gets the same refusal, with the name of the user's command.
            return QueueForStackResponse(has_turn=True)

    async def _send(self, action: QueueForStackRequest.Action.ValueType) -> QueueForStackResponse:
        options = self._options
        request = QueueForStackRequest(name=self._name, action=action, ticket=options.ticket, client=options.client)
        request.waited.FromNanoseconds(round((time.monotonic() - self._reporter.began_at) * 1e9))
        return await self._session.control.QueueForStack(request)
