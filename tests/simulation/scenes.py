"""Run async tests on virtual time."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import wraps
from inspect import signature

from tests.simulation.virtual_time import run


def in_scene(scene: Callable[[], AbstractAsyncContextManager[tuple]], provided: int) -> Callable:
    """Return a decorator that runs a test inside `scene()`, on virtual time.

    The scene yields the first `provided` arguments of the test; pytest supplies the others.
    """

    def decorate(test: Callable) -> Callable:
        async def main(arguments: dict[str, object]) -> None:
            async with scene() as first:
                await test(*first, **arguments)

        @wraps(test)
        def simulated(**arguments: object) -> None:
            run(main(arguments))

        declared = signature(test)
        simulated.__signature__ = declared.replace(parameters=list(declared.parameters.values())[provided:])
        return simulated

    return decorate


on_virtual_time = in_scene(lambda: nullcontext(()), provided=0)
