"""Addresses for test servers, reserved against other test processes for as long as this process runs.

A port from bind(0) is free again as soon as its socket closes. Another test or an outgoing connection can then take it
before a server in a child process, or a restarted server, binds it.
"""

import random
import socket
from contextlib import suppress

# Below the ephemeral ports, which begin at 32768 (net.ipv4.ip_local_port_range).
_PORTS = range(20000, 32000)
_held: list[socket.socket] = []


def reserve(name: str) -> bool:
    """Reserve a name until this process exits. Return False if any process has already reserved it."""
    holder = socket.socket(socket.AF_UNIX)
    try:
        # An abstract socket leaves no file behind when the process dies.
        holder.bind(f"\0flota-tests/{name}")
    except OSError:
        holder.close()
        return False
    _held.append(holder)
    return True


def free_address(host: str = "127.0.0.1") -> str:
    """Return an unused HOST:PORT, a different one on each call."""
    while True:
        port = random.choice(_PORTS)
        with socket.socket() as probe, suppress(OSError):
            probe.bind((host, port))
            if reserve(f"port {port}"):
                return f"{host}:{port}"
