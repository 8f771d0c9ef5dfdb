"""Replaces the daemon's stale sockets in running containers after the daemon has restarted.

A bind mount of a socket refers to its inode, and a restarted daemon must bind a new one (unix(7)). The new socket is
therefore mounted at the same path in the container's mount namespace, and the container's programs only have to
reconnect. The mounts are taken from config.json, because the container's own mount table cannot be trusted. All
functions block.
"""

import ctypes
import json
import os
import stat
import struct
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from flota.base.c_library import checked, libc
from flota.worker.runtime.filesystem import mounts

_SYS_OPEN_TREE, _SYS_MOVE_MOUNT, _SYS_MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000
_OPEN_TREE_CLONE = 1
_MOVE_MOUNT_F_EMPTY_PATH, _MOVE_MOUNT_T_SYMLINKS = 0x4, 0x10
_MOUNT_ATTR_RDONLY = 1
_MS_PRIVATE = 1 << 18


def replace(pid: int, config: Path, sockets: Collection[Path]) -> list[str]:
    """Remount `sockets` where they are stale in the container of process `pid`. Returns those targets.

    Raises OSError.
    """
    table = Path(f"/proc/{pid}/mountinfo").read_text(errors="replace")
    # Check the mount table first. Most containers have no stale socket, and accessing their mount sources could block
    # on a hung network share.
    stale = {os.path.realpath(one) for one in sockets if f"/{one.name}//deleted " in table}
    replaced = []
    for mount in json.loads(config.read_text())["mounts"] if stale else ():
        source = os.path.realpath(mount["source"]) if mount["type"] == "bind" else ""
        if source in stale and stat.S_ISSOCK(os.stat(source).st_mode):
            # The thread cannot leave the container's namespace again, so it is used only once.
            with ThreadPoolExecutor(1, "sockets") as thread:
                thread.submit(_mount_in, pid, source, mount["destination"], "ro" in mount["options"]).result()
            replaced.append(mount["destination"])
    return replaced


def _mount_in(pid: int, source: str, target: str, read_only: bool) -> None:
    with ExitStack() as stack:
        namespace = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY)
        stack.callback(os.close, namespace)
        tree = checked(libc.syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(source), _OPEN_TREE_CLONE | os.O_CLOEXEC))
        stack.callback(os.close, tree)
        wanted = struct.pack("QQQQ", _MOUNT_ATTR_RDONLY if read_only else 0, 0, _MS_PRIVATE, 0)
        checked(libc.syscall(_SYS_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, wanted, ctypes.c_size_t(len(wanted))))
        os.unshare(os.CLONE_FS)
        os.setns(namespace, os.CLONE_NEWNS)
        if not stat.S_ISSOCK(os.stat(target).st_mode):
            return
        # The kernel cannot mount on top of a deleted file.
        mounts.unmount(Path(target))
        flags = _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_SYMLINKS
        checked(libc.syscall(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), flags))
