"""An attempt to connect to a near peer that hangs fails early. Any other attempt or connection goes on."""

import asyncio
import gc
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import aclosing
from unittest.mock import AsyncMock, Mock

import grpc
import grpc.aio
import pytest

from flota.base.traffic import tcp_connections
from flota.client.connection.credentials import Credentials
from flota.client.connection.managers import with_leader
from flota.client.errors import Unavailable
from flota.client.session import Session, connect
from flota.manager.raft.transport import RaftTransport
from flota.rpc import channels, hung_peers
from flota.rpc.address_race import as_connected
from flota.rpc.connecting import becomes_ready, connects
from flota.rpc.errors import FlotaError
from flota.v1.control_pb2 import ListNodesRequest
from flota.worker.volumes import leases
from tests.certificates import certificate_for

# Shorter than every other timeout that could end the waits of these tests.
SOON = 4


@pytest.fixture
def hung(monkeypatch) -> Iterator[socket.socket]:
    """A port whose kernel accepts connections, and whose process does not."""
    monkeypatch.setattr(hung_peers, "NEAR_CONNECT_TIMEOUT", 0.05)
    monkeypatch.setattr(hung_peers, "_INTERVAL", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


@pytest.fixture
def address(hung: socket.socket) -> str:
    return "{}:{}".format(*hung.getsockname())


@pytest.fixture
def credentials() -> Credentials:
    pem = certificate_for("ann")
    return Credentials(pem, pem, pem)


@pytest.mark.parametrize("hosts", ["{0}", "localhost:{1}", "{0},{2}"], ids=["address", "name", "several managers"])
async def test_a_command_fails_if_its_managers_hang(hung, address, credentials, monkeypatch, hosts: str) -> None:
    monkeypatch.setattr(Session, "credentials", credentials)
    with socket.create_server(("127.0.0.1", 0)) as second:
        host = "tcp://" + hosts.format(address, hung.getsockname()[1], "{}:{}".format(*second.getsockname()))
        with pytest.raises(Unavailable, match=r"Cannot connect to tcp://.*: is it a manager, and its port open"):
            async with asyncio.timeout(SOON), connect(host) as session:
                await session.control.ListNodes(ListNodesRequest())


async def test_the_search_for_a_leader_does_not_wait_for_a_hung_manager(address, credentials) -> None:
    assert await asyncio.wait_for(with_leader(credentials, [address]), SOON) == []


async def test_repeated_attempts_end_on_time(address) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        assert not await asyncio.wait_for(becomes_ready(channel, [address], 0.1), SOON)


async def test_a_node_that_tries_each_manager_gives_up_a_hung_one(address) -> None:
    async with asyncio.timeout(SOON), aclosing(as_connected([address], grpc.aio.insecure_channel)) as ended:
        assert [channel.get_state() async for _, channel in ended] == [grpc.ChannelConnectivity.TRANSIENT_FAILURE]


@pytest.mark.parametrize("ask", [RaftTransport.check, RaftTransport.identify])
async def test_a_manager_gives_up_a_hung_one(address, ask) -> None:
    with pytest.raises(FlotaError, match="failed to connect"):
        await asyncio.wait_for(ask(RaftTransport("m1", grpc.aio.insecure_channel), address), SOON)


async def test_a_lease_renewal_gives_up_a_hung_manager(address, monkeypatch) -> None:
    monkeypatch.setattr(leases, "lease_channel", lambda _, address, __: grpc.aio.insecure_channel(address))
    with pytest.raises(FlotaError, match="failed to connect"):
        await asyncio.wait_for(leases.LeaseLink(None, lambda: [address])._ask(["task"], head_start=5), SOON)


async def test_a_machine_s_own_manager_gets_only_the_time_of_a_near_one(address, monkeypatch) -> None:
    monkeypatch.setattr(channels, "_NEAR", (channels._ATTEMPT, 100))
    monkeypatch.setattr(channels, "_credentials", lambda _: grpc.ssl_channel_credentials())
    async with channels.own_manager_channel(None, address) as channel:
        assert not await asyncio.wait_for(connects(channel), SOON)


@pytest.mark.parametrize(
    "differences",
    [{"shortest_round_trip": 2.0}, {"received_bytes": 1}, {"since_last_sent": 0.0}, {"sent_bytes": 0}, None],
    ids=["far", "has answered", "has just begun", "has asked nothing", "no TCP_INFO"],
)
async def test_any_other_peer_may_complete_its_connection(hung, address, monkeypatch, differences) -> None:
    loop, checks = asyncio.get_running_loop(), asyncio.Queue()

    def measure(connection: socket.socket) -> tcp_connections.Measurements:
        loop.call_soon_threadsafe(checks.put_nowait, None)
        return tcp_connections.measure(connection)._replace(**{"since_last_sent": 60.0, **(differences or {})})

    monkeypatch.setattr(hung_peers, "measure", measure)
    if differences is None:
        monkeypatch.delattr(socket, "TCP_INFO")
    async with asyncio.timeout(SOON), grpc.aio.insecure_channel(address) as channel:
        waiting = asyncio.create_task(becomes_ready(channel, [address], 0))
        # The second check shows that the first one has left the attempt alone.
        await checks.get()
        await checks.get()
        with hung.accept()[0] as accepted:
            # An empty SETTINGS frame completes a connection of HTTP/2.
            accepted.sendall(bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))
            assert await waiting


async def test_a_failed_channel_gives_up_its_later_attempts_too(hung, address) -> None:
    loop = asyncio.get_running_loop()
    hung.setblocking(False)
    async with (
        asyncio.timeout(15),
        grpc.aio.insecure_channel(address, [("grpc.initial_reconnect_backoff_ms", 100)]) as channel,
        hung_peers.failing_if_hung(channel, [address]),
    ):
        assert not await connects(channel)
        with (await loop.sock_accept(hung))[0], (await loop.sock_accept(hung))[0] as second:
            # gRPC itself would end the attempt only after 20 s.
            while await loop.sock_recv(second, 1000):
                pass


async def test_no_name_is_looked_up_before_a_connection_is_overdue(address, monkeypatch) -> None:
    checks, look_up = asyncio.Queue(), AsyncMock()
    monkeypatch.setattr(hung_peers, "endpoints_of", look_up)
    resolving = Mock(get_state=lambda: checks.put_nowait(None) or grpc.ChannelConnectivity.CONNECTING)
    async with hung_peers.failing_if_hung(resolving, [address]):
        await checks.get()
        await checks.get()
    look_up.assert_not_called()


def test_the_other_sockets_of_a_program_with_a_default_timeout_keep_blocking(hung) -> None:
    with socket.create_connection(hung.getsockname()) as own:
        socket.setdefaulttimeout(5)
        try:
            assert len(hung_peers._waits({hung.getsockname()[1]})) == 1
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(own.fileno())


async def test_a_block_leaves_no_wait_behind_on_a_channel_that_stays_open(address) -> None:
    """A worker renews its leases on one channel for months."""

    def futures() -> int:
        gc.collect()
        return sum(type(thing) is asyncio.Future for thing in gc.get_objects())

    async with grpc.aio.insecure_channel(address) as channel:
        before = futures()
        for _ in range(20):
            async with hung_peers.failing_if_hung(channel, [address]):
                await asyncio.sleep(0)
        assert futures() < before + 20


def test_a_session_makes_its_stubs_without_a_running_loop(address, credentials, monkeypatch) -> None:
    monkeypatch.setattr(Session, "credentials", credentials)
    with asyncio.Runner() as runner:
        runner.get_loop()
        session = Session(f"tcp://{address}")
        assert session.control is not None
        runner.run(session.close())


def test_a_remote_command_does_not_import_structlog() -> None:
    program = "import sys, flota.client.connection.managers; sys.exit('structlog' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
