import itertools
import math
import os
import signal
import socket
import subprocess
import threading
from collections import deque
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest

from flota.base import bulk_traffic, other_processes, program_traffic
from flota.base.bulk_traffic import Pacer, Sample
from flota.base.program_traffic import ProgramTraffic

STEP = 0.01


def send_for_ten_minutes(capacity, distance):
    """Return the share of the line that a paced sender uses, and the longest queue in seconds after its start."""
    pacer = Pacer(Sample(distance, distance, 0), 0.0)
    window, sent, acknowledged, queue, longest, round_trip = 15_000.0, 0.0, 0.0, 0.0, 0.0, distance
    returning = deque([(0.0, 0.0)] * round(distance / STEP))
    for tick in range(round(600 / STEP)):
        written = min(window - (sent - acknowledged), pacer.bytes_per_second * STEP)
        delivered = min(queue + written, capacity * STEP)
        sent += written
        queue += written - delivered
        returning.append((delivered, queue / capacity))
        arrived, delay = returning.popleft()
        acknowledged += arrived
        # The buffer loses nothing, so the slow start never ends.
        window += arrived
        round_trip += (distance + delay - round_trip) / 8
        pacer.observe(Sample(round_trip, distance, int(acknowledged)), tick * STEP)
        if tick * STEP > 60:
            longest = max(longest, queue / capacity)
    return acknowledged / capacity / 600, longest


@pytest.mark.parametrize(("capacity", "distance"), [(62_500, 0.04), (125_000, 0.3), (62_500, 2.0)])
def test_a_paced_sender_uses_most_of_the_line_and_keeps_its_queue_short(capacity, distance):
    used, longest_queue = send_for_ten_minutes(capacity, distance)
    assert used > 0.75
    assert longest_queue < max(0.5, distance)


@pytest.mark.parametrize(("delivered", "limit"), [(30_000, 120_000), (100, 50_000)], ids=["waits for replies", "idle"])
def test_a_limit_rises_for_a_sender_that_does_not_reach_it_unless_that_is_idle(delivered, limit):
    pacer = Pacer(Sample(0.3, 0.3, 0), 0.0)
    pacer.observe(Sample(0.6, 0.3, 100_000), 1.0)
    for second in range(1, 20):
        pacer.observe(Sample(0.3, 0.3, 100_000 + second * delivered), 1.0 + second)
    assert pacer.bytes_per_second == limit


def test_a_connection_without_a_queue_gets_no_limit():
    pacer = Pacer(Sample(2.0, 2.0, 0), 0.0)
    pacer.observe(Sample(2.05, 2.0, 1000), 3.0)
    assert pacer.bytes_per_second == math.inf


@pytest.fixture
def connection():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        yield client


def limit_of(connection):
    return connection.getsockopt(socket.SOL_SOCKET, bulk_traffic._SO_MAX_PACING_RATE)


def test_the_kernel_reports_the_acknowledged_bytes_and_the_round_trip(connection):
    measured = bulk_traffic.sample(connection)
    # The SYN counts as a byte.
    assert measured.acknowledged_bytes == 1
    assert 0 < measured.shortest_round_trip <= measured.round_trip


def test_a_connection_on_a_lan_is_left_as_it_is(connection, monkeypatch):
    monkeypatch.setattr(bulk_traffic, "sample", lambda _: Sample(0.001, 0.001, 0))
    with bulk_traffic.yielding(connection.fileno()):
        pass
    assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 4) == b"reno"


def test_without_bbr_a_queue_limits_the_rate_until_the_block_ends(connection, monkeypatch):
    def sample(_):
        samples.append(Sample(0.15, 0.01, 1000 * len(samples)))
        if limit_of(connection) > 0:
            limited.set()
        return samples[-1]

    samples, limited = [], threading.Event()
    monkeypatch.setattr(bulk_traffic, "sample", sample)
    monkeypatch.setattr(bulk_traffic, "_use_bbr", lambda _: False)
    with bulk_traffic.yielding(connection.fileno()):
        assert limited.wait(60)
    assert limit_of(connection) == -1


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
        pytest.param(0.15, 80_000, -1, id="a packet of each connection is no queue"),
        pytest.param(0.001, 0, -1, id="a LAN has no limit"),
    ],
)
def test_the_connections_of_a_programs_child_yield(upload, monkeypatch, round_trip, slow_bytes, limit):
    traffic, connections = upload
    monkeypatch.setattr(program_traffic, "sample", lambda _: Sample(round_trip, 0.001, 40_000))
    descriptors = os.listdir("/proc/self/fd")
    assert traffic.poll() == slow_bytes
    assert list(map(limit_of, connections)) == [limit, limit]
    assert traffic.poll() == 0
    # A duplicate that stayed open would keep the program's connection open.
    assert os.listdir("/proc/self/fd") == descriptors


@pytest.mark.needs("bash")
def test_a_program_is_left_as_it_is_if_the_kernel_refuses_its_sockets(upload, monkeypatch):
    traffic, connections = upload
    monkeypatch.setattr(program_traffic, "sample", lambda _: Sample(1.0, 0.001, 40_000))
    monkeypatch.setattr(other_processes, "_libc", lambda: SimpleNamespace(syscall=lambda *_: -1))
    assert traffic.poll() == 0
    assert list(map(limit_of, connections)) == [-1, -1]
