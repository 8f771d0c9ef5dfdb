"""The optional user namespace of this node's containers: root in them is an unprivileged user on the node.

All containers share one namespace, as with dockerd's --userns-remap. The owners of files on the node's disk (layers,
writable layers, volumes) do not change. Instead, containers see an idmapped mount of the state directory, which shifts
the owners (mount_setattr(2); overlayfs supports this since Linux 5.19). So the namespace can be turned on or off for
existing containers, and `docker cp`, commits and backups are not affected.

    RUN/users/namespace   the namespace, which also owns the containers' network namespaces
              state       STATE with shifted owners
"""

import ctypes
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from flota.base.c_library import checked, libc
from flota.base.files import path_checks
from flota.overlay.kernel.namespaces import USERS
from flota.v1.process_pb2 import SubordinateIds
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.machine import RuntimeUnavailable

_SYS_OPEN_TREE, _SYS_MOVE_MOUNT, _SYS_MOUNT_SETATTR = 428, 429, 442
_SYS_CAPGET, _SYS_CAPSET = {"x86_64": (125, 126)}.get(os.uname().machine, (90, 91))
_CLONE, _CLOEXEC, _EMPTY_PATH, _MOVE_EMPTY = 1, 0x80000, 0x1000, 4
_IDMAP = 0x100000
_AT_FDCWD = -100
_CAPABILITIES_3 = 0x20080522
_MS_BIND, _MS_PRIVATE = 4096, 1 << 18


@dataclass(frozen=True)
class UserNamespace:
    """The containers' user namespace. `ids` is the range of host user and group IDs that container IDs map to."""

    run: Path
    state: Path
    ids: SubordinateIds

    @property
    def path(self) -> Path:
        """The file that the namespace is mounted at."""
        return self.run / USERS

    @property
    def _shifted(self) -> Path:
        return self.path.parent / "state"

    def prepare(self) -> None:
        """Create the namespace, or keep one that containers may still use. Blocks. Raises RuntimeUnavailable."""
        if mounts.is_mounted(self.path) and mounts.is_mounted(self._shifted) and self._is_ours():
            return
        forget(self.run)
        try:
            self.path.parent.mkdir(mode=0o711, exist_ok=True)
            self._make_namespace()
            self._shift_state()
        except OSError as error:
            forget(self.run)
            raise RuntimeUnavailable(
                f"containers cannot have users of their own (--userns-remap): {error}; it takes Linux 5.19, and a file "
                f"system at {self.state} that can be mounted with other owners, such as ext4, xfs or btrfs"
            ) from None

    def _is_ours(self) -> bool:
        status = self._shifted.stat()
        return (status.st_uid, status.st_gid) == (self.ids.first_user, self.ids.first_group)

    def _make_namespace(self) -> None:
        command = ["unshare", "--user", "sh", "-c", "echo; read _"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            process.stdout.readline()
            for name, first in (("uid_map", self.ids.first_user), ("gid_map", self.ids.first_group)):
                Path(f"/proc/{process.pid}/{name}").write_text(f"0 {first} {self.ids.count}")
            self.path.touch()
            mounts.mount(f"/proc/{process.pid}/ns/user", self.path, "", _MS_BIND)

    def _shift_state(self) -> None:
        self._shifted.mkdir()
        # Do not clone submounts, because a network file system cannot be idmapped.
        tree = checked(libc.syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(self.state), _CLONE | _CLOEXEC), "open_tree")
        namespace = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            wanted = struct.pack("QQQQ", _IDMAP, 0, 0, namespace)
            checked(libc.syscall(_SYS_MOUNT_SETATTR, tree, b"", _EMPTY_PATH, wanted, len(wanted)), "mount_setattr")
            place = os.fsencode(self._shifted)
            checked(libc.syscall(_SYS_MOVE_MOUNT, tree, b"", _AT_FDCWD, place, _MOVE_EMPTY), "move_mount")
            mounts.mount("", self._shifted, "", _MS_PRIVATE)
        finally:
            os.close(namespace)
            os.close(tree)

    def inside(self, path: Path) -> Path:
        """Return the idmapped equivalent of a path in the state directory, or `path` itself on another file system."""
        if not path.is_relative_to(self.state):
            return path
        shifted = self._shifted / path.relative_to(self.state)
        return shifted if path_checks.exists(shifted) and os.path.samestat(shifted.stat(), path.stat()) else path

    def give(self, path: Path, uid: int = 0, gid: int = 0) -> None:
        """Change a file's owner to a user and group as seen in containers. Raises OSError."""
        os.chown(path, self.ids.first_user + uid, self.ids.first_group + gid, follow_symlinks=False)

    @contextmanager
    def acting(self) -> Iterator[None]:
        """Make the calling thread, and any overlay it mounts in the block, create files as the containers' root."""
        libc.setfsgid(self.ids.first_group)
        libc.setfsuid(self.ids.first_user)
        try:
            # setfsuid has cleared the thread's file-related capabilities.
            _raise_capabilities()
            yield
        finally:
            libc.setfsuid(0)
            libc.setfsgid(0)
            _raise_capabilities()


def _raise_capabilities() -> None:
    """Make all permitted capabilities of the calling thread effective. Raises OSError."""
    header = ctypes.create_string_buffer(struct.pack("Ii", _CAPABILITIES_3, 0))
    data = ctypes.create_string_buffer(24)
    checked(libc.syscall(_SYS_CAPGET, header, data), "capget")
    _, permitted, inheritable, _, more_permitted, more_inheritable = struct.unpack("6I", data.raw[:24])
    wanted = struct.pack("6I", permitted, permitted, inheritable, more_permitted, more_permitted, more_inheritable)
    checked(libc.syscall(_SYS_CAPSET, header, ctypes.create_string_buffer(wanted)), "capset")


def forget(run: Path) -> None:
    """Unmount the namespace, so that new containers do not use it. Existing ones keep it. Blocks. Raises OSError."""
    place = (run / USERS).parent
    if path_checks.exists(place):
        mounts.unmount_below(place)
        for name in ("namespace", "state"):
            path = place / name
            path.rmdir() if path_checks.is_dir(path) else path.unlink(missing_ok=True)
        place.rmdir()
