"""Ctrl-C and --timeout: they end the wait, while the managers continue the operation."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import click

from flota.cli.failures import CommandFailed


def continue_in_background(command: str, *, succeed: bool = True) -> None:
    """Tell the user which command shows further progress. Call this while handling CancelledError.

    With `succeed` the cancellation is withdrawn, so that the caller can return normally.
    """
    click.echo(f"Operation continuing in background.\nUse `{command}` to check progress.")
    if succeed and (task := asyncio.current_task()) is not None:
        task.uncancel()


@asynccontextmanager
async def wait_limit(seconds: float | None, what: str, command: str) -> AsyncIterator[None]:
    """Raise CommandFailed if the block waits for `what` longer than `seconds`. `command` shows further progress."""
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise CommandFailed(f"{what} has not finished within {seconds:g} s; to check its progress: {command}") from None
