"""A worker that kills itself with SIGKILL at a chosen point: `python -m tests.cluster.worker.dying`.

DIE_AT is `module:name:before` or `:after`, optionally followed by `:N` to die at the Nth call. With `:lines:N`, the
worker dies before the Nth line that the function executes, or when it returns.

Its journal is written late, as on a busy machine. A step that does not wait for its entry then fails in every run.
"""

import functools
import importlib
import inspect
import os
import signal
import sys
import time
from typing import Any

from flota.worker.__main__ import main
from flota.worker.tasks.journal import Journal

JOURNAL_DELAY = 0.15


def die() -> None:
    """Kill this process. Never returns."""
    os.kill(os.getpid(), signal.SIGKILL)
    signal.pause()


def prepare(place: str) -> None:
    """Have this process die at `place`."""
    module, name, when, *rest = place.split(":")
    *path, last = name.split(".")
    owner: Any = functools.reduce(getattr, path, importlib.import_module(module))
    original = getattr(owner, last)
    left = int(rest[0]) if rest else 1

    def counts() -> bool:
        nonlocal left
        left -= 1
        return left == 0

    async def slowly(*args: Any, **kwargs: Any) -> Any:
        now = counts()
        if now and when == "before":
            die()
        result = await original(*args, **kwargs)
        if now:
            die()
        return result

    def at_once(*args: Any, **kwargs: Any) -> Any:
        now = counts()
        if now and when == "before":
            die()
        result = original(*args, **kwargs)
        if now:
            die()
        return result

    def on_line(frame: Any, event: str, _: object) -> Any:
        if event == "return" or (event == "line" and counts()):
            die()
        return on_line

    def line_by_line(*args: Any) -> None:
        sys.settrace(lambda frame, *_: on_line if frame.f_code is original.__code__ else None)
        original(*args)

    whole = slowly if inspect.iscoroutinefunction(original) else at_once
    setattr(owner, last, line_by_line if when == "lines" else whole)


def delay_journal() -> None:
    write = Journal._write

    def write_late(*args: Any) -> None:
        time.sleep(JOURNAL_DELAY)
        write(*args)

    Journal._write = write_late


if __name__ == "__main__":
    delay_journal()
    prepare(os.environ["DIE_AT"])
    sys.exit(main())
