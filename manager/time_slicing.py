"""Splits long work into steps, so that the event loop can send heartbeats in between.

A new leader reads the whole store into each of its loops. For 50,000 tasks that takes seconds: done in one go, the
other managers would get no heartbeat meanwhile and elect the next leader, which would do the same.
"""

import asyncio
from collections.abc import Callable, Generator, Iterable
from operator import itemgetter
from typing import TypeVar

T = TypeVar("T")

# Between two rounds of the event loop: some milliseconds of work. Counted and not timed, so that a simulation does the
# same each time.
_AT_ONCE = 200


async def go_through(steps: Iterable[None]) -> None:
    """Do all steps, and let other tasks of the event loop run in between."""
    for number, _ in enumerate(steps, 1):
        if number % _AT_ONCE == 0:
            await asyncio.sleep(0)


def sorted_in_steps(things: Iterable[T], key: Callable[[T], int | tuple[int, ...]]) -> Generator[None, None, list[T]]:
    """Steps at whose end (`yield from`) there is a sorted list: reading a hundred thousand keys takes long."""
    keyed = []
    for thing in things:
        keyed.append((key(thing), thing))
        yield
    keyed.sort(key=itemgetter(0))
    return [thing for _, thing in keyed]


def do_at_once(steps: Iterable[None]) -> None:
    """Do all steps now."""
    for _ in steps:
        pass
