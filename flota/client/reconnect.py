"""Streams that survive a change of leader: when a manager fails, the stream is reopened on the next one.

The caller reads the messages; this module only decides when to retry, and when to give up.
"""

import asyncio
from collections.abc import Awaitable, Callable

lazy import grpc

from flota.client.errors import Unavailable
from flota.rpc.resuming import RECONNECT_SECONDS, RETRY_SECONDS, is_stream_lost
lazy from flota.client.session import Session
lazy from flota.rpc.errors import reason_of
lazy from flota.specs.messages.error_reasons import Reason


def is_manager_lost(session: Session, error: BaseException) -> bool:
    """Whether the stream's manager has stopped, or was demoted while the session has other managers.

    A demoted node refuses calls just before its manager stops, which is what makes an SSH tunnel fail over.
    """
    return is_stream_lost(error) or (reason_of(error) is Reason.NOT_A_MANAGER and not session.one_node)


def fail_over(session: Session, error: BaseException) -> bool:
    """Return whether a stream has lost its manager. If so, the session begins to search for another one."""
    if not is_manager_lost(session, error):
        return False
    session.doubt_manager()
    return True


async def until_true(session: Session, read: Callable[[Callable[[], None]], Awaitable[bool]]) -> None:
    """Run `read`, which follows one stream, until it returns True. False means that the stream ended early.

    `read` calls its argument for each message. The stream's error is raised if it is not the loss of a manager, or if
    no manager has sent a message for RECONNECT_SECONDS after the loss.
    """
    loop = asyncio.get_running_loop()
    lost_at, received = loop.time(), False

    def on_message() -> None:
        nonlocal received
        received = True

    while True:
        try:
            if await read(on_message):
                return
        except grpc.aio.AioRpcError as error:
            if not is_manager_lost(session, error) or (not received and loop.time() > lost_at + RECONNECT_SECONDS):
                raise
            session.doubt_manager()
        if received:
            # Count from the loss, not from the last message: a stream may be idle for hours.
            lost_at, received = loop.time(), False
        await asyncio.sleep(RETRY_SECONDS)


async def until_answered[T](session: Session, ask: Callable[[], Awaitable[T]]) -> T:
    """Retry an idempotent call for up to RECONNECT_SECONDS while no manager is available. Raises ClientError."""
    loop = asyncio.get_running_loop()
    lost_at = None
    while True:
        try:
            with session.typed_errors():
                return await ask()
        except Unavailable:
            lost_at = loop.time() if lost_at is None else lost_at
            if loop.time() >= lost_at + RECONNECT_SECONDS:
                raise
            session.doubt_manager()
        await asyncio.sleep(RETRY_SECONDS)
