"""The DNS server of one task: two sockets in its namespace, served on the worker's event loop.

`open_sockets` creates the sockets on the overlay's kernel thread, inside the namespace. The Server then owns them.
"""

import asyncio
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from flota.base.background import cancel
from flota.overlay.dns import wire
from flota.overlay.dns.resolver import Links, Resolver
from flota.overlay.dns.upstream import HostConfiguration, Upstream

ADDRESS = "127.0.0.11"
# The listening port, which is above the ephemeral range. balance.base_rules redirects port 53 to it.
PORT = 61053
# The number of queries to read from one socket before serving other tasks.
_BURST = 32
_IDLE = 10.0
_CONNECTIONS = 64
# The maximum pending upstream queries per task, so that a flooding task does not starve the others.
_WAITING = 128
_RECEIVE_BUFFER = 1 << 20


@dataclass(frozen=True)
class Sockets:
    """A DNS server's sockets. `has_uplink` says whether their namespace had an uplink when they were opened."""

    datagram: socket.socket
    stream: socket.socket
    has_uplink: bool

    def close(self) -> None:
        self.datagram.close()
        self.stream.close()


def open_sockets(*, has_uplink: bool) -> Sockets:
    """Bind the UDP and TCP sockets in the calling thread's namespace. Its loopback interface must be up."""
    datagram = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    stream = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        datagram.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        datagram.bind((ADDRESS, PORT))
        stream.bind((ADDRESS, PORT))
        stream.listen(_CONNECTIONS)
    except BaseException:
        datagram.close()
        stream.close()
        raise
    return Sockets(datagram, stream, has_uplink)


class Server:
    """Serves one task. `networks` are the IDs of its networks in order; `nameservers` are its own upstream servers.

    `upstream` queries `nameservers` from the task's namespace. Without `nameservers`, it queries the host's servers
    from the node's namespace, but only for a task with an uplink: no data may leave an internal network through DNS
    queries.
    """

    def __init__(
        self,
        sockets: Sockets,
        networks: Sequence[str],
        nameservers: Sequence[str],
        resolver: Resolver,
        upstream: Upstream,
        host: HostConfiguration,
    ) -> None:
        self._sockets = sockets
        self._networks = networks
        self._nameservers = nameservers
        self._resolver = resolver
        self._upstream = upstream
        self._host = host
        self._loop = asyncio.get_running_loop()
        self.has_uplink = sockets.has_uplink
        self.links: Links = {}
        self.task_id = ""
        self._tcp_queries: set[asyncio.Task[None]] = set()
        self._forwards: set[asyncio.Task[None]] = set()
        self._loop.add_reader(sockets.datagram, self._readable)
        self._loop.add_reader(sockets.stream, self._connectable)

    def follow(self, networks: Sequence[str], *, has_uplink: bool) -> None:
        """Update the task's networks and uplink status."""
        self._networks = networks
        self.has_uplink = has_uplink

    async def close(self) -> None:
        """Stop serving; pending upstream queries are dropped."""
        self._loop.remove_reader(self._sockets.datagram)
        self._loop.remove_reader(self._sockets.stream)
        self._sockets.close()
        work = [*self._tcp_queries, *self._forwards]
        await cancel(*work)

    def _readable(self) -> None:
        datagram = self._sockets.datagram
        for _ in range(_BURST):
            try:
                data, asker = datagram.recvfrom(4096)
            except OSError:
                return
            try:
                question = wire.parse(data)
            except wire.Malformed as error:
                if error.reply is not None:
                    self._send(error.reply, asker)
                continue
            answer = self._resolver.answer(question, self._networks, question.limit, self.links, self.task_id)
            if answer is not None:
                self._send(answer, asker)
            elif len(self._forwards) >= _WAITING:
                self._send(wire.reply(question, wire.SERVFAIL), asker)
            else:
                _keep(self._forwards, self._loop.create_task(self._forward(data, question, asker)))

    def _send(self, answer: bytes, asker: Any) -> None:
        # Ignore a full buffer or a vanished client: clients retry their queries.
        with suppress(OSError):
            self._sockets.datagram.sendto(answer, asker)

    async def _forward(self, data: bytes, question: wire.Question, asker: Any) -> None:
        self._send(await self._upstream.ask(data, question, await self._servers(), stream=False), asker)

    async def _servers(self) -> Sequence[str]:
        if self._nameservers:
            return self._nameservers
        return (await self._host.read()).nameservers if self.has_uplink else ()

    def _connectable(self) -> None:
        try:
            connection, _asker = self._sockets.stream.accept()
        except OSError:
            return
        connection.setblocking(False)
        if len(self._tcp_queries) >= _CONNECTIONS:
            connection.close()
            return
        _keep(self._tcp_queries, self._loop.create_task(self._serve_tcp(connection)))

    async def _serve_tcp(self, connection: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=connection)
        try:
            while True:
                async with asyncio.timeout(_IDLE):
                    (length,) = struct.unpack("!H", await reader.readexactly(2))
                    data = await reader.readexactly(length)
                answer = await self._answer_stream(data)
                if answer is None:
                    return
                writer.write(struct.pack("!H", len(answer)) + answer)
                async with asyncio.timeout(_IDLE):
                    await writer.drain()
        except (TimeoutError, EOFError, OSError):
            return
        finally:
            writer.close()

    async def _answer_stream(self, data: bytes) -> bytes | None:
        try:
            question = wire.parse(data)
        except wire.Malformed as error:
            return error.reply
        answer = self._resolver.answer(question, self._networks, None, self.links, self.task_id)
        if answer is None:
            answer = await self._upstream.ask(data, question, await self._servers(), stream=True)
        return answer


def _keep(tasks: set[asyncio.Task[None]], task: asyncio.Task[None]) -> None:
    tasks.add(task)
    task.add_done_callback(tasks.discard)
