"""TCP connections that begin inside a network namespace, as if a program there had made them."""

import asyncio
import socket
from pathlib import Path

from flota.overlay.kernel import namespaces


async def connect(namespace: Path | None, home: int, address: str, port: int) -> socket.socket:
    """A connected, non-blocking socket of a kept namespace, or of the node's (None); the caller closes it.

    Raises OSError. It has no timeout of its own.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    if namespace is None:
        connection = socket.socket(family)
    else:
        # A socket stays in the namespace where it was created. Nothing awaits here, so the loop's thread may enter.
        with namespaces.entered(namespace, home):
            connection = socket.socket(family)
    try:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, (address, port))
    except BaseException:
        connection.close()
        raise
    return connection
