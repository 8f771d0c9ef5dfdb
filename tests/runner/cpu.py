"""CPU time of a pytest process together with the programs and labs that its tests start.

Not counted: containers outside labs, and other processes that detach from their parent.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

# Functions that return the CPU seconds of processes that are not descendants of this one (tests/cluster/labs.py).
other_sources: list[Callable[[], float]] = []


def used_seconds() -> float:
    """Return the CPU seconds used so far."""
    times = os.times()
    exited = times.children_user + times.children_system
    running = _descendant_ticks(str(os.getpid())) / os.sysconf("SC_CLK_TCK") if _has_children() else 0
    return time.process_time() + exited + running + sum(source() for source in other_sources)


def _has_children() -> bool:
    """Ask the kernel, without reaping any child. A search of /proc costs more than most unit tests."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _descendant_ticks(pid: str) -> int:
    ticks = 0
    for child in _children(pid):
        with suppress(OSError):
            # proc(5): utime, stime, cutime and cstime.
            ticks += sum(map(int, Path("/proc", child, "stat").read_bytes().rpartition(b")")[2].split()[11:15]))
        ticks += _descendant_ticks(child)
    return ticks


def _children(pid: str) -> list[str]:
    children = []
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                children += Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
    return children
