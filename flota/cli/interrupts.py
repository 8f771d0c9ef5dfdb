"""Ctrl-C during a wait: it ends the wait, while the managers continue the operation."""

import asyncio

import click


def continue_in_background(command: str, *, succeed: bool = True) -> None:
    """Tell the user which command shows further progress. Call this while handling CancelledError.

    With `succeed` the cancellation is withdrawn, so that the caller can return normally.
    """
    click.echo(f"Operation continuing in background.\nUse `{command}` to check progress.")
    if succeed and (task := asyncio.current_task()) is not None:
        task.uncancel()
