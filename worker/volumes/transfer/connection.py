"""The connection of one transfer: mutual TLS 1.3 with the nodes' certificates, framing, and a bandwidth limit.

It does not use gRPC, whose Python side copies each message several times on the loop that also carries the worker's
heartbeats.
"""

import socket
import ssl
import time
from pathlib import Path

from flota.rpc.auth.identity import MANAGER_OU, WORKER_OU, shown_in
from flota.worker.volumes.transfer import frames
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.tree import TransferError

# Timeout in seconds for connecting and the handshake.
HANDSHAKE_LIMIT = 10.0
# A peer that has vanished is noticed after 10 + 4 * 5 seconds.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 4))
_BUFFER = 256 << 10
# Under a bandwidth limit, data is sent in pieces that each take this many seconds.
_PIECE = 0.02


class Connection:
    """Frames to and from the node `peer_id`. Methods raise TransferError, EOFError, OSError."""

    def __init__(self, plain: socket.socket, identity: Path, peer_id: str, *, accepts: bool) -> None:
        self.sent_bytes = 0
        # 0 = no limit.
        self.bytes_per_second = 0
        plain.settimeout(HANDSHAKE_LIMIT)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            plain.setsockopt(socket.IPPROTO_TCP, option, value)
        self._socket = _context(identity, accepts).wrap_socket(plain, server_side=accepts)
        shown = shown_in(self._socket)
        if shown.name != peer_id or shown.unit not in (MANAGER_OU, WORKER_OU):
            self._socket.close()
            raise TransferError(f"the other side is {shown.name or 'unknown'}, not node {peer_id}")
        self._reader = self._socket.makefile("rb", 64 << 10)
        self._buffer = bytearray()
        # The time at which the data sent so far would finish at the bandwidth limit.
        self._busy_until = 0.0

    def wait_without_limit(self) -> None:
        """Remove the timeout after the handshake, because a peer may be busy reading its disk for a long time."""
        self._socket.settimeout(None)

    def close(self) -> None:
        """Close the connection, and discard unflushed data."""
        self._reader.close()
        self._socket.close()

    def read(self) -> Change:
        """The next frame."""
        return frames.read(self._reader)

    def write(self, change: Change) -> None:
        """Write a frame. It may stay buffered until `flush`."""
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
        rate, view = self.bytes_per_second, memoryview(data)
        size = max(1024, int(rate * _PIECE)) if rate else len(data) + 1
        for at in range(0, len(data), size):
            piece = view[at : at + size]
            if rate:
                now = time.monotonic()
                time.sleep(max(0.0, self._busy_until - now))
                self._busy_until = max(now - _PIECE, self._busy_until) + len(piece) / rate
            self._socket.sendall(piece)
            self.sent_bytes += len(piece)


def _context(identity: Path, accepts: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The peer is identified by the node ID in its certificate's subject, which both sides check.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(identity / "root.pem")
    context.load_cert_chain(identity / "cert.pem", identity / "key.pem")
    return context
