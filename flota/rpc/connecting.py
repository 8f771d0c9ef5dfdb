"""Waits for one channel to connect, in a way that tells a slow line from a machine that is down.

An attempt ends by itself: soon if no machine answers, and after CONNECT_TIMEOUT if one does (channels.py). A near
machine that hangs is given up after NEAR_CONNECT_TIMEOUT: `hangs` leaves its attempt open, and hung_peers.py fails it.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import grpc
import grpc.aio

from flota.base.background import wait_at_most
from flota.base.deadlines import NEAR_CONNECT_TIMEOUT
from flota.base.traffic.tcp_connections import measure_connections_to
from flota.rpc.hung_peers import failing_if_hung, is_near

_DECIDED = (grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.TRANSIENT_FAILURE)


async def connects(channel: grpc.aio.Channel) -> bool:
    """Return whether the channel's attempt to connect succeeds. If it does not, a call raises the reason."""
    while (state := channel.get_state(try_to_connect=True)) not in _DECIDED:
        await channel.wait_for_state_change(state)
    return state == grpc.ChannelConnectivity.READY


async def becomes_ready(channel: grpc.aio.Channel, addresses: Sequence[str], seconds: float) -> bool:
    """Return whether the channel connects. Failed attempts are repeated for `seconds`, and a slow one may finish."""
    async with failing_if_hung(channel, addresses):
        await wait_at_most(seconds, channel.channel_ready())
        return await connects(channel)


async def hangs(channel: grpc.aio.Channel, address: str) -> bool:
    """Wait for the channel's attempt to connect to host:port, and return False when it succeeds or fails.

    Return True after NEAR_CONNECT_TIMEOUT if no slow line explains the delay. The attempt then goes on.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(NEAR_CONNECT_TIMEOUT):
            await connects(channel)
            return False
    connections = await measure_connections_to(address)
    if connections and all(map(is_near, connections)):
        return channel.get_state() not in _DECIDED
    await connects(channel)
    return False
