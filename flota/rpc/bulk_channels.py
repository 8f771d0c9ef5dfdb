"""Makes a channel's bulk data yield to other traffic (base/traffic/bulk_traffic.py)."""

from contextlib import ExitStack, suppress

import grpc
import grpc.aio

from flota.base.background import in_thread
from flota.base.traffic.bulk_traffic import yielding
from flota.base.traffic.tcp_connections import connections_to, endpoints_of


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
