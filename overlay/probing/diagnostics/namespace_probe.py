"""Queries the DNS server of the calling thread's namespace, as a task does. Blocking."""

import socket
import time

from flota.overlay.dns import wire
from flota.overlay.dns.sockets import ADDRESS

# The timeout of each query, in seconds.
_LIMIT = 3.0


def look_up(name: str) -> tuple[list[str], str]:
    """Resolve a name. Returns its IPv4 and IPv6 addresses, and an error message if the lookup failed."""
    found: list[str] = []
    try:
        for kind in (wire.A, wire.AAAA):
            found += wire.addresses(_exchange(wire.query(name, kind)))
    except (OSError, ValueError) as error:
        return [], str(error) or type(error).__name__
    return found, ""


def _exchange(question: bytes) -> bytes:
    """Send a query over TCP, because the answer may contain many addresses. Raises OSError."""
    end, received = time.monotonic() + _LIMIT, b""
    with socket.create_connection((ADDRESS, 53), _LIMIT) as server:
        server.sendall(len(question).to_bytes(2) + question)
        while len(received) < 2 + int.from_bytes(received[:2]):
            server.settimeout(max(end - time.monotonic(), 0))
            if not (more := server.recv(1 << 16)):
                raise ConnectionError("the name server closed the connection")
            received += more
    return received[2:]
