"""Receives a command's terminal from crun (`--console-socket`).

Otherwise crun copies the terminal's output itself, and writes what is left at the command's exit to its own log.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from flota.worker.runtime.container import ContainerError


@contextmanager
def listening(path: Path) -> Iterator[socket.socket]:
    """Listen at `path` during the block. The socket's name is an alias of `path` within the limit of 107 bytes."""
    with ExitStack() as stack, socket.socket(socket.AF_UNIX) as listener:
        directory = os.open(path.parent, os.O_PATH)
        stack.callback(os.close, directory)
        stack.callback(path.unlink, missing_ok=True)
        # A killed worker may have left its socket.
        path.unlink(missing_ok=True)
        listener.bind(f"/proc/{os.getpid()}/fd/{directory}/{path.name}")
        path.chmod(0o600)
        listener.listen()
        listener.setblocking(False)
        yield listener


def receive(listener: socket.socket) -> int:
    """Return the terminal's descriptor, which crun sends before it writes the PID file. Raises ContainerError."""
    try:
        with listener.accept()[0] as connection:
            connection.setblocking(False)
            _, (descriptor,), _, _ = socket.recv_fds(connection, 4096, 1)
    except (OSError, ValueError) as error:
        raise ContainerError(f"the runtime did not send the command's terminal: {error}") from None
    os.set_inheritable(descriptor, False)
    return descriptor
