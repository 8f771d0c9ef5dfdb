"""Provides each command with a connection to the daemon, and prints the connection's warnings."""

import functools
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate
lazy import asyncio

import click

from flota.client.connection.targets import target_of
from flota.client.errors import status_of
from flota.client.names import explained
from flota.client.session import Session, connect
from flota.terminal.output import repeats
from flota.terminal.output.screen import echo
from flota.terminal.protobuf_import import import_protobuf
lazy from flota.client.blocking_session import DirectSession
lazy from flota.specs.findings import Finding, Severity

__all__ = ["Session", "reads", "reads_unless", "warn", "with_session"]

# With at least this many arguments, `reads` uses gRPC: concurrent calls save more time than importing gRPC costs.
_MANY = 100


def warn(text: str) -> None:
    """Print a warning or another finding on standard error."""
    severity = Finding.of(text).severity
    label = "Warning:" if severity >= Severity.WARNING else "Note:"
    echo(f"{label} {text}", err=True)
    repeats.remember(text, err=True)


def _warn_stale(reason: str) -> None:
    echo(f"flota: warning: this may be old: {reason}", err=True)


def with_session[**P](
    function: Callable[Concatenate[Session, P], Awaitable[None]],
) -> Callable[P, None]:
    """Decorate an async command: the click callback opens a Session, runs `function(session, …)` and closes it."""

    @functools.wraps(function)
    def callback(*args: P.args, **kwargs: P.kwargs) -> None:
        import_protobuf()
        settings = click.get_current_context().find_root().obj
        target = target_of(settings.host, settings.context)

        async def run() -> None:
            async with connect(target, settings.consistency, warn, _warn_stale) as session:
                try:
                    await function(session, *args, **kwargs)
                except Exception as error:
                    if not status_of(error):
                        raise
                    raise await explained(session, error) from error

        asyncio.run(run())

    return callback


def reads[**P](function: Callable[Concatenate[Session, P], Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Like `with_session`, but starts in half the time. For commands with only unary calls and no asyncio."""

    @functools.wraps(function)
    def callback(*args: P.args, **kwargs: P.kwargs) -> None:
        import_protobuf()
        settings = click.get_current_context().find_root().obj
        target = target_of(settings.host, settings.context)
        given = sum(len(value) for value in kwargs.values() if isinstance(value, tuple))
        if settings.consistency or given >= _MANY or not target.address.startswith("unix://"):
            with_session(function)(*args, **kwargs)
            return
        session = DirectSession(target, warn, _warn_stale)
        session.run(function(session, *args, **kwargs))

    return callback


def reads_unless[**P](
    *parameters: str,
) -> Callable[[Callable[Concatenate[Session, P], Coroutine[Any, Any, None]]], Callable[P, None]]:
    """Like `reads`, unless one of these parameters is set. They may lead to a call to each node, all at once."""

    def decorate(function: Callable[Concatenate[Session, P], Coroutine[Any, Any, None]]) -> Callable[P, None]:
        @functools.wraps(function)
        def callback(*args: P.args, **kwargs: P.kwargs) -> None:
            (with_session if any(map(kwargs.get, parameters)) else reads)(function)(*args, **kwargs)

        return callback

    return decorate
