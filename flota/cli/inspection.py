"""`inspect` for all kinds of objects: prints those found, and a line for each missing one, with exit status 1."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from flota.cli.failures import BadFlag, fail_with
from flota.client import lookup

if TYPE_CHECKING:
    from flota.cli.session import Session

T = TypeVar("T")


async def inspect_each(
    session: Session,
    wanted: Iterable[str],
    find: Callable[[Session, str], Awaitable[T]],
    shape: Callable[[T], Any],
    form: str | None,
    pretty: Callable[[T], str] | None = None,
) -> None:
    """Print each object that `find` finds: `shape` converts it to JSON, `pretty` (if given) to text.

    Raises BadFlag for a bad template, CommandFailed when something was not found.
    """
    if pretty is not None and form:
        raise BadFlag("--pretty and --format cannot be combined: choose one")
    found, failures = await lookup.each(session, find, wanted)
    if pretty is not None:
        click.echo("\n".join(pretty(thing) for thing in found), nl=False)
    elif found or not form:
        from flota.cli.output.objects import print_objects

        print_objects(map(shape, found), form)
    fail_with(failures)
