"""Splits long work into steps, so that the event loop can send heartbeats in between.

A new leader reads the whole store into each of its loops, which takes seconds for 50,000 tasks. Without slicing, the
other managers would miss its heartbeats and elect another leader, which would stall in the same way.
"""

import asyncio
from collections.abc import Callable, Generator, Iterable
from operator import itemgetter

# Steps per event loop iteration: a few milliseconds of work. A count, unlike a timer, keeps simulations deterministic.
_AT_ONCE = 200


async def go_through(steps: Iterable[None]) -> None:
    """Do all steps, and let other tasks of the event loop run in between."""
    for number, _ in enumerate(steps, 1):
        if number % _AT_ONCE == 0:
            await asyncio.sleep(0)


async def result_of[T](steps: Generator[None, None, T]) -> T:
    """Like `go_through`, for steps that return a result."""
    results: list[T] = []

    def all_steps() -> Iterable[None]:
        results.append((yield from steps))

    await go_through(all_steps())
    return results[0]


def sorted_in_steps[T](items: Iterable[T], key: Callable[[T], int | tuple[int, ...]]) -> Generator[None, None, list[T]]:
    """Sort `items`, yielding after each key, since computing 100,000 keys is slow. `yield from` returns the list."""
    keyed = []
    for item in items:
        keyed.append((key(item), item))
        yield
    keyed.sort(key=itemgetter(0))
    return [item for _, item in keyed]


def do_at_once(steps: Iterable[None]) -> None:
    """Do all steps now."""
    for _ in steps:
        pass
