"""Single requests to the netlink families other than routes, for which netlink.py has batches. Blocking."""

import os
import socket
import struct
from collections.abc import Iterator

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.rtnetlink import HEADER, NLM_F_ACK, NLM_F_REQUEST

# The kernel's datagrams have at most 32 KiB.
LARGEST_DATAGRAM = 32768
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
# The kernel's own notifications have the sequence number 0.
_SEQUENCE = 1
_TIMEOUT = 10.0


def open_socket(protocol: int) -> socket.socket:
    """Open a netlink socket in the calling thread's namespace. Raises OSError."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    opened.settimeout(_TIMEOUT)
    return opened


def attribute(number: int, value: bytes) -> bytes:
    """Encode an attribute."""
    return struct.pack("=HH", 4 + len(value), number) + value + bytes(-len(value) % 4)


def ask(kernel: socket.socket, what: str, kind: int, body: bytes, flags: int = 0) -> list[bytes]:
    """Send a request, and return the bodies of its answers. Raises KernelRefused, OSError."""
    kernel.send(HEADER.pack(HEADER.size + len(body), kind, NLM_F_REQUEST | NLM_F_ACK | flags, _SEQUENCE, 0) + body)
    answers: list[bytes] = []
    while True:
        for answer_kind, sequence, answer in messages_in(kernel.recv(LARGEST_DATAGRAM)):
            if sequence != _SEQUENCE:
                continue
            # A dump ends with NLMSG_DONE, and any other request with NLMSG_ERROR. Both begin with the result.
            if answer_kind in (_NLMSG_ERROR, _NLMSG_DONE):
                if error := -struct.unpack_from("=i", answer)[0]:
                    raise KernelRefused(what, error, os.strerror(error))
                return answers
            answers.append(answer)


def messages_in(datagram: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the kind, the sequence number and the body of each message."""
    offset = 0
    while offset < len(datagram):
        length, kind, _, sequence, _ = HEADER.unpack_from(datagram, offset)
        yield kind, sequence, datagram[offset + HEADER.size : offset + length]
        offset += (length + 3) & ~3
