"""How long the peers of this process's connections have been silent, according to the kernel.

Both ends of a connection between machines ping each other when nothing else is said (`KEEPALIVE` in channels.py), in
gRPC's own threads. So silence reveals a machine that lost power, and a thousand live ones cost no message in Python:
only a read of their sockets' TCP_INFO.
"""

import math
import os
import socket
import struct
import time
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from urllib.parse import unquote

# tcpi_last_data_recv of struct tcp_info (linux/tcp.h): milliseconds.
_LAST_DATA = struct.Struct("=52xI")
End = tuple[str, int]
# Seconds between searches: with some thousand connections one takes some milliseconds.
_PAUSE = 1.0


class IdleTimes:
    """gRPC does not expose its sockets, so they are found by their peer's address."""

    def __init__(self) -> None:
        self._descriptors: dict[End, int] = {}
        self._searched = -math.inf

    def seconds(self, peer: str) -> float:
        """Since the last byte of `peer` (gRPC's name for the other end); 0 if there is no such connection."""
        end = _end_of(peer)
        if end is None:
            return 0.0
        found = self._check(end)
        if found is None:
            # It is new, or its descriptor is another one's by now.
            if time.monotonic() < self._searched + _PAUSE:
                return 0.0
            self._search()
            found = self._check(end)
        return found or 0.0

    def _check(self, end: End) -> float | None:
        descriptor = self._descriptors.get(end)
        if descriptor is None:
            return None
        with suppress(OSError):
            # Nothing is asked of the socket but what it is.
            connection = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, socket.IPPROTO_TCP, descriptor)
            try:
                if _plain(connection.getpeername()) == end:
                    milliseconds: int = _LAST_DATA.unpack(
                        connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA.size)
                    )[0]
                    return milliseconds / 1e3
            finally:
                connection.detach()
        return None

    def _search(self) -> None:
        self._searched = time.monotonic()
        self._descriptors.clear()
        for name in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                found = socket.socket(fileno=int(name))
                try:
                    if found.family in (socket.AF_INET, socket.AF_INET6) and found.type == socket.SOCK_STREAM:
                        self._descriptors[_plain(found.getpeername())] = int(name)
                finally:
                    found.detach()


def _plain(address: tuple[str, int]) -> End:
    """Host and port; an IPv4 address that a socket for both has as IPv6 is one."""
    host = address[0]
    return host.removeprefix("::ffff:") if "." in host else host, address[1]


@lru_cache(maxsize=1 << 14)
def _end_of(peer: str) -> End | None:
    """Of "ipv4:10.0.0.1:4711" and "ipv6:%5B::1%5D:4711"; None for sockets."""
    kind, _, rest = peer.partition(":")
    if kind not in ("ipv4", "ipv6"):
        return None
    host, _, port = unquote(rest).rpartition(":")
    try:
        return str(ip_address(host.strip("[]"))), int(port)
    except ValueError:
        return None
