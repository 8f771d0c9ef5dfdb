"""Computations that yield after each small step, so that a manager can run them beside its heartbeats. Pure.

A client runs them with `at_once`, and a manager with manager/time_slicing.py.
"""

from collections.abc import Callable, Generator, Iterable
from typing import TypeAlias, TypeVar

T = TypeVar("T")
Steps: TypeAlias = Generator[None, None, T]


def at_once(steps: Steps[T]) -> T:
    """Do all steps now, and return their result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result


def select(things: Iterable[T], test: Callable[[T], object]) -> Steps[list[T]]:
    """The things that pass the test, with one step for each thing."""
    passed = []
    for thing in things:
        if test(thing):
            passed.append(thing)
        yield
    return passed


def first(things: Iterable[T], test: Callable[[T], object]) -> Steps[T | None]:
    """The first thing that passes the test, with one step for each thing before it."""
    for thing in things:
        if test(thing):
            return thing
        yield
    return None
