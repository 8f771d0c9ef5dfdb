"""Waits for connections in a way that tells a slow line from a machine that is down.

An attempt ends by itself: soon if no machine answers, and after CONNECT_TIMEOUT if one does (channels.py). A near
machine that hangs is given up after NEAR_CONNECT_TIMEOUT: `hangs` leaves its attempt open, and hung_peers.py fails it.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import ExitStack, suppress

import grpc
import grpc.aio

from flota.base.background import cancel, in_thread
from flota.base.bulk_traffic import SLOW_LINE, yielding
from flota.base.deadlines import NEAR_CONNECT_TIMEOUT
from flota.base.tcp_connections import connections_to, endpoints_of, measure
from flota.rpc.hung_peers import failing_if_hung

_DECIDED = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE)
# Seconds for which an attempt runs alone, as in RFC 8305.
_HEAD_START = 0.25


async def connects(channel: grpc.aio.Channel) -> bool:
    """Return whether the channel's attempt to connect succeeds. If it does not, a call raises the reason."""
    while (state := channel.get_state(try_to_connect=True)) not in _DECIDED:
        await channel.wait_for_state_change(state)
    return state == grpc.ChannelConnectivity.READY


async def becomes_ready(channel: grpc.aio.Channel, addresses: Sequence[str], seconds: float) -> bool:
    """Return whether the channel connects. Failed attempts are repeated for `seconds`, and a slow one may finish."""
    async with failing_if_hung(channel, addresses):
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await channel.channel_ready()
        return await connects(channel)


async def hangs(channel: grpc.aio.Channel, address: str) -> bool:
    """Wait for the channel's attempt to connect to host:port, and return False when it succeeds or fails.

    Return True after NEAR_CONNECT_TIMEOUT if no slow line explains the delay. The attempt then goes on.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(NEAR_CONNECT_TIMEOUT):
            await connects(channel)
            return False
    if await _is_near(address):
        return channel.get_state() not in _DECIDED
    await connects(channel)
    return False


async def _is_near(address: str) -> bool:
    """Return whether this process has TCP connections to host:port, and none of them is on a slow line."""
    round_trips = []
    for ip, port in await endpoints_of(address):
        round_trips += await in_thread(_round_trips, ip, port)
    return bool(round_trips) and max(round_trips) < SLOW_LINE


def _round_trips(ip: str, port: int) -> list[float]:
    """Return the shortest round trip of each connection, because a hung peer's kernel delays its ACKs. Blocks."""
    found = []
    for connection in connections_to(ip, port):
        with connection, suppress(OSError):
            found.append(measure(connection).shortest_round_trip)
    return found


async def yield_while_connected(channel: grpc.aio.Channel, address: str) -> None:
    """Make a channel to host:port yield to other traffic whenever it is connected. Returns when it is closed.

    gRPC does not tell which socket is the channel's, so this covers all of this process's connections to the address.
    """
    with suppress(grpc.aio.UsageError):
        while (state := channel.get_state()) != grpc.ChannelConnectivity.SHUTDOWN:
            with ExitStack() as stack:
                if state == grpc.ChannelConnectivity.READY:
                    for ip, port in await endpoints_of(address):
                        await in_thread(_begin_yielding, ip, port, stack)
                await channel.wait_for_state_change(state)


def _begin_yielding(ip: str, port: int, stack: ExitStack) -> None:
    """Make the connections to an address yield until `stack` is closed. Blocks."""
    for connection in connections_to(ip, port):
        with connection, suppress(OSError):
            stack.enter_context(yielding(connection.fileno()))


async def as_connected(
    addresses: Iterable[str], channel_to: Callable[[str], grpc.aio.Channel]
) -> AsyncGenerator[tuple[str, grpc.aio.Channel], None]:
    """Yield each address with its channel when its attempt has ended. A slow attempt goes on beside the next ones.

    Closing the generator closes the channels.
    """
    waiting = list(addresses)
    channels: list[grpc.aio.Channel] = []
    attempts: dict[asyncio.Task[bool], tuple[str, grpc.aio.Channel]] = {}
    try:
        while waiting or attempts:
            if waiting:
                address = waiting.pop(0)
                channel = channel_to(address)
                channels.append(channel)
                attempts[asyncio.create_task(_attempt(channel, address))] = address, channel
            pause = _HEAD_START if waiting else None
            ended, _ = await asyncio.wait(attempts, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
            for attempt in ended:
                yield attempts.pop(attempt)
    finally:
        await cancel(*attempts)
        await asyncio.gather(*(channel.close() for channel in channels))


async def _attempt(channel: grpc.aio.Channel, address: str) -> bool:
    async with failing_if_hung(channel, [address]):
        return await connects(channel)
