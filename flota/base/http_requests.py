"""Sends one GET request on a socket, without the memory that a full HTTP client takes in every node's processes.

Only the status line is parsed, because a health check must accept a server whose headers are invalid. The caller sets
the deadline.
"""

import asyncio
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_STATUS_LINE = re.compile(rb"HTTP/\d\.\d (\d{3})[ \r\n]")
_INFORMATIONAL = re.compile(rb"HTTP/\d\.\d 1\d\d .*?\r\n\r\n", re.DOTALL)
_MAX_BYTES = 64 << 10
# Seconds for which the rest of a response is read: closing with unread data resets the connection, which servers log.
_DRAIN_TIMEOUT = 0.1


class Response(NamedTuple):
    """The status, which is 0 if there was no HTTP response, and the body if it was asked for."""

    status: int
    body: bytes = b""


async def get(connection: socket.socket, path: str, host: str, *, agent: str = "flota", limit: int = 0) -> Response:
    """Request `path` on a connected, non-blocking socket. Raises OSError.

    With a `limit`, the body is returned, and a response of more bytes is an error.
    """
    loop = asyncio.get_running_loop()
    # In HTTP/1.0 a body has no chunks, and ends with the connection.
    version = "1.0" if limit else "1.1"
    headers = f"Host: {host}\r\nUser-Agent: {agent}\r\nAccept: */*\r\nConnection: close\r\n"
    await loop.sock_sendall(connection, f"GET {path} HTTP/{version}\r\n{headers}\r\n".encode())
    status, received = await _status(connection)
    if not status:
        return Response(0)
    if not limit:
        with suppress(OSError):
            async with asyncio.timeout(_DRAIN_TIMEOUT):
                await _rest(connection, b"", _MAX_BYTES)
        return Response(status)
    return Response(status, (await _rest(connection, received, limit)).partition(b"\r\n\r\n")[2])


async def get_from(server: Path | tuple[str, int], path: str, host: str, *, limit: int = 0) -> Response:
    """Connect to a Unix socket, or to an address and a port, and `get`. Raises OSError."""
    family = socket.AF_UNIX if isinstance(server, Path) else socket.AF_INET6 if ":" in server[0] else socket.AF_INET
    with socket.socket(family) as connection:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, str(server) if isinstance(server, Path) else server)
        return await get(connection, path, host, limit=limit)


async def _status(connection: socket.socket) -> tuple[int, bytes]:
    """Return the final status, or 0, and the bytes that were read from its line on."""
    received, start = b"", 0
    while len(received) < _MAX_BYTES and (data := await asyncio.get_running_loop().sock_recv(connection, _MAX_BYTES)):
        received += data
        while informational := _INFORMATIONAL.match(received, start):
            start = informational.end()
        if (line := _STATUS_LINE.match(received, start)) and int(line[1]) >= 200:
            return int(line[1]), received[start:]
    return 0, b""


async def _rest(connection: socket.socket, received: bytes, limit: int) -> bytes:
    """Read until the server closes the connection. Raises OSError after `limit` bytes."""
    whole = bytearray(received)
    while len(whole) <= limit:
        if not (data := await asyncio.get_running_loop().sock_recv(connection, _MAX_BYTES)):
            return bytes(whole)
        whole += data
    raise OSError(f"the response has more than {limit:,} bytes")
