"""Finds and measures this process's TCP connections, whose sockets gRPC does not expose. Linux only."""

import asyncio
import ipaddress
import os
import socket
import stat
import struct
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

# tcpi_last_data_sent, tcpi_rtt, tcpi_advmss, tcpi_bytes_received, tcpi_min_rtt and tcpi_delivery_rate of struct
# tcp_info (linux/tcp.h).
_TCP_INFO = struct.Struct("=44xI20xI12xI40xQ12xI8xQ")
_Endpoint = tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]


class Measurements(NamedTuple):
    """What the kernel knows of a connection. Times are seconds."""

    round_trip: float
    shortest_round_trip: float
    # The largest segment that this end accepts, in bytes.
    segment_size: int
    received_bytes: int
    # The bytes a second at which the latest sent data has arrived.
    delivery_rate: int
    # The time since data was last sent, or sent again.
    since_last_sent: float


def measure(connection: socket.socket) -> Measurements:
    """Return the kernel's measurements. Raises OSError."""
    if not hasattr(socket, "TCP_INFO"):
        raise OSError("this system does not measure TCP connections")
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    idle, round_trip, segment_size, received, shortest, rate = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
    return Measurements(round_trip / 1e6, shortest / 1e6, segment_size, received, rate, idle / 1e3)


async def endpoints_of(address: str) -> list[tuple[str, int]]:
    """Return each IP address and port of host:port, or none if it cannot be resolved."""
    host, _, port = address.rpartition(":")
    try:
        places = await asyncio.get_running_loop().getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return []
    return [(str(place[0]), int(port)) for *_, place in places]


def connections_to(host: str, port: int) -> list[socket.socket]:
    """Return duplicates of the sockets that are connected to an IP address and port. The caller closes them. Blocks."""
    try:
        wanted = _address(host), port
    except ValueError:
        return []
    return _connections(lambda peer: peer == wanted)


def connections_to_ports(ports: Collection[int]) -> list[socket.socket]:
    """Like `connections_to`, for these ports of any host."""
    return _connections(lambda peer: peer[1] in ports)


def _connections(is_wanted: Callable[[_Endpoint], bool]) -> list[socket.socket]:
    peers = {}
    with suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            # Another thread may close a descriptor at any time.
            with suppress(OSError):
                # Look before duplicating: closing a duplicate of a file would release the process's locks on it.
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode) and (peer := _peer(descriptor)) and is_wanted(peer):
                    peers[descriptor] = peer
    found = []
    for descriptor, peer in peers.items():
        with suppress(OSError):
            found += _duplicate(descriptor, peer)
    return found


def _duplicate(descriptor: int, peer: _Endpoint) -> list[socket.socket]:
    """Return a duplicate of the socket, or nothing if its descriptor has been reused meanwhile. Raises OSError."""
    duplicate = os.dup(descriptor)
    with suppress(OSError):
        if _peer(duplicate) == peer:
            return [_wrapped(duplicate)]
    os.close(duplicate)
    return []


def _wrapped(descriptor: int) -> socket.socket:
    """Without SOCK_NONBLOCK, Python would make the socket non-blocking in a program that has a default timeout."""
    return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)


def _peer(descriptor: int) -> _Endpoint | None:
    borrowed = _wrapped(descriptor)
    try:
        is_stream = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        if not is_stream or borrowed.family not in (socket.AF_INET, socket.AF_INET6):
            return None
        host, port, *_ = borrowed.getpeername()
        return _address(host), port
    finally:
        borrowed.detach()


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address. A dual-stack socket reports an IPv4 peer as ::ffff:ADDRESS."""
    address = ipaddress.ip_address(host)
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address
