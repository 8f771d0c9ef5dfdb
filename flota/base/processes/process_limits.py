"""The limits of a node's processes and threads: the kernel's, and those of the control groups above its containers."""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from flota.base.files import small_files

# The processes and threads that a container's monitor and runtime may need. They have ended when their failure is seen.
_NEEDED = 16


class ProcessLimit(NamedTuple):
    """`maximum` is 0 if there is no limit, or if it cannot be read."""

    maximum: int
    used: int
    setting: str


def of_kernel(proc: Path = Path("/proc")) -> ProcessLimit:
    """Return the lower of the kernel's two limits."""
    threads = _words(f"{proc}/loadavg")[3:4]
    used = int(threads[0].partition(b"/")[2]) if threads else 0
    limits = ((_number(f"{proc}/sys/kernel/{name}"), name) for name in ("pid_max", "threads-max"))
    maximum, name = min((limit for limit in limits if limit[0]), default=(0, ""))
    return ProcessLimit(maximum, used, f"sysctl kernel.{name}")


def of_groups(groups: Iterable[Path]) -> list[ProcessLimit]:
    """Return the limit of each control group."""
    return [
        ProcessLimit(_number(f"{group}/pids.max"), _number(f"{group}/pids.current"), f"{group}/pids.max")
        for group in groups
    ]


def why_exhausted(limits: Iterable[ProcessLimit]) -> str:
    """Name a limit that leaves too little room to create a container, or return ""."""
    for maximum, used, setting in limits:
        if maximum and maximum - used < _NEEDED:
            return f"the node is at its limit of {maximum} processes and threads ({setting})"
    return ""


def _number(file: str) -> int:
    return next((int(word) for word in _words(file) if word.isdigit()), 0)


def _words(file: str) -> list[bytes]:
    try:
        return small_files.read(file).split()
    except OSError:
        return []
