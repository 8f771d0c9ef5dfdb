import itertools
import os
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flota.base.processes import other_processes
from flota.base.traffic import bulk_traffic, program_traffic
from flota.base.traffic.line_sharing import Pacer
from flota.base.traffic.program_traffic import ProgramTraffic
from flota.base.traffic.tcp_connections import Measurements, measure


@pytest.fixture
def connection():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        yield client


def limit_of(connection):
    return connection.getsockopt(socket.SOL_SOCKET, bulk_traffic._SO_MAX_PACING_RATE)


def test_the_kernel_reports_the_bytes_and_the_round_trip(connection):
    connection.sendall(bytes(1000))
    while (measured := measure(connection)).bytes_under_way:
        pass
    # The SYN is acknowledged as a byte.
    assert (measured.sent_bytes, measured.acknowledged_bytes, measured.delivered_bytes) == (1000, 1001, 1001)
    assert 0 < measured.shortest_round_trip <= measured.round_trip


def fake_line(monkeypatch, shortest, round_trip):
    """Make every connection seem busy on such a line. Returns an event that is set after a few steps."""
    polls, has_stepped = itertools.count(), threading.Event()
    monkeypatch.setattr(bulk_traffic, "_POLL_INTERVAL", 0.001)
    monkeypatch.setattr(bulk_traffic, "time", SimpleNamespace(monotonic=itertools.count().__next__))

    def measure(_):
        total = 100_000 * next(polls)
        if total > 200_000:
            has_stepped.set()
        return Measurements(round_trip, shortest, sent_bytes=total, delivered_bytes=total, bytes_under_way=100_000)

    monkeypatch.setattr(bulk_traffic, "measure", measure)
    return has_stepped


@pytest.mark.parametrize("round_trip", [0.001, 0.3], ids=["LAN", "far"])
def test_a_connection_without_a_queue_is_left_as_it_is(connection, monkeypatch, round_trip):
    has_stepped = fake_line(monkeypatch, round_trip, round_trip)
    with bulk_traffic.yielding(connection.fileno()):
        assert has_stepped.wait(60)
        assert limit_of(connection) == -1
    assert congestion_control(connection) == b"reno"


@pytest.mark.parametrize("has_batches", [False, True])
def test_without_bbr_a_queue_limits_the_rate_until_the_block_ends_or_across_batches(
    connection, monkeypatch, has_batches
):
    monkeypatch.setattr(bulk_traffic, "_use_bbr", lambda *_: False)
    has_stepped = fake_line(monkeypatch, 0.01, 0.5)
    with bulk_traffic.yielding(connection.fileno(), Pacer() if has_batches else None):
        assert has_stepped.wait(60)
        assert limit_of(connection) == 50_000
    assert limit_of(connection) == (50_000 if has_batches else -1)


def congestion_control(connection):
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")


@pytest.mark.needs("root")
def test_bbr_for_a_long_buffer_lasts_until_a_block_finds_none(connection, monkeypatch, tmp_path):
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except OSError:
        pytest.skip("the kernel has no BBR")
    (tmp_path / "setting").write_text("reno\n")
    monkeypatch.setattr(bulk_traffic, "_SYSTEM_CONGESTION_CONTROL", tmp_path / "setting")
    for round_trip, expected in [(0.5, b"bbr"), (0.01, b"reno")]:
        has_stepped = fake_line(monkeypatch, 0.01, round_trip)
        with bulk_traffic.yielding(connection.fileno()):
            assert has_stepped.wait(60)
        assert congestion_control(connection) == expected


def busy(round_trip):
    return Measurements(round_trip, 0.01, sent_bytes=40_000, delivered_bytes=40_000, bytes_under_way=40_000)


@pytest.fixture
def upload(monkeypatch):
    """A program's traffic, whose clock advances a second with each poll, and two full connections of its child."""
    monkeypatch.setattr(program_traffic, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        connections = [stack.enter_context(socket.create_connection(server.getsockname())) for _ in range(2)]
        for connection in connections:
            with suppress(BlockingIOError):
                while True:
                    connection.send(bytes(1 << 20), socket.MSG_DONTWAIT)
        first, second = descriptors = [connection.fileno() for connection in connections]
        command = ["bash", "-c", f"sleep 600 & exec {first}>&- {second}>&-; echo; wait"]
        program = subprocess.Popen(command, pass_fds=descriptors, stdout=subprocess.PIPE, start_new_session=True)
        stack.enter_context(program)
        stack.callback(os.killpg, program.pid, signal.SIGKILL)
        program.stdout.readline()
        yield ProgramTraffic(program.pid), connections


@pytest.mark.needs("root", "bash")
@pytest.mark.parametrize(
    ("round_trip", "slow_bytes", "limit"),
    [
        pytest.param(1.0, 80_000, 20_000, id="a queue halves the rate, which the connections share"),
        pytest.param(0.08, 80_000, -1, id="a short queue has no limit"),
        pytest.param(0.001, 0, -1, id="a LAN has no limit"),
    ],
)
def test_the_connections_of_a_programs_child_yield(upload, monkeypatch, round_trip, slow_bytes, limit):
    traffic, connections = upload
    monkeypatch.setattr(program_traffic, "measure", lambda _: busy(round_trip))
    descriptors = os.listdir("/proc/self/fd")
    assert traffic.poll() == slow_bytes
    assert list(map(limit_of, connections)) == [limit, limit]
    assert traffic.poll() == 0
    # A duplicate that stayed open would keep the program's connection open.
    assert os.listdir("/proc/self/fd") == descriptors


@pytest.mark.needs("bash")
def test_a_program_is_left_as_it_is_if_the_kernel_refuses_its_sockets(upload, monkeypatch):
    traffic, connections = upload
    monkeypatch.setattr(program_traffic, "measure", lambda _: busy(1.0))
    monkeypatch.setattr(other_processes.linux_calls, "pidfd_getfd", Mock(side_effect=PermissionError))
    assert traffic.poll() == 0
    assert list(map(limit_of, connections)) == [-1, -1]
