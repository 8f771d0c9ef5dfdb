"""A connection between a node and a manager that tests can disturb."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Wire:
    """A TCP relay between a worker and the manager. `cut` stops forwarding without closing any connection."""

    def __init__(self, to: str) -> None:
        self._host, _, self._port = to.rpartition(":")
        self._open = True
        self._pumps: list[asyncio.Task[None]] = []
        self._ends: list[asyncio.StreamWriter] = []

    def cut(self) -> None:
        for pump in self._pumps:
            pump.cancel()

    async def connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection(self._host, int(self._port))
        self._ends += [writer, server_writer]
        for source, sink in ((reader, server_writer), (server_reader, writer)):
            self._pumps.append(asyncio.create_task(self._pump(source, sink)))

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while data := await source.read(1 << 16):
            sink.write(data)

    @asynccontextmanager
    async def up(self) -> AsyncIterator[str]:
        server = await asyncio.start_server(self.connected, "127.0.0.1", 0)
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            self.cut()
            await asyncio.gather(*self._pumps, return_exceptions=True)
            for end in self._ends:
                end.close()
            server.close()
