"""Fails a channel's attempt to connect to a near peer that hangs, long before CONNECT_TIMEOUT.

The timeout of an attempt is fixed when a channel is made, and has to allow for a slow line (channels.py). This module
shuts down the attempt's socket instead. gRPC then goes on as after its own timeout: waiting calls fail as never sent,
and the channel tries again. On a system without /proc or TCP_INFO, an attempt keeps its whole time.

A timeout that is chosen by measuring the line beforehand would not do: a channel outlives the state of its line, and
could not connect again once that is full. gRPC does not tell which socket is the channel's, so this covers every
connection of the process to that address whose first message is unanswered.

Every remote command imports this module, so it must not import structlog, as flota.base.background does.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import grpc
import grpc.aio

from flota.base.deadlines import NEAR_CONNECT_TIMEOUT, SLOW_LINE
from flota.base.traffic.tcp_connections import Measurements, connections_to, connections_to_ports, endpoints_of, measure

# Seconds between checks of a channel. The kernel reports no event for a silent connection. gRPC
# reports a channel's state, but a wait for that cannot be cancelled, and would outlive the block and its event loop.
_INTERVAL, _MIN_INTERVAL = 1.0, 0.02
# A channel stays in TRANSIENT_FAILURE while it tries again.
_CONNECTING = (grpc.ChannelConnectivity.CONNECTING, grpc.ChannelConnectivity.TRANSIENT_FAILURE)


def is_near(connection: Measurements) -> bool:
    """Whether no slow line can explain a late answer. The shortest round trip counts, as a hung peer delays ACKs."""
    return connection.shortest_round_trip < SLOW_LINE


def failing_if_hung(channel: grpc.aio.Channel, addresses: Sequence[str]) -> AbstractAsyncContextManager[None]:
    """During the block, fail each of the channel's attempts that a near peer (host:port) leaves unanswered."""
    return failing_hung_attempts(lambda: channel, addresses)


@asynccontextmanager
async def failing_hung_attempts(
    channel: Callable[[], grpc.aio.Channel | None], addresses: Sequence[str]
) -> AsyncIterator[None]:
    """Like `failing_if_hung`, for an owner that makes or replaces its channel during the block."""
    watching = asyncio.create_task(_watch(channel, addresses))
    try:
        yield
    finally:
        watching.cancel()
        await asyncio.wait([watching])


async def _watch(channel: Callable[[], grpc.aio.Channel | None], addresses: Sequence[str]) -> None:
    ports = {int(text) for address in addresses if (text := address.rpartition(":")[2]).isdecimal()}
    waits: list[float] = []
    while True:
        remaining = (NEAR_CONNECT_TIMEOUT - wait for wait in waits if wait < NEAR_CONNECT_TIMEOUT)
        await asyncio.sleep(max(_MIN_INTERVAL, min([_INTERVAL, *remaining])))
        current = channel()
        is_connecting = current is not None and current.get_state() in _CONNECTING
        waits = await asyncio.to_thread(_waits, ports) if is_connecting else []
        # Look up names only now. While a name server is silent, the look-up's thread would delay the program's exit.
        if max(waits, default=0.0) >= NEAR_CONNECT_TIMEOUT:
            for address in addresses:
                for ip, port in await endpoints_of(address):
                    await asyncio.to_thread(_shut_down_overdue, ip, port)


def _waits(ports: Collection[int]) -> list[float]:
    """Return the `_wait` of each connection to these ports. Blocks."""
    waits = []
    for connection in connections_to_ports(ports):
        with connection, suppress(OSError):
            waits.append(_wait(connection))
    return waits


def _shut_down_overdue(ip: str, port: int) -> None:
    for connection in connections_to(ip, port):
        with connection, suppress(OSError):
            if _wait(connection) >= NEAR_CONNECT_TIMEOUT:
                connection.shutdown(socket.SHUT_RDWR)


def _wait(connection: socket.socket) -> float:
    """Return the seconds for which a near peer has not answered the first message; 0 for any other. Raises OSError."""
    measured = measure(connection)
    is_unanswered = measured.sent_bytes and not measured.received_bytes and is_near(measured)
    return measured.since_last_sent if is_unanswered else 0.0
