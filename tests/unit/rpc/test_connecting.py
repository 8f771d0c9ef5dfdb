"""A near peer that hangs is passed over, and a far one is awaited."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import grpc
import grpc.aio
import pytest

from flota.base.traffic.tcp_connections import Measurements
from flota.manager.raft.transport import RaftTransport
from flota.rpc import bulk_channels, connecting
from flota.rpc.errors import Unavailable


@pytest.fixture
def hung(monkeypatch) -> Iterator[socket.socket]:
    """A port whose kernel accepts connections, and whose process does not."""
    monkeypatch.setattr(connecting, "NEAR_CONNECT_TIMEOUT", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_a_join_gives_up_a_near_manager_that_hangs(hung: socket.socket, host: str) -> None:
    transport = RaftTransport("m1", grpc.aio.insecure_channel)
    with pytest.raises(Unavailable, match="does not answer"):
        await transport.join(f"{host}:{hung.getsockname()[1]}", "127.0.0.1:1")


@pytest.mark.parametrize(
    "round_trips", [[2.0], [0.001, 2.0], []], ids=["far", "a line that has become slow", "no SYN-ACK yet"]
)
async def test_a_far_peer_may_complete_its_connection(hung: socket.socket, monkeypatch, round_trips) -> None:
    measured = asyncio.Event()

    async def measure(address: str) -> list[Measurements]:
        measured.set()
        return [Measurements(shortest_round_trip=round_trip) for round_trip in round_trips]

    monkeypatch.setattr(connecting, "measure_connections_to", measure)
    address = "{}:{}".format(*hung.getsockname())
    async with grpc.aio.insecure_channel(address) as channel:
        waiting = asyncio.create_task(connecting.hangs(channel, address))
        await measured.wait()
        assert not (await asyncio.wait([waiting], timeout=0.05))[0]
        with hung.accept()[0] as accepted:
            # An empty SETTINGS frame completes a connection of HTTP/2.
            accepted.sendall(bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))
            assert not await waiting
            assert channel.get_state() == grpc.ChannelConnectivity.READY


async def test_a_channel_yields_only_while_it_is_connected(monkeypatch) -> None:
    loop, began, ended = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

    @contextmanager
    def yielding(descriptor: int) -> Iterator[None]:
        loop.call_soon_threadsafe(began.set)
        yield
        ended.set()

    monkeypatch.setattr(bulk_channels, "yielding", yielding)
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with asyncio.timeout(60), grpc.aio.insecure_channel(address) as channel:
        pacing = asyncio.create_task(bulk_channels.yield_while_connected(channel, address))
        await channel.channel_ready()
        await began.wait()
        assert not ended.is_set()
        await server.stop(None)
        await ended.wait()
        await channel.close()
        await pacing
