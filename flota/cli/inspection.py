"""`inspect` for all kinds of objects: prints those found, and a line for each missing one, with exit status 1."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from flota.client import lookup
from flota.terminal.failures import BadFlag, fail_with
from flota.terminal.output.screen import echo
lazy from flota.terminal.output.objects import print_objects
lazy from flota.terminal.session import Session
lazy from flota.v1.control_pb2 import ListUsesRequest


async def inspect_each[T](
    session: Session,
    kind: str,
    wanted: Iterable[str],
    find: Callable[[Session, str], Awaitable[T]],
    shape: Callable[[T], Any],
    form: str | None,
    pretty: Callable[..., list[str]] | None = None,
    uses: Callable[[T], Awaitable[list[str]]] | None = None,
) -> None:
    """Print each object that `find` finds: `shape` converts it to JSON, `pretty` (if given) to lines.

    `uses` lists what uses an object. The list appears as UsedBy in JSON, and is the second argument of `pretty`.
    `kind` names the type for templates. Raises BadFlag for a bad template, CommandFailed if an object was not found.
    """
    if pretty is not None and form:
        raise BadFlag("--pretty and --format cannot be combined: choose one")
    found, failures = await lookup.each(session, find, wanted)
    extras = [() if uses is None else (await uses(obj),) for obj in found]
    if pretty is not None:
        for number, (obj, more) in enumerate(zip(found, extras, strict=True)):
            if number:
                echo("")
            echo(*pretty(obj, *more), exact=True)
    elif found or not form:
        shapes = zip(map(shape, found), extras, strict=True)
        print_objects((one | {"UsedBy": more[0]} if more else one for one, more in shapes), form, kind)
    fail_with(failures)


async def uses_of(session: Session, kind: str, *references: str, limit: float | None = None) -> list[str]:
    """Return what uses an object, such as "service web". `limit` is the call's timeout in seconds."""
    answer = await session.control.ListUses(ListUsesRequest(kind=kind, references=references), timeout=limit)
    return [f"{use.kind} {use.name}".strip() for use in answer.uses]
