"""Ends a command in a container with its descendants, and leaves none of them to the container's first process.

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

_DETACH, _SYSCALL, _SEIZE, _INTERRUPT = 17, 24, 0x4206, 0x4207
# Stops at system calls are reported as SIGTRAP | 0x80.
_TRACESYSGOOD = 1
_ANY_CHILD = 0x40000000
# Seconds for the whole tree; what is left then is killed in any order.
_LIMIT = 3.0
# Seconds to wait for a stop before looking at the children again: a parent in vfork(2) waits for its child.
_STOPS_WITHIN = 0.2
# Seconds for a parent to collect its dead children before it gets a signal that it may handle; some never do.
_COLLECTS_WITHIN = 1.0
_PAUSE = 0.000_2
# Seconds between checks of a process that is slow to exit.
_POLL = 0.01
_libc = ctypes.CDLL(None, use_errno=True)


def kill(pid: int) -> None:
    """Blocks. Call it in a thread that ends afterwards: that lets go of a process that could not die yet."""
    _kill(pid, time.monotonic() + _LIMIT)


def interrupt(pid: int, number: int) -> None:
    """Send a signal to the command and its foreground processes, children first. Blocks, like `kill`."""
    with suppress(ProcessLookupError):
        _signal(pid, number, os.getpgid(pid), time.monotonic() + _LIMIT, insist=True)


def end(pid: int, number: int, grace: float) -> None:
    """Likewise, and `kill` it if it has not ended after `grace` seconds. Blocks, like `kill`."""
    deadline = time.monotonic() + grace
    with suppress(ProcessLookupError):
        _signal(pid, number, os.getpgid(pid), deadline, insist=False)
    while _is_alive(pid) and time.monotonic() < deadline:
        time.sleep(_POLL)
    if _is_alive(pid):
        kill(pid)


def _signal(pid: int, number: int, group: int, deadline: float, insist: bool) -> None:
    """Without `insist` a process whose children outlast the deadline gets no signal."""
    is_traced = _ptrace(_SEIZE, pid, _TRACESYSGOOD) and _ptrace(_INTERRUPT, pid)
    pending = _wait(pid, time.monotonic() + _STOPS_WITHIN) if is_traced else None
    signalled: set[int] = set()
    alive: list[int] = []
    timeout_seconds = _COLLECTS_WITHIN
    while timeout_seconds > 0 and (children := [one for one in _children(pid) if not _is_spared(one, number, group)]):
        alive = list(filter(_is_alive, children))
        if new := set(alive) - signalled:
            signalled |= new
            for child in new:
                _signal(child, number, group, deadline, insist)
        if (now := time.monotonic()) > deadline:
            break
        if alive or not is_traced:
            time.sleep(_POLL)
        else:
            if pending is not None:
                _ptrace(_SYSCALL, pid, pending)
            pending = _wait(pid, now + _STOPS_WITHIN)
        if not alive:
            timeout_seconds -= time.monotonic() - now
    if is_traced and pending is None and _ptrace(_INTERRUPT, pid):
        pending = _wait(pid, time.monotonic() + _STOPS_WITHIN)
    if _is_alive(pid) and (insist or not any(map(_is_alive, alive))):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    if pending is not None:
        _ptrace(_DETACH, pid, pending)


def _is_spared(pid: int, number: int, group: int) -> bool:
    """Whether it is meant to outlive the command: it ignores the signal (nohup), or is a job in the background."""
    try:
        state, _, own_group, _, _, foreground, *rest = _stat(pid)
    except (OSError, ValueError):
        return False
    # proc(5): field 33 has the ignored signals.
    is_ignored = int(rest[24]) >> (number - 1) & 1
    return state != b"Z" and (bool(is_ignored) or int(own_group) not in (group, int(foreground)))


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
        return _stat(pid)[0] != b"Z"
    except (OSError, IndexError):
        return False


def _stat(pid: int) -> list[bytes]:
    """The fields after the program's name."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()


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
