"""Makes the TCP connections of a child process yield to other traffic (line_sharing.py). Linux only."""

import fcntl
import os
import socket
import termios
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack, suppress

from flota.base.deadlines import SLOW_LINE
from flota.base.processes.other_processes import borrow_connections
from flota.base.traffic.bulk_traffic import limit_rate
from flota.base.traffic.line_sharing import Pacer
from flota.base.traffic.tcp_connections import Measurements, measure


class ProgramTraffic:
    """Makes the TCP connections of a running program and its descendants yield. Call `poll` until it exits.

    The connections share one rate limit.
    """

    # In seconds. The round trips of connections that share a thin line change slowly, so shorter steps overreact.
    POLL_INTERVAL = 1.0

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._pacer = Pacer()
        self._pacer.observe(Measurements(), time.monotonic())
        # The sums over all connections so far.
        self._sent_bytes = 0
        self._delivered_bytes = 0
        # The last measurements by the socket's inode, because no socket is kept between polls.
        self._measured: dict[int, Measurements] = {}

    def poll(self) -> int:
        """Adjust the limit. Return the bytes that have arrived since the last poll, or 0 on a LAN. Blocks."""
        # The program reports the errors of its connections.
        with ExitStack() as stack, suppress(OSError):
            connections = {os.fstat(one.fileno()).st_ino: one for one in borrow_connections(self._pid, stack)}
            if connections:
                return self._adjust(connections)
        return 0

    def _adjust(self, connections: Mapping[int, socket.socket]) -> int:
        before = defaultdict(Measurements, self._measured)
        latest = self._measured = {inode: measure(connection) for inode, connection in connections.items()}
        arrived = {inode: latest[inode].delivered_bytes - before[inode].delivered_bytes for inode in latest}
        new_bytes = sum(arrived.values())
        self._delivered_bytes += new_bytes
        self._sent_bytes += sum(latest[inode].sent_bytes - before[inode].sent_bytes for inode in latest)
        # Take the busiest connection's round trip, because an idle one's is out of date.
        round_trip = latest[max(arrived, key=arrived.__getitem__)].round_trip
        together = Measurements(
            round_trip=round_trip,
            shortest_round_trip=min(measured.shortest_round_trip for measured in latest.values()),
            sent_bytes=self._sent_bytes,
            delivered_bytes=self._delivered_bytes,
            bytes_under_way=sum(measured.bytes_under_way for measured in latest.values()),
        )
        self._pacer.observe(together, time.monotonic())
        senders = max(1, sum(map(_is_sending, connections.values())))
        for connection in connections.values():
            limit_rate(connection, self._pacer.bytes_per_second / senders)
        return new_bytes if round_trip >= SLOW_LINE else 0


def _is_sending(connection: socket.socket) -> bool:
    """Whether the connection has data that is not yet acknowledged. Raises OSError."""
    return any(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))
