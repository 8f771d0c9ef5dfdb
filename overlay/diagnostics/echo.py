"""Sends a batch of ICMP echo requests (RFC 792) from a network namespace, and finds out which were answered.

The receiver's kernel answers, so no program sees the requests, and the receiver's release makes no difference.
"""

import os
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from flota.overlay.diagnostics.probes import checksum

_ECHO_REPLY, _ECHO_REQUEST = 0, 8
_IP_HEADER = 20
_ICMP_HEADER = struct.Struct("!BBHHH")
ICMP_HEADER_SIZE = _ICMP_HEADER.size
# The socket also receives the replies to all other pings of the namespace.
_RECEIVE_BUFFER = 4 << 20
_SO_RCVBUFFORCE = 33
_MAX_REPLIES = 2000


class Echo(NamedTuple):
    """A request to an IPv4 address; `size` is that of the IP packet, in bytes, and 0 means as small as possible.

    Requests with the same `identifier` and address share one conntrack entry, and so one choice of a load balancer.
    """

    address: str
    size: int = 0
    identifier: int = 1


class EchoBatch:
    """`send` it on a thread in the namespace, wait, read `answered`, and `close` it.

    The payloads begin with `marker`. NAT may change identifiers, so the payload is what matches a reply to its request.
    """

    def __init__(self, marker: bytes, echoes: Sequence[Echo]) -> None:
        self._token = marker + os.urandom(8)
        self._echoes = echoes
        self._socket: socket.socket | None = None

    def send(self) -> None:
        """Send all requests without waiting. Raises OSError if there is no socket."""
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
        for number, echo in enumerate(self._echoes):
            request = _ICMP_HEADER.pack(_ECHO_REQUEST, 0, 0, echo.identifier, number) + self._token
            # Padding with zeros leaves the checksum as it is.
            request = request[:2] + struct.pack("!H", checksum(request)) + request[4:]
            # A request that cannot be sent counts as lost: a connection would fail in the same way.
            with suppress(OSError):
                self._socket.sendto(request.ljust(echo.size - _IP_HEADER, b"\0"), (echo.address, 0))

    def answered(self) -> set[int]:
        """The positions of the requests that have a reply. The kernel queues replies, however late they are read."""
        assert self._socket is not None
        messages = (packet.payload for packet in queued_packets(self._socket))
        replies = (one for one in messages if one[ICMP_HEADER_SIZE:].startswith(self._token))
        return {number for kind, _, _, _, number in map(_ICMP_HEADER.unpack_from, replies) if kind == _ECHO_REPLY}

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()


class Packet(NamedTuple):
    """A received IPv4 packet: its time to live, and the first bytes of its payload."""

    ttl: int
    payload: bytes


def queued_packets(raw: socket.socket) -> Iterator[Packet]:
    """The packets that wait in a non-blocking raw IPv4 socket."""
    with suppress(BlockingIOError):
        for _ in range(_MAX_REPLIES):
            packet = raw.recv(128)
            yield Packet(ttl=packet[8], payload=packet[(packet[0] & 15) * 4 :])
