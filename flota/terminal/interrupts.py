"""Ctrl-C and --timeout: they end the wait, while the managers continue the operation."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar

from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo

# The active timeout. Both a timeout and Ctrl-C cancel the wait, so this is needed to tell them apart.
_limit: ContextVar[asyncio.Timeout | None] = ContextVar("limit", default=None)


class WaitTimedOut(CommandFailed):
    """A wait has reached its --timeout."""


def continue_in_background(command: str) -> None:
    """Tell the user which command shows further progress, unless `wait_limit` has ended the wait.

    Call this while handling CancelledError, and raise that again: the outcome is unknown, so the exit status is 130.
    """
    if (limit := _limit.get()) is not None and limit.expired():
        raise asyncio.CancelledError
    echo("Operation continuing in background.", f"Use `{command}` to check progress.")


@asynccontextmanager
async def wait_limit(
    seconds: float | None, what: str, command: str, is_accepted: Callable[[], bool] = lambda: True
) -> AsyncIterator[None]:
    """Raise WaitTimedOut if the block waits for `what` longer than `seconds`. `command` shows further progress.

    If the block also sends the request for the operation, `is_accepted` returns whether the leader has accepted it.
    """
    limit = asyncio.timeout(seconds)
    token = _limit.set(limit)
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        if is_accepted():
            outcome = f"has not finished within {seconds:g} s; to check its progress: {command}"
        else:
            outcome = f"was not confirmed within {seconds:g} s, and may not take place: run the command again"
        raise WaitTimedOut(f"{what} {outcome}") from None
    finally:
        _limit.reset(token)
