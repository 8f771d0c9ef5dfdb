"""Applies an action to several objects. All are tried; each failure prints a line and sets exit status 1."""

from collections.abc import Awaitable, Callable, Iterable

lazy import grpc

from flota.client.errors import ClientError, Lines, lines_of
from flota.terminal.failures import fail_with
from flota.terminal.output.screen import echo
lazy from flota.client.names import explained
lazy from flota.terminal.session import Session


async def for_each(session: Session, wanted: Iterable[str], act: Callable[[str], Awaitable[Lines]]) -> None:
    """Call `act` for each name and print its result. Raises CommandFailed with all failures."""
    failures = []
    for each in wanted:
        try:
            result = await act(each)
        except ClientError as failure:
            failures.append(failure.lines)
        except grpc.aio.AioRpcError as error:
            failures.append((await explained(session, error)).lines)
        else:
            echo(*map(str, lines_of(result)), exact=True)
    fail_with(failures)


async def remove_each(session: Session, wanted: Iterable[str], remove: Callable[[str], Awaitable[None]]) -> None:
    """Call `remove` for each name and print the name. Raises CommandFailed with all failures."""

    async def act(each: str) -> str:
        await remove(each)
        return each

    await for_each(session, wanted, act)
