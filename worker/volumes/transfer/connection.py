"""The connection of one transfer: mutual TLS 1.3 with the nodes' certificates, framing, and a bandwidth limit.

It does not use gRPC, whose Python side copies each message several times on the loop that also carries the worker's
heartbeats.
"""

import socket
import time
from contextlib import AbstractContextManager
from pathlib import Path

from flota.base.deadlines import NEAR_MS, SLOW_LINE, allowing_for
from flota.base.traffic import bulk_traffic
from flota.base.traffic.rate_limit import RateLimit
from flota.base.traffic.tcp_connections import measure
from flota.rpc.auth.node_tls import WrongPeer, secured
from flota.worker.volumes.transfer import frames
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK
from flota.worker.volumes.transfer.tree import TransferError

# Timeout in seconds for connecting, and the base time for the handshake, which takes up to three round trips.
HANDSHAKE_LIMIT, _HANDSHAKE_TRIPS = 10.0, 3
# A peer that has vanished is noticed after 10 + 4 * 5 seconds.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 4))
_BUFFER = 256 << 10
# Under a bandwidth limit, data is sent in pieces that each take this many seconds.
_PIECE = 0.02
# A line is slow if it is no LAN, or if this many measurements have found a queue.
_QUEUED_MEASUREMENTS = 3
# The most data in one frame on a slow line. An interruption loses the frame that is under way.
_SLOW_FRAME = 4 * BLOCK


class Connection:
    """Frames to and from the node `peer_id`. Methods raise TransferError, EOFError, OSError."""

    def __init__(self, plain: socket.socket, identity: Path, peer_id: str, *, accepts: bool) -> None:
        self._limit: RateLimit | None = None
        distance = measure(plain).round_trip
        self.is_slow = False
        self._acknowledged_bytes = self._queued_measurements = 0
        plain.settimeout(allowing_for(HANDSHAKE_LIMIT, _HANDSHAKE_TRIPS * distance))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            plain.setsockopt(socket.IPPROTO_TCP, option, value)
        try:
            self._socket = secured(plain, identity, peer_id, accepts=accepts)
        except WrongPeer as error:
            raise TransferError(str(error)) from None
        self._reader = self._socket.makefile("rb", 64 << 10)
        self._buffer = bytearray()

    def limit_rate(self, bytes_per_second: int) -> None:
        """Set the bandwidth limit; 0 = no limit."""
        self._limit = RateLimit(bytes_per_second, slack=_PIECE) if bytes_per_second else None

    def wait_without_limit(self) -> None:
        """Remove the timeout after the handshake, because a peer may be busy reading its disk for a long time."""
        self._socket.settimeout(None)

    def yielding(self) -> AbstractContextManager[None]:
        """Make what is written inside the block yield to the node's other traffic."""
        return bulk_traffic.yielding(self._socket.fileno())

    def measure(self) -> int:
        """Update `is_slow`, and return the bytes that the other node has acknowledged."""
        latest = measure(self._socket)
        if latest.acknowledged_bytes > self._acknowledged_bytes and latest.round_trip >= SLOW_LINE:
            self._queued_measurements += 1
        self._acknowledged_bytes = latest.acknowledged_bytes
        is_far = latest.shortest_round_trip * 1000 >= NEAR_MS
        self.is_slow |= is_far or self._queued_measurements >= _QUEUED_MEASUREMENTS
        return latest.acknowledged_bytes

    def close(self) -> None:
        """Close the connection, and discard unflushed data."""
        self._reader.close()
        self._socket.close()

    def read(self) -> Change:
        """The next frame."""
        return frames.read(self._reader)

    def write(self, change: Change) -> None:
        """Write a frame. It may stay buffered until `flush`."""
        if self.is_slow and change.kind in (frames.DATA, frames.SPARSE_DATA) and len(change.data) > _SLOW_FRAME:
            for at in range(0, len(change.data), _SLOW_FRAME):
                self.write(change._replace(number=change.number + at, data=change.data[at : at + _SLOW_FRAME]))
            return
        self._buffer += frames.header(change)
        if len(change.data) >= _BUFFER:
            self.flush()
            self._send(change.data)
            return
        self._buffer += change.data
        if len(self._buffer) >= _BUFFER:
            self.flush()

    def flush(self) -> None:
        """Send what is buffered."""
        buffer, self._buffer = self._buffer, bytearray()
        self._send(buffer)

    def _send(self, data: bytes | bytearray) -> None:
        limit, view = self._limit, memoryview(data)
        size = max(1024, int(limit.bytes_per_second * _PIECE)) if limit else len(data) + 1
        for at in range(0, len(data), size):
            piece = view[at : at + size]
            if limit:
                time.sleep(limit.reserve(len(piece), time.monotonic()))
            self._socket.sendall(piece)
