"""Kills a command in a container with its descendants, and leaves none of them to the container's first process.

A process that dies hands its children, dead ones too, to process 1. PostgreSQL as process 1 takes one that died
of a signal for a crashed server process, and restarts all others. So children die first, and their parent is killed
when it has collected them. It is held with ptrace(2) meanwhile, and runs one system call at a time: a shell would
start its next command at once.
"""

import ctypes
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from flota.worker.runtime import processes

_SYSCALL, _SEIZE, _INTERRUPT = 24, 0x4206, 0x4207
# Stops at system calls are reported as SIGTRAP | 0x80.
_TRACESYSGOOD = 1
_ANY_CHILD = 0x40000000
# Seconds for the whole tree; what is left then is killed in any order.
_LIMIT = 3.0
# Seconds to wait for a stop before looking at the children again: a parent in vfork(2) waits for its child.
_STOPS_WITHIN = 0.2
_PAUSE = 0.000_2
_libc = ctypes.CDLL(None, use_errno=True)


def kill(pid: int) -> None:
    """Blocks. Call it in a thread that ends afterwards: that lets go of a process that could not die yet."""
    _kill(pid, time.monotonic() + _LIMIT)


def _kill(pid: int, deadline: float) -> None:
    is_traced = _ptrace(_SEIZE, pid, _TRACESYSGOOD) and _ptrace(_INTERRUPT, pid)
    # The signal that it is about to get when it goes on; None while it is not stopped.
    pending = _wait(pid, min(deadline, time.monotonic() + _STOPS_WITHIN)) if is_traced else None
    while children := _children(pid):
        for child in filter(_is_alive, children):
            _kill(child, deadline)
        if time.monotonic() > deadline:
            break
        if pending is not None:
            _ptrace(_SYSCALL, pid, pending)
        if is_traced:
            pending = _wait(pid, min(deadline, time.monotonic() + _STOPS_WITHIN))
        else:
            time.sleep(_PAUSE)
    if _is_alive(pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    # Its parent hears of its end only after its tracer has.
    while is_traced and _wait(pid, deadline) is not None:
        pass


def _wait(pid: int, deadline: float) -> int | None:
    """Wait until a traced process stops; the signal that it was getting, or 0. None if it has ended, or runs on."""
    while True:
        try:
            found, status = os.waitpid(pid, os.WNOHANG | _ANY_CHILD)
        except ChildProcessError:
            return None
        if found and not os.WIFSTOPPED(status):
            return None
        if found:
            is_signal = not status >> 16 and not os.WSTOPSIG(status) & 0x80
            return os.WSTOPSIG(status) if is_signal else 0
        if time.monotonic() > deadline:
            return None
        time.sleep(_PAUSE)


def _ptrace(request: int, pid: int, data: int = 0) -> bool:
    return bool(_libc.ptrace(request, pid, None, ctypes.c_void_p(data)) == 0)


def _is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z"
    except (OSError, IndexError):
        return False


def _children(pid: int) -> list[int]:
    """Those that have ended but are not collected, too."""
    found: list[int] = []
    if os.path.exists("/proc/thread-self/children"):
        with suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
        return found
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, ValueError, IndexError):
            if processes.parent(int(name)) == pid:
                found.append(int(name))
    return found
