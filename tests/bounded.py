"""Runs a test in a child process with limits on memory and CPU time.

Code that reads data from images, containers or the network must stay within its documented limits. If it does not, its
test fails with a MemoryError or SIGXCPU, without exhausting the machine.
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
# Wall-clock seconds: long enough for a busy machine, so that only a hanging test times out.
TIMEOUT = 120
# Libraries start a thread for each core. With the default stacks of 8 MiB, the threads would use up the memory limit.
_COMMAND = ["prlimit", f"--stack={1 << 20}:", sys.executable, "-m", "tests.bounded"]


def bounded(*, mebibytes: int, seconds: int = 10) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """Limit a module-level test to `mebibytes` of memory beyond its imports, and to `seconds` of CPU time.

    The test's fixtures must be picklable, as `tmp_path` is.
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
    # Set only the soft limit: the hard limit sends SIGKILL, which does not show the cause.
    resource.setrlimit(kind, (most, resource.getrlimit(kind)[1]))


if __name__ == "__main__":
    _main()
