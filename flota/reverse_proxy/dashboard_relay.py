"""Relays the dashboard's requests from HAProxy to a reachable manager, over mutual TLS.

HAProxy's namespace has no route to the managers, and its user must not read the node's key. HAProxy therefore connects
to a socket of the worker. The dashboard trusts the request's client address because of the node's certificate.
"""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from flota.base import conditions
from flota.base.conditions import RETRY_TTL, Code
from flota.base.deadlines import RoundTrip, allowing_for
from flota.reverse_proxy.wake_probe import MakeSocket
from flota.rpc.channels import MANAGER_NAME
from flota.specs.routing.reverse_proxy import IS_CURRENT

_log = structlog.get_logger("door")
# The name of the relay's abstract Unix socket, in HAProxy's network namespace.
RELAY = "flota-dashboard"
MAX_CONNECTIONS = 256
# Seconds for connecting to one manager, TLS included.
_TIMEOUT = 3.0
# Seconds between searches for a manager that has a quorum, while the manager in use has none.
_SEARCH_PAUSE = 3.0
# A manager that lost power is noticed after about ten seconds, also on an idle stream.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 4), (socket.TCP_KEEPINTVL, 2), (socket.TCP_USER_TIMEOUT, 10_000))
_NOBODY = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\nno manager serves the dashboard\n"

type Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Relay:
    """The dashboard relay. Call `take` whenever the dashboard's port may have changed, and `close` at the end."""

    def __init__(self, inside: MakeSocket, identity: Path, managers: Callable[[], Sequence[str]]) -> None:
        """`identity` has the node's PEM files. `managers` returns their HOST:PORT, in the same order on all nodes."""
        self._inside, self._identity, self._managers = inside, identity, managers
        self._port = 0
        self._listening: tuple[int, asyncio.Server] | None = None
        self._connections: set[asyncio.Task[None]] = set()
        self._context: tuple[int, ssl.SSLContext] | None = None
        # The manager that answered last. It is tried first, so that a dashboard page keeps getting its updates and
        # messages from the same manager.
        self._good = ""
        self._next_search = 0.0
        # Whether the last attempt reached no manager.
        self.is_cut_off = False
        self._retry: asyncio.Task[None] | None = None

    async def take(self, port: int, namespace: int) -> None:
        """Listen in HAProxy's `namespace`, and relay to the managers' `port`. Port 0 stops the relay."""
        self._port = port
        if self._listening is not None and (not port or self._listening[0] != namespace):
            self.close()
        if port and self._listening is None:
            try:
                server = await asyncio.start_unix_server(self._accept, sock=await self._inside(_listener))
            except OSError as error:
                # The other routes do not need the relay. The next iteration retries.
                _log.warning("requests do not reach the dashboard yet", reason=str(error))
                conditions.report(Code.COMPONENT_FAILING, "the dashboard's route", str(error), ttl=RETRY_TTL)
                return
            self._listening = namespace, server
        if self.is_cut_off and (self._retry is None or self._retry.done()):
            self._retry = self._start(self._try_again())

    def close(self) -> None:
        """Close the socket and its connections."""
        if self._listening is not None:
            self._listening[1].close()
            self._listening = None
        self.is_cut_off = False
        for connection in self._connections:
            connection.cancel()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._start(self._relay((reader, writer))).add_done_callback(lambda _: writer.close())

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="dashboard relay")
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        return task

    async def _relay(self, near: Streams) -> None:
        far = await self._connect()
        if far is None:
            near[1].write(_NOBODY)
            return
        copies = [asyncio.create_task(_copy(near[0], far[1])), asyncio.create_task(_copy(far[0], near[1]))]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for copy in copies:
                copy.cancel()
            far[1].transport.abort()

    async def _connect(self) -> Streams | None:
        good = self._good
        for host in sorted(self._hosts(), key=lambda one: one != good):
            if (far := await self._open(host)) is None:
                continue
            self.is_cut_off = False
            if host != good:
                self._good = host
            if not _is_current(far) and time.monotonic() >= self._next_search:
                self._next_search = time.monotonic() + _SEARCH_PAUSE
                self._start(self._search(host))
            return far
        self.is_cut_off = True
        return None

    async def _try_again(self) -> None:
        """Probe the managers, so that `is_cut_off` is cleared without waiting for another request."""
        if (far := await self._connect()) is not None:
            far[1].transport.abort()

    async def _search(self, outdated: str) -> None:
        """Switch to a manager that has a quorum. This runs in the background, so that requests never wait for it."""
        for host in self._hosts():
            if host != outdated and (far := await self._open(host)) is not None:
                is_current = _is_current(far)
                far[1].transport.abort()
                if is_current:
                    self._good = host
                    return

    def _hosts(self) -> list[str]:
        return list(dict.fromkeys(address.rpartition(":")[0].strip("[]") for address in self._managers()))

    async def _handshake(self, host: str) -> Streams:
        """Connect with TLS. A far manager gets more time once it has accepted the connection. Raises OSError."""
        loop, round_trip = asyncio.get_running_loop(), RoundTrip()
        began = loop.time()
        connection = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            connection.setblocking(False)
            async with asyncio.timeout(_TIMEOUT) as timeout:
                await loop.sock_connect(connection, (host, self._port))
                round_trip.record(loop.time() - began)
                timeout.reschedule(began + allowing_for(_TIMEOUT, round_trip.seconds))
                return await asyncio.open_connection(sock=connection, ssl=self._tls(), server_hostname=MANAGER_NAME)
        except BaseException:
            connection.close()
            raise

    async def _open(self, host: str) -> Streams | None:
        try:
            far = await self._handshake(host)
            raw = far[1].get_extra_info("socket")
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE:
                raw.setsockopt(socket.IPPROTO_TCP, option, value)
        except OSError as error:
            _log.debug("a manager does not serve the dashboard", host=host, reason=str(error))
            return None
        return far

    def _tls(self) -> ssl.SSLContext:
        """Return a TLS context with the node's current certificate. Raises OSError."""
        stamp = (self._identity / "cert.pem").stat().st_mtime_ns
        if self._context is None or self._context[0] != stamp:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self._identity / "root.pem")
            context.load_cert_chain(self._identity / "cert.pem", self._identity / "key.pem")
            context.set_alpn_protocols([IS_CURRENT])
            self._context = stamp, context
        return self._context[1]


def _is_current(far: Streams) -> bool:
    return bool(far[1].get_extra_info("ssl_object").selected_alpn_protocol() == IS_CURRENT)


def _listener() -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    try:
        # HAProxy pads abstract names to the maximum length.
        listener.bind(f"\0{RELAY}".encode().ljust(108, b"\0"))
    except OSError:
        listener.close()
        raise
    return listener


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
