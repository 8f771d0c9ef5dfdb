"""Sends a batch of TCP SYNs to ports of this node, and finds out which of them reached a task.

No socket waits for the answers, so this node's kernel resets each handshake (RFC 9293, 3.10.7.1). The task's kernel
never completes a connection and discards the padding, so its program sees nothing.
"""

import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from flota.overlay.addresses import version_of
from flota.overlay.probing.echo import IP_HEADER_SIZE, queued_packets
from flota.overlay.probing.packets import syn_segment

_PORTS = struct.Struct("!HH")
_FLAGS_OFFSET, _RST = 13, 0x04
# Linux's initial TTL. A task's answer has passed a router, so a reset that still has this value comes from the node.
_INITIAL_TTL = 64


class Syn(NamedTuple):
    """A SYN to a port. `size` is the IP packet size in bytes; 0 means as small as possible."""

    port: int
    size: int = 0


class SynBatch:
    """A batch of SYNs. Call `send` on a thread in the node's namespace, wait, then call `answered` and `close`.

    `address` is a node address that is both source and destination.
    """

    def __init__(self, address: str, syns: Sequence[Syn]) -> None:
        self._address = address
        self._version = version_of(address)
        self._syns = syns
        self._sockets: list[socket.socket] = []
        # (published port, source port) → position in `syns`
        self._sent: dict[tuple[int, ...], int] = {}

    def send(self) -> None:
        """Send all SYNs without waiting. Raises OSError, also if the node's firewall forbids outgoing connections."""
        raw = self._bound(socket.SOCK_RAW | socket.SOCK_NONBLOCK)
        if self._version == 6:
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        # Otherwise the socket would get a copy of all TCP traffic of the node.
        raw.connect((self._address, 0))
        # The sockets only reserve the source ports.
        sources = [self._bound(socket.SOCK_STREAM).getsockname()[1] for _ in self._syns]
        for number, (syn, source) in enumerate(zip(self._syns, sources, strict=True)):
            self._sent[syn.port, source] = number
            size = max(0, syn.size - IP_HEADER_SIZE[self._version])
            raw.send(syn_segment(self._address, source, self._address, syn.port, size))

    def answered(self) -> set[int]:
        """The positions of the SYNs that a task has accepted or refused."""
        answers = (
            _PORTS.unpack_from(packet.payload)
            for packet in queued_packets(self._sockets[0])
            if len(packet.payload) > _FLAGS_OFFSET
            and not (packet.payload[_FLAGS_OFFSET] & _RST and packet.ttl == _INITIAL_TTL)
        )
        return {self._sent[ends] for ends in answers if ends in self._sent}

    def close(self) -> None:
        for one in self._sockets:
            one.close()

    def _bound(self, kind: int) -> socket.socket:
        family = socket.AF_INET if self._version == 4 else socket.AF_INET6
        self._sockets.append(socket.socket(family, kind, socket.IPPROTO_TCP))
        self._sockets[-1].bind((self._address, 0))
        return self._sockets[-1]
