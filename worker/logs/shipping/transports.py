"""Transports to a collector. `put` returns when messages have arrived, as far as is known; else it raises OSError.

Over TCP that is when the other machine's kernel has acknowledged everything: what a connection that breaks had not
brought there is put again, over the next one. Of datagrams only those are known to be lost that a machine refuses.
"""

import asyncio
import errno
import fcntl
import os
import socket
import ssl
import struct
import termios
from collections.abc import Sequence
from typing import Protocol

from flota.base.backoff import Backoff
from flota.v1.log_drivers import Address

_CONNECT_LIMIT = 10.0
# For everything that was put to be acknowledged.
_ARRIVAL_LIMIT = 30.0
_SHORTEST, _LONGEST = 0.001, 0.05
_TCP_STATE_CLOSED = 7
_SIOCOUTQ = termios.TIOCOUTQ


class Wire(Protocol):
    """What a protocol puts its messages on."""

    async def put(self, messages: Sequence[bytes]) -> None:
        """All of them; when it raises, the same ones are put again."""
        ...

    def close(self) -> None:
        """Let go of the connection; the next `put` makes another."""
        ...


class Stream:
    """TCP, TLS, or a stream socket of this machine."""

    def __init__(self, address: Address, context: "ssl.SSLContext | None" = None) -> None:
        self._address = address
        self._context = context
        self._ends: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def put(self, messages: Sequence[bytes]) -> None:
        """Raises OSError, TimeoutError."""
        _, writer = await self.connection()
        writer.write(b"".join(messages))
        async with asyncio.timeout(_ARRIVAL_LIMIT):
            await writer.drain()
            await _acknowledged(writer.get_extra_info("socket"))

    async def connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """The one there is, unless its other end has closed it. Raises OSError, TimeoutError."""
        if self._ends is not None and (self._ends[0].at_eof() or self._ends[1].is_closing()):
            self.close()
        if self._ends is None:
            async with asyncio.timeout(_CONNECT_LIMIT):
                if self._address.path:
                    self._ends = await asyncio.open_unix_connection(self._address.path, ssl=self._context)
                else:
                    host, port = self._address.host, self._address.port
                    self._ends = await asyncio.open_connection(host, port, ssl=self._context)
            # Drained is what the kernel has.
            self._ends[1].transport.set_write_buffer_limits(0)
        return self._ends

    def close(self) -> None:
        """What had not arrived is forgotten."""
        if self._ends is not None:
            self._ends[1].transport.abort()
            self._ends = None


async def _acknowledged(connection: socket.socket) -> None:
    """Until nothing is on its way any longer. Raises ConnectionResetError."""
    backoff = Backoff(_SHORTEST, _LONGEST, jitter=0)
    while True:
        waiting = struct.unpack("i", fcntl.ioctl(connection.fileno(), _SIOCOUTQ, b"\0" * 4))[0]
        if connection.family != socket.AF_UNIX:
            state = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
            if state == _TCP_STATE_CLOSED:
                raise ConnectionResetError("the connection broke")
        if not waiting:
            return
        await asyncio.sleep(backoff.next_delay())


class Datagrams:
    """UDP, or a datagram socket of this machine."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._socket: socket.socket | None = None
        # Of the messages that are put, those that were not refused.
        self._sent = 0

    async def put(self, messages: Sequence[bytes]) -> None:
        """Raises OSError."""
        if self._socket is None:
            self._socket = await self._opened()
        for message in messages[self._sent :]:
            try:
                await self._send(self._socket, message)
            except OSError as error:
                if error.errno != errno.EMSGSIZE:
                    raise
                # No datagram holds it, however often it is tried.
            # A machine without a listener there refuses it; on this machine, before `send` returns.
            if refused := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(refused, os.strerror(refused))
            self._sent += 1
        self._sent = 0

    async def _send(self, target: socket.socket, message: bytes) -> None:
        async with asyncio.timeout(_ARRIVAL_LIMIT):
            await asyncio.get_running_loop().sock_sendall(target, message)

    async def _opened(self) -> socket.socket:
        if self._address.path:
            family, address = socket.AF_UNIX, self._address.path
        else:
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(self._address.host, self._address.port, type=socket.SOCK_DGRAM)
            family, address = found[0][0], found[0][4]  # type: ignore[assignment]
        made = socket.socket(family, socket.SOCK_DGRAM)
        made.setblocking(False)
        try:
            made.connect(address)
        except OSError:
            made.close()
            raise
        return made

    def close(self) -> None:
        """The next message looks the address up again."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def wire_to(address: Address, context: "ssl.SSLContext | None" = None) -> Wire:
    """By the address's scheme."""
    return Datagrams(address) if address.scheme in ("udp", "unixgram") else Stream(address, context)


def trusted(authority: str, certificate: str, key: str, *, anybody: bool = False) -> ssl.SSLContext:
    """Files of this machine; without an authority the system's. Raises OSError (also for files that make no sense)."""
    context = ssl.create_default_context(cafile=authority or None)
    if certificate:
        context.load_cert_chain(certificate, key or None)
    if anybody:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
