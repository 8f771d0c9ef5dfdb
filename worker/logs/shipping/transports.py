"""Transports to a collector. `put` returns once delivery is confirmed as far as possible, or raises OSError.

Over TCP, delivery means that the peer's kernel has acknowledged all data. If the connection breaks, the messages are
resent over a new one. For datagrams, a loss is detected only if the destination refuses them.

On a slow line, a TCP connection yields to heartbeats.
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
from contextlib import nullcontext
from typing import Protocol

from flota.base.backoff import Backoff
from flota.base.bulk_traffic import sample, yielding
from flota.v1.log_drivers import Address

_CONNECT_LIMIT = 10.0
# Timeout in seconds for sent data to arrive. Over TCP, each acknowledgement restarts it, as a thin line needs longer.
_ARRIVAL_LIMIT = 30.0
_PROGRESS_INTERVAL = 1.0
_SHORTEST, _LONGEST = 0.001, 0.05
_TCP_STATE_CLOSED = 7
_SIOCOUTQ = termios.TIOCOUTQ


class Refused(Exception):
    """The collector has refused some or all of the lines, and would refuse them again."""


class TooLarge(Refused):
    """The collector has refused a request for its size."""


class Skipped(Refused):
    """All messages were sent, except for those at `indices`."""

    def __init__(self, indices: Sequence[int]) -> None:
        super().__init__("a message is too large for a datagram")
        self.indices = indices


class Wire(Protocol):
    """A transport for a protocol's encoded messages."""

    async def put(self, messages: Sequence[bytes]) -> None:
        """Send all messages. After an error, the caller retries with the same messages."""
        ...

    def close(self) -> None:
        """Close the connection. The next `put` reconnects."""
        ...


class Stream:
    """A stream transport: TCP, TLS or a Unix socket."""

    def __init__(self, address: Address, context: "ssl.SSLContext | None" = None) -> None:
        self._address = address
        self._context = context
        self._ends: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def put(self, messages: Sequence[bytes]) -> None:
        """Raises OSError, TimeoutError."""
        _, writer = await self.connection()
        with nullcontext() if self._address.path else yielding(writer.get_extra_info("socket").fileno()):
            writer.write(b"".join(messages))
            await _arrival(writer)

    async def connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return the connection, reconnecting if the peer has closed it. Raises OSError, TimeoutError."""
        if self._ends is not None and (self._ends[0].at_eof() or self._ends[1].is_closing()):
            self.close()
        if self._ends is None:
            async with asyncio.timeout(_CONNECT_LIMIT):
                if self._address.path:
                    self._ends = await asyncio.open_unix_connection(self._address.path, ssl=self._context)
                else:
                    host, port = self._address.host, self._address.port
                    self._ends = await asyncio.open_connection(host, port, ssl=self._context)
            # Make `drain` wait until all data has been handed to the kernel.
            self._ends[1].transport.set_write_buffer_limits(0)
        return self._ends

    def close(self) -> None:
        """Abort the connection and discard unsent data."""
        if self._ends is not None:
            self._ends[1].transport.abort()
            self._ends = None


async def _arrival(writer: asyncio.StreamWriter) -> None:
    """Wait until all written data has arrived. Raises OSError, and TimeoutError if no more of it arrives."""
    connection, time = writer.get_extra_info("socket"), asyncio.get_running_loop().time
    arrived, ends_at = 0, time() + _ARRIVAL_LIMIT
    while True:
        try:
            async with asyncio.timeout(_PROGRESS_INTERVAL) as step:
                await writer.drain()
                return await _acknowledged(connection)
        except TimeoutError:
            if not step.expired():
                raise
            if connection.family != socket.AF_UNIX and (latest := sample(connection).acknowledged_bytes) > arrived:
                arrived, ends_at = latest, time() + _ARRIVAL_LIMIT
            if time() >= ends_at:
                raise


async def _acknowledged(connection: socket.socket) -> None:
    """Wait until the socket's send queue is empty. Raises ConnectionResetError."""
    backoff = Backoff(_SHORTEST, _LONGEST, jitter=0)
    while True:
        if connection.fileno() < 0:
            raise ConnectionResetError("the connection broke")
        waiting = struct.unpack("i", fcntl.ioctl(connection.fileno(), _SIOCOUTQ, b"\0" * 4))[0]
        if connection.family != socket.AF_UNIX:
            state = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
            if state == _TCP_STATE_CLOSED:
                raise ConnectionResetError("the connection broke")
        if not waiting:
            return
        await asyncio.sleep(backoff.next_delay())


class Datagrams:
    """A datagram transport: UDP or a Unix socket."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._socket: socket.socket | None = None
        # The number of messages of the current batch that were sent successfully. A retry resumes after them.
        self._sent = 0
        self._skipped: set[int] = set()

    async def put(self, messages: Sequence[bytes]) -> None:
        """Raises OSError, Skipped."""
        if self._socket is None:
            self._socket = await self._opened()
        for message in messages[self._sent :]:
            try:
                await self._send(self._socket, message)
            except OSError as error:
                if error.errno != errno.EMSGSIZE:
                    raise
                self._skipped.add(self._sent)
            # A host without a listener refuses the datagram. On loopback, the error is set before `send` returns.
            if refused := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(refused, os.strerror(refused))
            self._sent += 1
        self._sent = 0
        if skipped := sorted(self._skipped):
            self._skipped.clear()
            raise Skipped(skipped)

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
        """Close the socket. The next `put` resolves the address again."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def wire_to(address: Address, context: "ssl.SSLContext | None" = None) -> Wire:
    """Return the transport for the address's scheme."""
    return Datagrams(address) if address.scheme in ("udp", "unixgram") else Stream(address, context)


def trusted(authority: str, certificate: str, key: str, *, anybody: bool = False) -> ssl.SSLContext:
    """Build a TLS context from local files, by default with the system's CAs. Raises OSError, also for bad files."""
    context = ssl.create_default_context(cafile=authority or None)
    if certificate:
        context.load_cert_chain(certificate, key or None)
    if anybody:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
