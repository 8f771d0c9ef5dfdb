"""Detects when a local gRPC server's process exits or hangs, without importing gRPC.

Every HTTP/2 server acknowledges a SETTINGS frame (RFC 9113, section 6.5.3). gRPC does so in its own threads, so a busy
event loop is not mistaken for a dead process. Pings are not used, because gRPC's servers close a connection that sends
many.
"""

import select
import socket

from flota.rpc.blocking_read import ACK, PING, PREFACE, SETTINGS, frame

_GOAWAY = 7
# Seconds between probes.
_PAUSE = 1.0


def until_gone(connection: socket.socket, timeout_seconds: float) -> None:
    """Wait until the server stops, and close the socket.

    Raises TimeoutError if the server sends nothing for `timeout_seconds`.
    """
    question = frame(SETTINGS, 0, 0, b"")
    with connection:
        connection.settimeout(timeout_seconds)
        try:
            connection.sendall(PREFACE + question)
            while True:
                head = _exactly(connection, 9)
                payload, kind, flags = _exactly(connection, int.from_bytes(head[:3])), head[3], head[4]
                if kind == _GOAWAY:
                    # Close the connection, because a server that is shutting down waits for its connections to close.
                    return
                if kind in (SETTINGS, PING) and not flags & ACK:
                    connection.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
                if not select.select([connection], [], [], _PAUSE)[0]:
                    connection.sendall(question)
        except ConnectionError:
            return


def _exactly(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := connection.recv(count - len(data))):
            raise ConnectionResetError
        data += more
    return data
