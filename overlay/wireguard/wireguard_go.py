"""Tunes wireguard-go for load, with larger socket buffers and receive packet steering.

wireguard-go's UDP sockets default to 208 KiB. They overflow while the process waits for a CPU, and the kernel drops
packets: a fifth of a TCP stream on two busy cores. A sysctl would affect every socket on the machine, so this module
changes only these sockets, through pidfd_getfd(2) (Linux 5.6).

wireguard-go writes packets to the kernel one by one, and its writer thread would carry each through VXLAN, the bridge
and the task's TCP stack. With receive packet steering (RPS), packets queue for their flow's CPU instead. VXLAN can then
merge them (GRO), and the later stages run once per batch. The setting exists only in sysfs, which shows the namespace
in which it was mounted. So the calling thread mounts sysfs without a mount point (fsmount, Linux 5.2).

Blocking: call it on the overlay's kernel thread.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import closing, suppress

from flota.base import linux_calls
from flota.base.c_library import checked, libc
from flota.base.files.descriptors import Closing

# The buffer size in bytes for each direction. The kernel doubles it to account for its own overhead.
BUFFER = 4 << 20
_SYS_PIDFD_GETFD = 438
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_SYS_FSOPEN, _SYS_FSCONFIG, _SYS_FSMOUNT = 430, 431, 432
_FSOPEN_CLOEXEC = _FSMOUNT_CLOEXEC = 1
_FSCONFIG_CMD_CREATE = 6


def enlarge_buffers(pid: int) -> None:
    """Enlarge the buffers of the UDP sockets that process `pid` currently has. Raises OSError."""
    for one in _sockets(pid):
        with closing(one):
            if one.family in (socket.AF_INET, socket.AF_INET6) and one.type == socket.SOCK_DGRAM:
                one.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER)
                one.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, BUFFER)


def steer(device: str) -> None:
    """Enable RPS on all CPUs for `device` in the calling thread's namespace. Raises OSError."""
    processors = os.cpu_count() or 1
    if processors == 1:
        return
    with Closing(_mounted_sysfs()) as sysfs:
        queue = os.open(f"class/net/{device}/queues/rx-0/rps_cpus", os.O_WRONLY | os.O_CLOEXEC, dir_fd=sysfs)
        try:
            os.write(queue, cpu_mask(processors).encode())
        finally:
            os.close(queue)


def cpu_mask(processors: int) -> str:
    """Format a kernel CPU mask of the first `processors` CPUs: 32-bit words, the highest first."""
    digits = f"{(1 << processors) - 1:x}"
    digits = digits.zfill(len(digits) + -len(digits) % 8)
    return ",".join(digits[start : start + 8] for start in range(0, len(digits), 8))


def _sockets(pid: int) -> Iterator[socket.socket]:
    """Yield duplicates of another process's sockets."""
    with Closing(linux_calls.pidfd_open(pid)) as process:
        for name in os.listdir(f"/proc/{pid}/fd"):
            # The descriptor may have been closed in the meantime.
            with suppress(FileNotFoundError):
                if os.readlink(f"/proc/{pid}/fd/{name}").startswith("socket:"):
                    ours = _call(f"socket of process {pid}", _SYS_PIDFD_GETFD, process, int(name), 0)
                    yield socket.socket(fileno=ours)


def _mounted_sysfs() -> int:
    """Return a descriptor of sysfs as seen from the calling thread's network namespace."""
    what = "mount of sysfs"
    with Closing(_call(what, _SYS_FSOPEN, b"sysfs", _FSOPEN_CLOEXEC)) as context:
        _call(what, _SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return _call(what, _SYS_FSMOUNT, context, _FSMOUNT_CLOEXEC, 0)


def _call(what: str, number: int, *arguments: bytes | int | None) -> int:
    return checked(libc.syscall(number, *arguments), what)
