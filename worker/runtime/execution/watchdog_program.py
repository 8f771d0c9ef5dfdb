"""The watchdog of one container: kills it when its lease expires, and thaws it when a freeze lasts too long.

    python -I -S watchdog_program.py BUNDLE FREEZER_GROUP PIDFD

It is a separate process outside the daemon's cgroups, so that it also acts when the worker is stopped or dead. It reads
two deadlines from files in the container's bundle, and exits with the container. Only the standard library may be
imported here.
"""

import contextlib
import ctypes
import math
import os
import select
import signal
import sys
import time

LEASE_FILE, THAW_FILE = "lease-until", "frozen-until"
# Seconds between checks of the files.
_POLL_INTERVAL = 0.1
# Not every build of Python has this call (flota.base.linux_calls).
_SYS_PIDFD_SEND_SIGNAL = 424
_libc = ctypes.CDLL(None)


def now() -> float:
    """Return the time in seconds from a clock that also runs while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def write_deadline(path: str, at: float) -> None:
    """Raises OSError."""
    with open(f"{path}.new", "w") as file:
        file.write(repr(at))
    os.replace(f"{path}.new", path)


def read_deadline(path: str) -> float:
    """Return the deadline in the file; infinity if the file does not exist."""
    try:
        with open(path) as file:
            return float(file.read())
    except FileNotFoundError:
        return math.inf


def set_frozen(group: str, frozen: bool) -> None:
    """Ask the kernel to freeze or thaw a control group, of v2 or v1. Raises OSError."""
    if os.path.exists(f"{group}/cgroup.freeze"):  # noqa: TID251 - not on a disk
        name, text = "cgroup.freeze", "1" if frozen else "0"
    else:
        name, text = "freezer.state", "FROZEN" if frozen else "THAWED"
    with open(f"{group}/{name}", "r+") as file:
        file.write(text)


def is_all_frozen(group: str) -> bool:
    """Whether every process of the group is frozen. Raises OSError."""
    name = "cgroup.events" if os.path.exists(f"{group}/cgroup.freeze") else "freezer.state"  # noqa: TID251
    with open(f"{group}/{name}") as file:
        return not {"frozen 1", "FROZEN"}.isdisjoint(file.read().splitlines())


def _kill(group: str, pidfd: int) -> None:
    _libc.syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, signal.SIGKILL, None, 0)
    # Kill the other processes too, because the container may share the node's PID namespace.
    for directory, _, _ in os.walk(group):
        with contextlib.suppress(OSError), open(f"{directory}/cgroup.procs") as file:
            for pid in filter(None, map(int, file.read().split())):
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)


def keep(bundle: str, group: str, pidfd: int) -> None:
    """Enforce the deadlines until the container's main process has exited."""
    end = select.poll()
    end.register(pidfd, select.POLLIN)
    wait = 0.0
    while not end.poll(wait * 1000):
        # Read the time before the deadlines, so that a concurrent extension is not missed.
        at = now()
        lease, thaw = read_deadline(f"{bundle}/{LEASE_FILE}"), read_deadline(f"{bundle}/{THAW_FILE}")
        if lease <= at:
            _kill(group, pidfd)
        # On cgroup v1 a frozen process dies only when it is thawed.
        if min(lease, thaw) <= at:
            with contextlib.suppress(OSError):
                set_frozen(group, False)
        wait = min([_POLL_INTERVAL, *(max(0.0, one - now()) for one in (lease, thaw) if one > at)])


def main() -> None:
    """Wait for stdin to close, which signals that this process is in its cgroup. Then fork the watchdog and exit."""
    bundle, group, pidfd = sys.argv[1:]
    sys.stdin.read()
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("-1000")
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, -10)
    if os.fork() == 0:
        try:
            keep(bundle, group, int(pidfd))
        except BaseException:
            # If the watchdog crashes, kill a leased container, which could otherwise outlive its lease.
            if os.path.exists(f"{bundle}/{LEASE_FILE}"):  # noqa: TID251 - not on a disk
                _kill(group, int(pidfd))
            raise


if __name__ == "__main__":
    main()
