"""Stops a command in a container together with its descendants, without leaving orphans to the container's PID 1.

When a process dies, its children, including zombies, are reparented to PID 1. PostgreSQL as PID 1 mistakes an orphan
that died of a signal for a crashed backend, and restarts all its backends. Children are therefore killed first, and
their parent is killed once it has reaped them. Meanwhile ptrace(2) lets the parent run only one system call at a time,
because a shell would otherwise start its next command immediately.
"""

import ctypes
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from flota.base.c_library import libc
from flota.base.processes.other_processes import children_of

_DETACH, _SYSCALL, _SEIZE, _INTERRUPT = 17, 24, 0x4206, 0x4207
# Stops at system calls are reported as SIGTRAP | 0x80.
_TRACESYSGOOD = 1
_ANY_CHILD = 0x40000000
# The time limit in seconds for the whole tree. The remaining processes are then killed in any order.
_LIMIT = 3.0
# Seconds to wait for a ptrace stop before checking the children again. A parent in vfork(2) cannot stop while it waits
# for its child.
_STOPS_WITHIN = 0.2
# Seconds that a parent gets to reap its dead children before it is signalled. Some parents never reap them.
_COLLECTS_WITHIN = 1.0
_PAUSE = 0.000_2
# Seconds between checks of a process that is slow to exit.
_POLL = 0.01


def kill(pid: int) -> None:
    """Kill the process tree. Blocks. Call it in a one-off thread, whose exit detaches any process still traced."""
    _kill(pid, time.monotonic() + _LIMIT)


def interrupt(pid: int, number: int) -> None:
    """Send a signal to the command and its foreground processes, children first. Blocks, like `kill`."""
    with suppress(ProcessLookupError):
        _signal(pid, number, os.getpgid(pid), time.monotonic() + _LIMIT, insist=True)


def end(pid: int, number: int, grace: float) -> None:
    """Like `interrupt`, but `kill` the command if it has not exited after `grace` seconds. Blocks, like `kill`."""
    deadline = time.monotonic() + grace
    with suppress(ProcessLookupError):
        _signal(pid, number, os.getpgid(pid), deadline, insist=False)
    while _is_alive(pid) and time.monotonic() < deadline:
        time.sleep(_POLL)
    if _is_alive(pid):
        kill(pid)


def _signal(pid: int, number: int, group: int, deadline: float, insist: bool) -> None:
    """Signal a process after its children. Without `insist`, it is skipped if its children outlast the deadline."""
    is_traced = _ptrace(_SEIZE, pid, _TRACESYSGOOD) and _ptrace(_INTERRUPT, pid)
    pending = _wait(pid, time.monotonic() + _STOPS_WITHIN) if is_traced else None
    signalled: set[int] = set()
    alive: list[int] = []
    timeout_seconds = _COLLECTS_WITHIN
    while timeout_seconds > 0 and (children := [one for one in children_of(pid) if not _is_spared(one, number, group)]):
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
    """Whether a process is meant to outlive the command: it ignores the signal (nohup), or is a background job."""
    try:
        state, _, own_group, _, _, foreground, *rest = _stat(pid)
    except OSError, ValueError:
        return False
    # proc(5): field 33 has the ignored signals.
    is_ignored = int(rest[24]) >> (number - 1) & 1
    return state != b"Z" and (bool(is_ignored) or int(own_group) not in (group, int(foreground)))


def _kill(pid: int, deadline: float) -> None:
    is_traced = _ptrace(_SEIZE, pid, _TRACESYSGOOD) and _ptrace(_INTERRUPT, pid)
    # The signal to deliver when the stopped process resumes; None while it is not stopped.
    pending = _wait(pid, min(deadline, time.monotonic() + _STOPS_WITHIN)) if is_traced else None
    while children := children_of(pid):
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
    # The parent is notified of the exit only after the tracer has waited for it.
    while is_traced and _wait(pid, deadline) is not None:
        pass


def _wait(pid: int, deadline: float) -> int | None:
    """Wait for a traced process to stop, and return its pending signal or 0. None on exit or at the deadline."""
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
    return bool(libc.ptrace(request, pid, None, ctypes.c_void_p(data)) == 0)


def _is_alive(pid: int) -> bool:
    try:
        return _stat(pid)[0] != b"Z"
    except OSError, IndexError:
        return False


def _stat(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat after the program name."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
