"""Fails a channel's attempt to connect to a near peer that hangs, long before CONNECT_TIMEOUT.

The timeout of an attempt is fixed when a channel is made, and has to allow for a slow line (channels.py). This module
shuts down the attempt's socket instead. gRPC then goes on as after its own timeout: waiting calls fail as never sent,
and the channel tries again. On a system without /proc or TCP_INFO, an attempt keeps its whole time.

Every remote command imports this module, so it must not import structlog, as flota.base.background does.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import grpc
import grpc.aio

from flota.base.bulk_traffic import SLOW_LINE
from flota.base.deadlines import NEAR_CONNECT_TIMEOUT
from flota.base.tcp_connections import connections_to, endpoints_of, measure

# Seconds between checks of an overdue attempt. The kernel reports no event for a connection that stays silent.
_POLL_INTERVAL = 0.1


@asynccontextmanager
async def failing_if_hung(channel: grpc.aio.Channel, addresses: Sequence[str]) -> AsyncIterator[None]:
    """Run `fail_hung_attempts` during the block."""
    watching = asyncio.create_task(fail_hung_attempts(channel, addresses))
    try:
        yield
    finally:
        watching.cancel()
        await asyncio.wait([watching])


async def fail_hung_attempts(channel: grpc.aio.Channel, addresses: Sequence[str]) -> None:
    """Fail each attempt that a near peer (host:port) leaves unanswered for NEAR_CONNECT_TIMEOUT, until cancelled.

    A channel that has failed is not watched until it has connected again, because no call waits for its attempts.
    """
    while (state := channel.get_state()) != grpc.ChannelConnectivity.SHUTDOWN:
        if state != grpc.ChannelConnectivity.CONNECTING:
            await channel.wait_for_state_change(state)
        elif await _keeps_connecting(channel, NEAR_CONNECT_TIMEOUT):
            endpoints = [endpoint for address in addresses for endpoint in await endpoints_of(address)]
            while await _keeps_connecting(channel, _POLL_INTERVAL):
                for ip, port in endpoints:
                    await asyncio.to_thread(_shut_down_unanswered, ip, port)


async def _keeps_connecting(channel: grpc.aio.Channel, seconds: float) -> bool:
    """Return whether the channel is still connecting after `seconds`. Return at once when it no longer is."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await channel.wait_for_state_change(grpc.ChannelConnectivity.CONNECTING)
            return False
    return True


def _shut_down_unanswered(ip: str, port: int) -> None:
    """Shut down the near connections whose first message is overdue. One that has ever been answered stays. Blocks."""
    for connection in connections_to(ip, port):
        with connection, suppress(OSError):
            measured = measure(connection)
            is_unanswered = not measured.received_bytes and measured.since_last_sent >= NEAR_CONNECT_TIMEOUT
            if is_unanswered and measured.shortest_round_trip < SLOW_LINE:
                connection.shutdown(socket.SHUT_RDWR)
