"""Makes the TCP connections of a child process yield to other traffic (bulk_traffic.py). Linux only."""

import fcntl
import os
import socket
import termios
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress

from flota.base.bulk_traffic import SLOW_LINE, Pacer, Sample, limit_rate, sample
from flota.base.other_processes import borrow_connections

# The queuing delay in seconds above which the rate is lowered. The connections send at the same moments, and five
# packets alone take 0.12 s at 500 kbit/s.
_TARGET_DELAY = 0.2


class ProgramTraffic:
    """Makes the TCP connections of a running program and its descendants yield. Call `poll` until it exits.

    The connections share one rate limit. BBR does not suffice: of several connections, each takes the others' queue
    for a part of the line, and together they fill the buffer.
    """

    # In seconds. The round trips of connections that share a thin line change slowly, so shorter steps overreact.
    POLL_INTERVAL = 1.0

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._pacer = Pacer(Sample(0.0, 0.0, 0), time.monotonic(), _TARGET_DELAY)
        self._total_bytes = 0
        # The acknowledged bytes by the socket's inode, because no socket is kept between polls.
        self._acknowledged: dict[int, int] = {}

    def poll(self) -> int:
        """Adjust the limit. Return the bytes that have arrived since the last poll, or 0 on a LAN. Blocks."""
        # The program reports the errors of its connections.
        with ExitStack() as stack, suppress(OSError):
            connections = {os.fstat(one.fileno()).st_ino: one for one in borrow_connections(self._pid, stack)}
            if connections:
                return self._adjust(connections)
        return 0

    def _adjust(self, connections: Mapping[int, socket.socket]) -> int:
        samples = {inode: sample(connection) for inode, connection in connections.items()}
        arrived = {inode: one.acknowledged_bytes - self._acknowledged.get(inode, 0) for inode, one in samples.items()}
        self._acknowledged = {inode: one.acknowledged_bytes for inode, one in samples.items()}
        new_bytes = sum(arrived.values())
        self._total_bytes += new_bytes
        # Take the busiest connection's round trip, because an idle one's is out of date.
        round_trip = samples[max(arrived, key=arrived.__getitem__)].round_trip
        shortest = min(one.shortest_round_trip for one in samples.values())
        self._pacer.observe(Sample(round_trip, shortest, self._total_bytes), time.monotonic())
        senders = max(1, sum(map(_is_sending, connections.values())))
        for connection in connections.values():
            limit_rate(connection, self._pacer.bytes_per_second / senders)
        return new_bytes if round_trip >= SLOW_LINE else 0


def _is_sending(connection: socket.socket) -> bool:
    """Whether the connection has data that is not yet acknowledged. Raises OSError."""
    return any(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))
