"""Makes the bulk data of a TCP connection yield to other traffic, such as heartbeats and lease renewals.

A loss-based congestion control (CUBIC, Reno) sends until a packet is lost, and so fills a modem's buffer, which may
hold seconds of data. Inside `yielding`, a thread watches the connection's round trip. While that is a LAN's, nothing
changes. Once it is longer, the connection gets BBR, which keeps the queue short. If the kernel lacks BBR, the thread
limits the connection's rate by the queuing delay, in the manner of RFC 6817. program_traffic.py limits the
connections of a child process in the same way.

Only the sending end needs this. It does not shorten the queue in the socket itself.
"""

import math
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

# A connection whose round trip, including any queue, is at least this many seconds is on a slow line.
SLOW_LINE = 0.05
_POLL_INTERVAL = 0.05
# The queuing delay in seconds above which the rate is lowered.
_TARGET_DELAY = 0.1
# The rate changes at most once in this many seconds, by a factor within these bounds.
_MIN_STEP = 0.2
_MIN_GAIN, _MAX_GAIN = 0.5, 1.25
# A limit also slows down a sender that waits for replies and never reaches it, such as SFTP. Such a limit rises by a
# smaller factor, up to _MAX_HEADROOM times the delivered rate.
_UNREACHED_GAIN, _MAX_HEADROOM = 1.1, 4
# A connection may always send this many bytes in a round trip.
_MIN_WINDOW = 6000
# tcpi_rtt, tcpi_bytes_acked and tcpi_min_rtt of struct tcp_info (linux/tcp.h). Times are microseconds.
_TCP_INFO = struct.Struct("=68xI48xQ20xI")
# socket(7). The value is in bytes a second.
_SO_MAX_PACING_RATE, _UNLIMITED = 47, 0xFFFFFFFF


class Sample(NamedTuple):
    """The kernel's measurements of a connection. Times are seconds."""

    round_trip: float
    # The minimum of the last five minutes, which stands for the line without a queue.
    shortest_round_trip: float
    acknowledged_bytes: int


def sample(connection: socket.socket) -> Sample:
    """Measure a TCP connection. Raises OSError."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    round_trip, acknowledged, shortest = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
    return Sample(round_trip / 1e6, shortest / 1e6, acknowledged)


class Pacer:
    """Derives a rate limit from a connection's queuing delay, once in a round trip. Pure."""

    def __init__(self, first: Sample, now: float, target_delay: float = _TARGET_DELAY) -> None:
        self._target_delay = target_delay
        self.bytes_per_second = math.inf
        self._acknowledged = first.acknowledged_bytes
        self._since = now

    def observe(self, latest: Sample, now: float) -> None:
        """Update `bytes_per_second`."""
        elapsed = now - self._since
        if elapsed < max(latest.shortest_round_trip, _MIN_STEP):
            return
        delivered = (latest.acknowledged_bytes - self._acknowledged) / elapsed
        self._acknowledged, self._since = latest.acknowledged_bytes, now
        if latest.round_trip - latest.shortest_round_trip <= self._target_delay:
            unreached = min(self.bytes_per_second * _UNREACHED_GAIN, delivered * _MAX_HEADROOM)
            self.bytes_per_second = max(self.bytes_per_second, delivered * _MAX_GAIN, unreached)
        elif delivered:
            # Drain the whole queue. A standing queue would become part of the shortest round trip, and then grow.
            gain = max(_MIN_GAIN, latest.shortest_round_trip / latest.round_trip)
            self.bytes_per_second = max(delivered * gain, _MIN_WINDOW / latest.round_trip)


@contextmanager
def yielding(descriptor: int) -> Iterator[None]:
    """Make the TCP connection with this descriptor yield for the duration of the block. Raises OSError.

    Neither end of the block waits for the network, so a coroutine may use it. The block keeps the connection open.
    """
    ended = threading.Event()
    with socket.socket(fileno=socket.dup(descriptor)) as connection:
        watcher = threading.Thread(target=_watch, args=(connection, ended), name="bulk traffic", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            ended.set()
            watcher.join()


def _watch(connection: socket.socket, ended: threading.Event) -> None:
    # The owner of the connection reports its errors.
    with suppress(OSError):
        while sample(connection).round_trip < SLOW_LINE:
            if ended.wait(_POLL_INTERVAL):
                return
        if not _use_bbr(connection):
            _pace(connection, ended)


def _use_bbr(connection: socket.socket) -> bool:
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except OSError:
        return False
    return True


def _pace(connection: socket.socket, ended: threading.Event) -> None:
    pacer = Pacer(sample(connection), time.monotonic())
    while not ended.wait(_POLL_INTERVAL):
        pacer.observe(sample(connection), time.monotonic())
        limit_rate(connection, pacer.bytes_per_second)
    limit_rate(connection, math.inf)


def limit_rate(connection: socket.socket, bytes_per_second: float) -> None:
    """Limit the rate at which a TCP connection sends; infinity removes the limit. Raises OSError."""
    rate = int(min(bytes_per_second, _UNLIMITED))
    connection.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, struct.pack("=I", rate))
