"""Streamed answers: frames of Docker's multiplexed streams, lines of JSON, hijacked connections."""

from __future__ import annotations

import array
import asyncio
import fcntl
import json
import select
import socket
import struct
import termios
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from types import TracebackType
from typing import Any

import grpc.aio
import structlog
from aiohttp import web

from flota.base.backoff import Backoff
from flota.docker_api.failures import failure_of
from flota.docker_api.http import Call
from flota.rpc.errors import FlotaError

_log = structlog.get_logger("gateway")
STDOUT, STDERR = 1, 2
# Seconds to wait for the client to read the headers; long, for busy machines.
_HEAD_LIMIT = 5.0
_GONE_INTERVAL = 1.0
# Seconds that a client has to notice the end.
_GOODBYE = 1.0
MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
RAW = "application/vnd.docker.raw-stream"


def frame(stream: int, data: bytes) -> bytes:
    """One frame: which stream, three zeros, the length, the data (moby's pkg/stdcopy)."""
    return struct.pack(">BxxxL", stream, len(data)) + data


class Streaming:
    """A streamed answer. An error ends it early, and the client sees a truncated answer.

    With `told` the error is the last line of JSON, as `docker pull` and `docker load` expect.
    """

    def __init__(self, call: Call, content_type: str, told: bool = False) -> None:
        self.response = web.StreamResponse(headers={"Content-Type": content_type, **call.headers})
        self._call = call
        self._told = told

    async def __aenter__(self) -> Streaming:
        await self.response.prepare(self._call.request)
        return self

    async def write(self, data: bytes) -> None:
        """Write, and wait while the client does not read."""
        await self.response.write(data)

    async def line(self, value: Any) -> None:
        """Write one line of JSON."""
        await self.write(json.dumps(value, separators=(",", ":")).encode() + b"\r\n")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if isinstance(error, FlotaError | grpc.aio.AioRpcError):
            text = str(failure_of(error))
            _log.info("a stream broke off", path=self._call.request.path, reason=text)
            if self._told:
                await self.line({"errorDetail": {"message": text}, "error": text})
            else:
                self.response.force_close()
            return True
        return isinstance(error, ConnectionError)


async def passed_on(call: Call, going: Any, content_type: str) -> web.StreamResponse:
    """Stream the data in the messages of a gRPC call, and cancel the call at the end.

    The headers are sent with the first message: until then an error has its own HTTP status.
    """
    parts = aiter(going)
    try:
        part = await anext(parts, None)
        async with Streaming(call, content_type) as out:
            while part is not None:
                await out.write(part.data)
                part = await anext(parts, None)
        return out.response
    finally:
        going.cancel()


class Hijacked:
    """A hijacked connection: no longer HTTP, but plain bytes in both directions.

    `open` it from a handler, then read chunks from it and write to it; return `response` at the end.
    """

    def __init__(self, transport: asyncio.Transport, old: asyncio.BaseProtocol) -> None:
        self._transport = transport
        self._protocol = _Bytes(transport, old)
        self.response = _AlreadyAnswered()

    @classmethod
    async def open(cls, call: Call, content_type: str) -> Hijacked:
        """Hijack the connection: answer 101 if the client asked for an upgrade, else 200 (for old clients)."""
        request = call.request
        await request.read()
        transport = request.transport
        if not isinstance(transport, asyncio.Transport):
            raise ConnectionResetError("the client has gone")
        hijacked = cls(transport, transport.get_protocol())
        if "upgrade" in request.headers.get("Connection", "").lower():
            head = f"HTTP/1.1 101 UPGRADED\r\nContent-Type: {content_type}\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n"
        else:
            head = f"HTTP/1.1 200 OK\r\nContent-Type: {content_type}\r\n"
        head += "".join(f"{name}: {value}\r\n" for name, value in call.headers.items())
        transport.set_protocol(hijacked._protocol)
        transport.write(f"{head}\r\n".encode())
        await _taken(transport)
        return hijacked

    async def write(self, data: bytes) -> None:
        """Write, and wait while the client does not read. Raises ConnectionResetError when it has gone."""
        if self._transport.is_closing():
            raise ConnectionResetError("the client has gone")
        self._transport.write(data)
        await self._protocol.may_write.wait()

    async def chunks(self) -> AsyncIterator[bytes]:
        """The client's data, until it closes its sending side."""
        while data := await self._protocol.incoming.get():
            yield data
            if self._protocol.incoming.empty():
                self._transport.resume_reading()

    @property
    def gone(self) -> bool:
        """Whether the whole connection has ended, not just the client's half."""
        return self._protocol.lost.is_set()

    async def until_gone(self) -> None:
        """Wait until the client's other half is closed, too. Nothing tells of that while there is no output for it."""
        wire = self._transport.get_extra_info("socket")
        while not self.gone:
            if wire is not None and wire.fileno() >= 0 and _is_hung_up(wire.fileno()):
                return
            await asyncio.sleep(_GONE_INTERVAL)

    def close(self) -> None:
        """Close it; buffered data is still sent."""
        self._transport.close()

    async def finish(self) -> None:
        """Close it when the client has noticed the end, or after a moment.

        What it still sends is dropped. Were it left unread, the client would get ECONNRESET instead of the end.
        """
        # (With TLS the end can only be told by closing.)
        if not self._transport.is_closing() and self._transport.can_write_eof():
            self._protocol.drops = True
            self._transport.resume_reading()
            self._transport.write_eof()
            with suppress(TimeoutError):
                async with asyncio.timeout(_GOODBYE):
                    await self._protocol.ended.wait()
        self._transport.close()


def _is_hung_up(descriptor: int) -> bool:
    polling = select.poll()
    # Hang-ups are reported without being asked for.
    polling.register(descriptor, 0)
    return bool(polling.poll(0))


async def _taken(transport: asyncio.Transport) -> None:
    """Wait until the client has read the headers, as far as that can be known.

    docker-py (docker-compose, Ansible) reads the headers through a buffer, and the stream directly from the socket: it
    loses data that arrives together with the headers.
    """
    wire = transport.get_extra_info("socket")
    if wire is None or wire.family != socket.AF_UNIX:
        return
    until, backoff, unread = time.monotonic() + _HEAD_LIMIT, Backoff(0.0002, 0.01, jitter=0), array.array("i", [0])
    while time.monotonic() < until and not transport.is_closing():
        fcntl.ioctl(wire.fileno(), termios.TIOCOUTQ, unread)
        if transport.get_write_buffer_size() == 0 and unread[0] == 0:
            return
        await asyncio.sleep(backoff.next_delay())


class _Bytes(asyncio.Protocol):
    def __init__(self, transport: asyncio.Transport, old: asyncio.BaseProtocol) -> None:
        self._transport = transport
        self._old = old
        self.incoming: asyncio.Queue[bytes] = asyncio.Queue()
        self.may_write = asyncio.Event()
        self.may_write.set()
        self.lost = asyncio.Event()
        # The client sends nothing more.
        self.ended = asyncio.Event()
        self.drops = False

    def data_received(self, data: bytes) -> None:
        if self.drops:
            return
        self.incoming.put_nowait(data)
        # Backpressure: read on once this chunk is consumed.
        self._transport.pause_reading()

    def eof_received(self) -> bool:
        self.ended.set()
        self.incoming.put_nowait(b"")
        # Keep the sending side open: a command may still produce output after its input has ended.
        return True

    def pause_writing(self) -> None:
        self.may_write.clear()

    def resume_writing(self) -> None:
        self.may_write.set()

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.set()
        self.ended.set()
        self.may_write.set()
        self.incoming.put_nowait(b"")
        self._old.connection_lost(error)


class _AlreadyAnswered(web.StreamResponse):
    """Returned by handlers that have already answered on the connection."""

    @property
    def prepared(self) -> bool:
        return True

    async def prepare(self, request: web.BaseRequest) -> None:
        """Nothing."""
        return

    async def write_eof(self, data: bytes = b"") -> None:
        """Nothing."""
