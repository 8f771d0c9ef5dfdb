"""What wireguard-go leaves to the system's defaults, and a node under load needs larger: socket buffers, processors.

Its UDP sockets have 208 KiB. While it waits for a processor, packets come in for longer than that lasts, and the kernel
drops them: a fifth of a TCP stream on two busy cores. The sysctl would change every socket of the machine;
pidfd_getfd(2) (Linux 5.6) changes these.

It hands packets to the kernel one by one, and its writing thread would take each of them through VXLAN, the bridge and
the task's TCP before it takes the next. With receive packet steering (RPS) they wait for the processor of their flow,
which finds several when it comes to them: VXLAN joins those (GRO), and everything behind it is done once for all of
them. The setting exists only in sysfs, which shows the namespace in which it was mounted: so sysfs is mounted from the
calling thread (fsmount, Linux 5.2) without a mount point.

Blocking: call it on the overlay's kernel thread.
"""

import ctypes
import os
import socket
from collections.abc import Iterator
from contextlib import closing, suppress

# Bytes, each way; the kernel doubles them, and counts its own overhead in.
BUFFER = 4 << 20
_SYS_PIDFD_GETFD = 438
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_SYS_FSOPEN, _SYS_FSCONFIG, _SYS_FSMOUNT = 430, 431, 432
_FSOPEN_CLOEXEC = _FSMOUNT_CLOEXEC = 1
_FSCONFIG_CMD_CREATE = 6

_libc = ctypes.CDLL(None, use_errno=True)


def enlarge_buffers(pid: int) -> None:
    """Give the UDP sockets that process `pid` has now large buffers. Raises OSError."""
    for one in _sockets(pid):
        with closing(one):
            if one.family in (socket.AF_INET, socket.AF_INET6) and one.type == socket.SOCK_DGRAM:
                one.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER)
                one.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, BUFFER)


def steer(device: str) -> None:
    """Let all processors work on what comes in through `device` of the thread's namespace. Raises OSError."""
    processors = os.cpu_count() or 1
    if processors == 1:
        return
    sysfs = _mounted_sysfs()
    try:
        queue = os.open(f"class/net/{device}/queues/rx-0/rps_cpus", os.O_WRONLY | os.O_CLOEXEC, dir_fd=sysfs)
        try:
            os.write(queue, cpu_mask(processors).encode())
        finally:
            os.close(queue)
    finally:
        os.close(sysfs)


def cpu_mask(processors: int) -> str:
    """The first so many processors as the kernel writes a set of them: words of 32 bits, the highest first."""
    digits = f"{(1 << processors) - 1:x}"
    digits = digits.zfill(len(digits) + -len(digits) % 8)
    return ",".join(digits[start : start + 8] for start in range(0, len(digits), 8))


def _sockets(pid: int) -> Iterator[socket.socket]:
    """The process's sockets, under descriptors of our own."""
    process = os.pidfd_open(pid)
    try:
        for name in os.listdir(f"/proc/{pid}/fd"):
            # It may have been closed meanwhile.
            with suppress(FileNotFoundError):
                if os.readlink(f"/proc/{pid}/fd/{name}").startswith("socket:"):
                    ours = _call(f"socket of process {pid}", _SYS_PIDFD_GETFD, process, int(name), 0)
                    yield socket.socket(fileno=ours)
    finally:
        os.close(process)


def _mounted_sysfs() -> int:
    """A descriptor of sysfs as the thread's network namespace has it."""
    what = "mount of sysfs"
    context = _call(what, _SYS_FSOPEN, b"sysfs", _FSOPEN_CLOEXEC)
    try:
        _call(what, _SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return _call(what, _SYS_FSMOUNT, context, _FSMOUNT_CLOEXEC, 0)
    finally:
        os.close(context)


def _call(what: str, number: int, *arguments: bytes | int | None) -> int:
    result: int = _libc.syscall(number, *arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{what}: {os.strerror(code)}")
    return result
