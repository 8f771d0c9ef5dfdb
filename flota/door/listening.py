"""Probes whether tasks listen on the ports that routes lead to, by TCP connections, until one succeeds.

Requests to sleeping services wait for that (sleeping.py), and users are told of a route to a port that no program
listens on.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

# Seconds between probes: the first, later ones, and those of endpoints that were reported; and before a report.
_FIRST_PAUSE, _LATER_PAUSE, _UNREACHABLE_PAUSE, REPORT_AFTER = 0.01, 0.5, 2.0, 10.0
_LIMIT = 1.0

# Runs a function in HAProxy's namespace, from where tasks of all nodes are reached.
MakeSocket = Callable[[Callable[[], socket.socket]], Awaitable[socket.socket]]


class Endpoint(NamedTuple):
    """Where a task should listen."""

    task_id: str
    address: str
    port: int


class Probes:
    """`watch` endpoints; each call replaces the former ones."""

    def __init__(self, inside: MakeSocket, on_change: Callable[[], None]) -> None:
        """`on_change`: an endpoint is listening, or has been silent for REPORT_AFTER."""
        self._inside = inside
        self._on_change = on_change
        self.listening: set[Endpoint] = set()
        # Those that have not listened for REPORT_AFTER seconds.
        self.silent: set[Endpoint] = set()
        self._probes: dict[Endpoint, asyncio.Task[None]] = {}

    def watch(self, places: Iterable[Endpoint]) -> None:
        """Probe these endpoints and no others."""
        places = set(places)
        self.listening &= places
        self.silent &= places
        for place in self._probes.keys() - places:
            self._probes.pop(place).cancel()
        for place in places - self.listening - self._probes.keys():
            self._probes[place] = asyncio.create_task(self._probe(place), name="front door: a new task")

    def close(self) -> None:
        """Stop all probes."""
        self.watch(())

    async def _probe(self, place: Endpoint) -> None:
        loop = asyncio.get_running_loop()
        began, pause = loop.time(), _FIRST_PAUSE
        while not await self._answers(place):
            if loop.time() - began > REPORT_AFTER and place not in self.silent:
                self.silent.add(place)
                self._on_change()
            await asyncio.sleep(pause)
            pause = min(pause * 1.2, _UNREACHABLE_PAUSE if place in self.silent else _LATER_PAUSE)
        self.silent.discard(place)
        self.listening.add(place)
        del self._probes[place]
        self._on_change()

    async def _answers(self, place: Endpoint) -> bool:
        try:
            with await self._inside(lambda: socket.socket(socket.AF_INET)) as connection:
                connection.setblocking(False)
                async with asyncio.timeout(_LIMIT):
                    await asyncio.get_running_loop().sock_connect(connection, (place.address, place.port))
            return True
        except (OSError, TimeoutError):
            return False
