"""Confines flota's helper programs to a container's or a volume's directory with chroot(2)."""

import ctypes
import os
import sys
import tarfile
from importlib.machinery import BuiltinImporter, FrozenImporter
from pathlib import Path

_CLONE_NEWUSER = 0x10000000
_libc = ctypes.CDLL(None, use_errno=True)


def enter(root: str, users: str = "") -> None:
    """Chroot this process into `root`, and disable further imports. Raises OSError.

    `users` is a user namespace to join as its root user. A container's namespace need not be given: it is found next to
    `root`, as in /proc/PID. File owners then appear as the container sees them.
    """
    namespace = users or str(Path(root).parent / "ns/user")
    joined = _opened(namespace) if users or os.path.exists(namespace) else None
    # Looking up a user name would make the C library load libnss_*.so from the container.
    for name in ("pwd", "grp"):
        setattr(tarfile, name, None)
    os.chroot(root)
    os.chdir("/")
    if joined is not None:
        _join(joined)
    # Python must not import modules from the container either.
    sys.meta_path[:] = [BuiltinImporter, FrozenImporter]


def _opened(namespace: str) -> int | None:
    """Open a user namespace; None if this process is already in it."""
    if os.path.samestat(os.stat(namespace), os.stat("/proc/self/ns/user")):
        return None
    return os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)


def _join(namespace: int) -> None:
    if _libc.setns(namespace, _CLONE_NEWUSER) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"setns: {os.strerror(number)}")
    os.close(namespace)
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
