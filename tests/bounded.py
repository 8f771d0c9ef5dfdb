"""Tests that may take only so much memory and processor time: each runs in a process of its own.

What comes from images, containers or the network must cost no more than its limit says. A reader that takes more fails
its test here with a MemoryError or by the kernel's signal, and does no harm to the machine.
"""

import asyncio
import functools
import importlib
import inspect
import pickle
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
# Seconds by the clock on the wall: another machine's load is no failure, a test that waits for ever is.
TIMEOUT = 120
# Libraries have more threads where there are more processors: with the usual stacks of 8 MiB they would fill the cap.
_COMMAND = ["prlimit", f"--stack={1 << 20}:", sys.executable, "-m", "tests.bounded"]


def bounded(*, mebibytes: int, seconds: int = 10) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """For a test function of a module: so much memory beyond what its imports took, so many seconds of processor time.

    Its fixtures must be such that another process can have them, as `tmp_path`.
    """

    def around(test: Callable[..., Any]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(**fixtures: Any) -> None:
            order = pickle.dumps((test.__module__, test.__name__, fixtures, mebibytes, seconds))
            done = subprocess.run(_COMMAND, input=order, capture_output=True, timeout=TIMEOUT, cwd=ROOT)
            assert done.returncode != -signal.SIGXCPU, f"it took more than {seconds} s of processor time"
            assert done.returncode == 0, f"{done.returncode}\n{done.stderr.decode(errors='replace')}"

        return run

    return around


def _main() -> None:
    module, name, fixtures, mebibytes, seconds = pickle.load(sys.stdin.buffer)
    test = inspect.unwrap(getattr(importlib.import_module(module), name))
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    taken = int(status["VmData"].split()[0]) << 10
    _limit(resource.RLIMIT_DATA, taken + (mebibytes << 20))
    _limit(resource.RLIMIT_CPU, int(time.process_time()) + 1 + seconds)
    result = test(**fixtures)
    if inspect.iscoroutine(result):
        asyncio.run(result)


def _limit(kind: int, most: int) -> None:
    # Below the hard limit, which would end the process by a signal that says nothing.
    resource.setrlimit(kind, (most, resource.getrlimit(kind)[1]))


if __name__ == "__main__":
    _main()
