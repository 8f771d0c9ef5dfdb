"""The limits of a node's processes and threads: the kernel's, and those of the control groups above its containers."""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from flota.base.files import small_files
from flota.worker.runtime.cgroups.usage import read_number

# The processes and threads that a container's monitor and runtime may need. They have ended when their failure is seen.
_NEEDED = 16


class ProcessLimit(NamedTuple):
    """`maximum` is 0 if there is no limit, or if it cannot be read."""

    maximum: int
    used: int
    setting: str


def of_kernel(proc: Path = Path("/proc")) -> ProcessLimit:
    """Return the lower of the kernel's two limits."""
    try:
        used = int(small_files.read(f"{proc}/loadavg").split()[3].partition(b"/")[2])
    except OSError:
        used = 0
    limits = ((read_number(f"{proc}/sys/kernel/{name}"), name) for name in ("pid_max", "threads-max"))
    maximum, name = min((limit for limit in limits if limit[0]), default=(0, ""))
    return ProcessLimit(maximum, used, f"sysctl kernel.{name}")


def of_groups(groups: Iterable[Path]) -> list[ProcessLimit]:
    """Return the limit of each control group."""
    return [
        ProcessLimit(read_number(f"{group}/pids.max"), read_number(f"{group}/pids.current"), f"{group}/pids.max")
        for group in groups
    ]


def why_exhausted(limits: Iterable[ProcessLimit]) -> str:
    """Name a limit that leaves too little room to create a container, or return ""."""
    for maximum, used, setting in limits:
        if maximum and maximum - used < _NEEDED:
            return f"the node is at its limit of {maximum} processes and threads ({setting})"
    return ""
