"""Fails a channel's attempt to connect to a near peer that hangs, long before CONNECT_TIMEOUT.

The timeout of an attempt is fixed when a channel is made, and has to allow for a slow line (channels.py). This module
shuts down the attempt's socket instead. gRPC then goes on as after its own timeout: waiting calls fail as never sent,
and the channel tries again. On a system without /proc or TCP_INFO, an attempt keeps its whole time.

Every remote command imports this module, so it must not import structlog, as flota.base.background does.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import grpc
import grpc.aio

from flota.base.bulk_traffic import SLOW_LINE
from flota.base.deadlines import NEAR_CONNECT_TIMEOUT
from flota.base.tcp_connections import connections_to, endpoints_of, measure

# Seconds between checks of a channel, and of its attempt. The kernel reports no event for a silent connection. gRPC
# reports a channel's state, but a wait for that cannot be cancelled, and would outlive the block and its event loop.
_IDLE_INTERVAL, _POLL_INTERVAL = 1.0, 0.1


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
    while True:
        await asyncio.sleep(_IDLE_INTERVAL)
        if _is_connecting(channel()):
            endpoints = [endpoint for address in addresses for endpoint in await endpoints_of(address)]
            while _is_connecting(channel()):
                for ip, port in endpoints:
                    await asyncio.to_thread(_shut_down_unanswered, ip, port)
                await asyncio.sleep(_POLL_INTERVAL)


def _is_connecting(channel: grpc.aio.Channel | None) -> bool:
    """False for a channel that has failed and tries again, because no call waits for those attempts."""
    return channel is not None and channel.get_state() == grpc.ChannelConnectivity.CONNECTING


def _shut_down_unanswered(ip: str, port: int) -> None:
    """Shut down the near connections whose first message is overdue. One that has ever been answered stays. Blocks."""
    for connection in connections_to(ip, port):
        with connection, suppress(OSError):
            measured = measure(connection)
            is_unanswered = not measured.received_bytes and measured.since_last_sent >= NEAR_CONNECT_TIMEOUT
            if is_unanswered and measured.shortest_round_trip < SLOW_LINE:
                connection.shutdown(socket.SHUT_RDWR)
