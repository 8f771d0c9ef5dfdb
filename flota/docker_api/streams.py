"""Streaming responses: Docker's multiplexed streams, JSON lines and hijacked connections."""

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
from flota.base.processes.own_memory import reusing_large_blocks
from flota.docker_api.failures import failure_of
from flota.docker_api.http import Call
from flota.rpc.errors import FlotaError

_log = structlog.get_logger("gateway")
STDOUT, STDERR = 1, 2
# A frame of this stream makes Docker's client stop, with the frame's text as its error.
SYSTEM_ERROR = 3
# Seconds to wait for the client to read the headers. Generous, to allow for busy machines.
_HEAD_LIMIT = 5.0
_GONE_INTERVAL = 1.0
# Seconds to wait for the client to close its side after this server has sent EOF.
_CLOSE_TIMEOUT = 1.0
MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
RAW = "application/vnd.docker.raw-stream"


def frame(stream: int, data: bytes) -> bytes:
    """Return one multiplexing frame: the stream number, three zero bytes, the length, the data (moby's pkg/stdcopy)."""
    return struct.pack(">BxxxL", stream, len(data)) + data


class Streaming:
    """A streaming response. On an error it ends early, so the client sees a truncated response.

    With `reports_errors`, the error is sent as the last JSON line, as `docker pull` and `docker load` expect.
    """

    def __init__(self, call: Call, content_type: str, reports_errors: bool = False) -> None:
        self.response = web.StreamResponse(headers={"Content-Type": content_type, **call.headers})
        self._call = call
        self._reports_errors = reports_errors

    async def __aenter__(self) -> Streaming:
        await self.response.prepare(self._call.request)
        return self

    async def write(self, data: bytes) -> None:
        """Write with backpressure."""
        await self.response.write(data)

    async def line(self, *values: Any) -> None:
        """Write one line of JSON for each value. As in Docker, only the lines of progress end with CR LF."""
        end = "\r\n" if self._reports_errors else "\n"
        await self.write("".join(json.dumps(value, separators=(",", ":")) + end for value in values).encode())

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if isinstance(error, FlotaError | grpc.aio.AioRpcError):
            text = str(failure_of(error))
            _log.info("a stream broke off", path=self._call.request.path, reason=text)
            if self._reports_errors:
                await self.line({"errorDetail": {"message": text}, "error": text})
            else:
                self.response.force_close()
            return True
        return isinstance(error, ConnectionError)


async def passed_on(call: Call, going: Any, content_type: str) -> web.StreamResponse:
    """Stream the data in a gRPC call's messages to the client, and cancel the call afterwards.

    The headers are sent with the first message, so that an earlier error gets its own HTTP status.
    """
    parts = aiter(going)
    try:
        part = await anext(parts, None)
        with reusing_large_blocks():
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
            # Here Docker names this type also for a multiplexed stream.
            head = f"HTTP/1.1 200 OK\r\nContent-Type: {RAW}\r\n"
        head += "".join(f"{name}: {value}\r\n" for name, value in call.headers.items())
        transport.set_protocol(hijacked._protocol)
        transport.write(f"{head}\r\n".encode())
        await _until_headers_read(transport)
        return hijacked

    async def write(self, data: bytes) -> None:
        """Write with backpressure. Raises ConnectionResetError if the client has disconnected."""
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
        """Whether the connection is fully closed, not just half-closed by the client."""
        return self._protocol.lost.is_set()

    async def until_gone(self) -> None:
        """Wait until the client has fully closed the connection. Polls, as asyncio notices only on a write."""
        wire = self._transport.get_extra_info("socket")
        while not self.gone:
            if wire is not None and wire.fileno() >= 0 and _is_hung_up(wire.fileno()):
                return
            await asyncio.sleep(_GONE_INTERVAL)

    def close(self) -> None:
        """Close the connection. Buffered data is still sent."""
        self._transport.close()

    async def finish(self) -> None:
        """Send EOF, then close the connection once the client has closed its side, or after a short timeout.

        Further input is read and discarded. Unread input would make the client get ECONNRESET instead of EOF.
        """
        # A TLS transport cannot half-close, so it is simply closed.
        if not self._transport.is_closing() and self._transport.can_write_eof():
            self._protocol.drops = True
            self._transport.resume_reading()
            self._transport.write_eof()
            with suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_TIMEOUT):
                    await self._protocol.ended.wait()
        self._transport.close()


def _is_hung_up(descriptor: int) -> bool:
    polling = select.poll()
    # poll() reports hang-ups even with an empty event mask.
    polling.register(descriptor, 0)
    return bool(polling.poll(0))


async def _until_headers_read(transport: asyncio.Transport) -> None:
    """Wait until the client has read the headers. This can be detected only on a unix socket.

    docker-py (docker-compose, Ansible) reads the headers through a buffer, but reads the stream directly from the
    socket. It loses any data that arrives together with the headers.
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
        # Set when the client has sent EOF or disconnected.
        self.ended = asyncio.Event()
        self.drops = False

    def data_received(self, data: bytes) -> None:
        if self.drops:
            return
        self.incoming.put_nowait(data)
        # Backpressure: reading resumes once this chunk is consumed.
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
        """Do nothing: the headers were already sent."""
        return

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing: the handler closes the connection."""
