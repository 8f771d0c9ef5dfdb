"""Opens TCP connections from inside a network namespace, as a program in that namespace would."""

import asyncio
import socket
from pathlib import Path

from flota.overlay.kernel import namespaces


async def connect(namespace: Path | None, home: int, address: str, port: int) -> socket.socket:
    """Return a connected, non-blocking socket in `namespace` (None: the node's). The caller closes it.

    Raises OSError. Has no timeout.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    if namespace is None:
        connection = socket.socket(family)
    else:
        # A socket stays in the namespace where it was created. Entering on the loop's thread is safe: nothing awaits.
        with namespaces.entered(namespace, home):
            connection = socket.socket(family)
    try:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, (address, port))
    except BaseException:
        connection.close()
        raise
    return connection
