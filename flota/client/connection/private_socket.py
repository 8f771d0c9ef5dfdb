"""A listening socket that only this user can reach. On Linux it leaves no file behind if the process is killed."""

import os
import socket
import tempfile
from contextlib import ExitStack, suppress


def listen(owner: ExitStack) -> tuple[socket.socket, str]:
    """Return the socket and a path at which this process can connect to it until `owner` closes. Raises OSError."""
    # O_PATH exists only on Linux, and some sandboxes have no /proc.
    with suppress(AttributeError, OSError):
        return _without_name(owner)
    return _in(owner.enter_context(_directory()), owner)


def _without_name(owner: ExitStack) -> tuple[socket.socket, str]:
    """Listen on an unlinked socket file. An abstract socket has no permissions, so any local user could connect."""
    with _directory() as directory:
        listener, path = _in(directory, owner)
        descriptor = os.open(path, os.O_PATH)
        owner.callback(os.close, descriptor)
    path = f"/proc/self/fd/{descriptor}"
    with socket.socket(socket.AF_UNIX) as trial:
        trial.connect(path)
        listener.accept()[0].close()
    return listener, path


def _directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="flota-ssh-", ignore_cleanup_errors=True)


def _in(directory: str, owner: ExitStack) -> tuple[socket.socket, str]:
    listener, path = owner.enter_context(socket.socket(socket.AF_UNIX)), f"{directory}/sock"
    listener.bind(path)
    listener.listen()
    return listener, path
