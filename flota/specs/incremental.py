"""Computations that yield after each small step, so that they do not block a manager's heartbeats. Pure.

A client runs them with `at_once`, and a manager with manager/clocks/time_slicing.py.
"""

from collections.abc import Callable, Generator, Iterable

type Steps[T] = Generator[None, None, T]


def at_once[T](steps: Steps[T]) -> T:
    """Do all steps now, and return their result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def select[T](items: Iterable[T], test: Callable[[T], object]) -> Steps[list[T]]:
    """Return the items that pass `test`. Yields after each item."""
    passed = []
    for item in items:
        if test(item):
            passed.append(item)
        yield
    return passed


def first[T](items: Iterable[T], test: Callable[[T], object]) -> Steps[T | None]:
    """Return the first item that passes `test`, or None. Yields after each item that fails."""
    for item in items:
        if test(item):
            return item
        yield
    return None
