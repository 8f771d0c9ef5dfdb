"""A node's files and directories, and the locks that allow only one daemon at a time.

The locks use flock, so the kernel releases them however the daemon exits.
"""

import errno
import fcntl
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

# The maximum length of a unix socket's path, without its final zero byte (unix(7)).
_MAX_SOCKET_PATH = 107
_LOCK = "daemon.lock"


class CannotStart(Exception):
    """The daemon cannot start on this machine or with this state directory. The message is for users."""


@dataclass(frozen=True)
class NodePaths:
    """The paths in the state and run directories (docs/reference/files.md lists the main ones)."""

    state: Path
    run: Path

    @property
    def identity(self) -> Path:
        """PEM files of the node's identity. With autolock the key is encrypted."""
        return self.state / "identity"

    @property
    def open_identity(self) -> Path:
        """A copy of the identity with the key unencrypted, for flota's processes. The run directory is in memory."""
        return self.run / "identity"

    @property
    def record(self) -> Path:
        """The membership record, which exists only while the machine is a member."""
        return self.state / "node.json"

    @property
    def raft(self) -> Path:
        """A manager's log and snapshots."""
        return self.state / "raft"

    @property
    def checkouts(self) -> Path:
        """The leader's working trees of followed stacks."""
        return self.state / "checkouts"

    @property
    def dashboard(self) -> Path:
        """PEM files of the dashboard that managers serve."""
        return self.state / "dashboard"

    @property
    def boot_id(self) -> Path:
        """The id that distinguishes this machine from others with a copy of its disk."""
        return self.run / "boot-id"

    @property
    def socket(self) -> Path:
        """The socket for the command line and other tools."""
        return self.run / "flota.sock"

    @property
    def docker_socket(self) -> Path:
        """The socket for Docker's clients."""
        return self.run / "docker.sock"

    def child_socket(self, name: str) -> Path:
        """The socket on which a child process listens."""
        return self.run / f"{name}.sock"

    def child_file(self, name: str) -> Path:
        """A child process's pid file."""
        return self.run / f"{name}.pid"

    def claim(self) -> list[int]:
        """Create and lock both directories. Return the descriptors that hold the locks. Raises CannotStart."""
        longest = len(os.fsencode(self.child_socket("manager")))
        if longest > _MAX_SOCKET_PATH:
            raise CannotStart(
                f"invalid run directory {str(self.run)!r}: the sockets in it would have paths of {longest} bytes, "
                f"{_MAX_SOCKET_PATH} are allowed"
            )
        held: list[int] = []
        try:
            for directory, mode in ((self.state, 0o711), (self.run, 0o755)):
                held.append(_claim(directory, mode))
        except BaseException:
            for descriptor in held:
                os.close(descriptor)
            raise
        return held


def _claim(directory: Path, mode: int) -> int:
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=mode)
        descriptor = os.open(directory / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        hint = " (flota's daemon needs root)" if error.errno in (errno.EACCES, errno.EPERM) else ""
        raise CannotStart(f"cannot use the directory {directory}: {error.strerror}{hint}") from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.read(descriptor, 20).decode(errors="replace").strip() or "unknown"
        os.close(descriptor)
        raise CannotStart(f"another flota daemon (process {owner}) is using {directory}") from None
    # The process id is only for information, so a full disk must not keep the daemon from starting.
    with suppress(OSError):
        os.ftruncate(descriptor, 0)
        os.write(descriptor, f"{os.getpid()}\n".encode())
    return descriptor
