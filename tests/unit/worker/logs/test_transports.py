"""A batch of lines fails when no more of it arrives, and not because it takes long."""

import asyncio
import itertools
import socket
from contextlib import closing

import pytest

from flota.base.bulk_traffic import Sample
from flota.v1.log_drivers import Address
from flota.worker.logs.shipping import transports

# More than the kernel's buffers take.
BATCH = bytes(32 << 20)


@pytest.fixture
def collector(monkeypatch):
    """A port whose process has not begun to read."""
    monkeypatch.setattr(transports, "_ARRIVAL_LIMIT", 0.02)
    monkeypatch.setattr(transports, "_PROGRESS_INTERVAL", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield server


def stream_to(collector):
    host, port = collector.getsockname()
    return closing(transports.Stream(Address(scheme="tcp", host=host, port=port)))


async def test_a_batch_fails_if_the_collector_takes_no_more_of_it(collector):
    with stream_to(collector) as stream, pytest.raises(TimeoutError):
        await stream.put([BATCH])


async def test_a_batch_that_advances_outlasts_the_timeout(collector, monkeypatch):
    loop, checks, is_overdue = asyncio.get_running_loop(), itertools.count(1), asyncio.Event()

    def sample(connection):
        if (number := next(checks)) == 5:
            is_overdue.set()
        return Sample(0.0, 0.0, acknowledged_bytes=number)

    monkeypatch.setattr(transports, "sample", sample)
    with stream_to(collector) as stream:
        async with asyncio.timeout(60):
            sending = asyncio.create_task(stream.put([BATCH]))
            await is_overdue.wait()
            received = 0
            with (await loop.sock_accept(collector))[0] as accepted:
                while received < len(BATCH):
                    received += len(await loop.sock_recv(accepted, 1 << 20))
                await sending


async def test_a_connection_that_was_closed_during_the_wait_has_broken():
    with socket.socket() as closed:
        pass
    with pytest.raises(ConnectionResetError):
        await transports._acknowledged(closed)
