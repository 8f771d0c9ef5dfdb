"""A batch of lines is delivered when all of it has arrived. It fails when no more arrives, not for taking long."""

import asyncio
import select
import socket
import ssl
import struct
from contextlib import closing, nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from flota.base.traffic.tcp_connections import Measurements
from flota.specs.logs.log_drivers import Address
from flota.worker.logs.shipping import transports
from tests.cluster.images.authority import Authority
from tests.simulation.scenes import on_virtual_time
from tests.unit.worker.logs.collectors import SyslogStream

# More than the kernel's buffers take.
BATCH = bytes(32 << 20)


@pytest.fixture
def collector():
    """A port whose process has not begun to read."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield server


def stream_to(collector):
    host, port = collector.getsockname()
    return closing(transports.Stream(Address(scheme="tcp", host=host, port=port)))


async def test_a_batch_fails_if_the_collector_takes_no_more_of_it(collector, monkeypatch):
    monkeypatch.setattr(transports, "_ARRIVAL_LIMIT", 0.05)
    with stream_to(collector) as stream, pytest.raises(TimeoutError):
        await stream.put([BATCH])


@pytest.mark.parametrize(("advances_for", "outcome", "seconds"), [(100, "delivered", 100), (50, "timed out", 80)])
@on_virtual_time
async def test_the_timeout_counts_from_the_last_acknowledgement(monkeypatch, advances_for, outcome, seconds):
    time = asyncio.get_running_loop().time
    began, stream = time(), transports.Stream(Address(scheme="tcp", host="collector", port=514))
    connection = Mock(has_unacknowledged_data=lambda: time() - began < 100)
    monkeypatch.setattr(stream, "_connected", AsyncMock(return_value=connection))
    monkeypatch.setattr(transports, "yielding", lambda *_: nullcontext())
    monkeypatch.setattr(
        transports, "measure", lambda _: Measurements(acknowledged_bytes=min(int(time() - began), advances_for))
    )
    try:
        await stream.put([b"line"])
        result = "delivered"
    except TimeoutError:
        result = "timed out"
    assert (result, round(time() - began)) == (outcome, seconds)


async def test_a_batch_fails_if_the_collector_resets_the_connection(collector):
    loop = asyncio.get_running_loop()
    with stream_to(collector) as stream:
        sending = asyncio.create_task(stream.put([BATCH]))
        with (await loop.sock_accept(collector))[0] as accepted:
            await loop.sock_recv(accepted, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with pytest.raises(ConnectionError):
            await sending


async def test_a_reset_just_before_the_send_queue_is_read_is_no_delivery(collector, monkeypatch):
    def reset_and_read(*arguments):
        collector.setblocking(True)
        with collector.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert select.select([arguments[0]], [], [], 60)[0]
        return bytes(4)

    monkeypatch.setattr(transports, "fcntl", Mock(ioctl=reset_and_read))
    with stream_to(collector) as stream, pytest.raises(ConnectionError):
        await stream.put([b"line"])


def test_batches_over_tls_arrive_once_and_whole_on_the_event_loop_of_the_shipper(tmp_path):
    authority = Authority(tmp_path / "authority", "localhost")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(authority.certificate_file, authority.key_file)
    texts = [f"{number:01000}" for number in range(505)]
    lines = [f"<14>1 2026-01-01T00:00:00Z node1 web 1 web - {text}".encode() for text in texts]
    messages = [b"%d %b" % (len(line), line) for line in lines]

    async def send(port):
        trusted = transports.trusted(str(authority.certificate_file), "", "")
        with closing(transports.Stream(Address(scheme="tcp+tls", host="localhost", port=port), trusted)) as stream:
            for message in messages[:5]:
                await stream.put([message])
            await stream.put(messages[5:])

    with closing(SyslogStream(context)) as collector:
        collector.open()
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(send(collector.port))
        assert [message[-1] for message in collector.until(len(texts))] == texts
