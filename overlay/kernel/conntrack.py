"""Lists and deletes conntrack entries. desired/flows.py decides which ones are stale.

A busy node has very many entries, so the kernel's list is read as a stream, and only the needed attributes are decoded
(linux/netfilter/nfnetlink_conntrack.h). Blocking: call it on a thread in the target namespace.
"""

import errno
import os
import socket
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import challenge_acks

_NETLINK_NETFILTER = 12
_GET, _DELETE = 0x101, 0x102  # the connection tracking subsystem's IPCTNL_MSG_CT_GET, IPCTNL_MSG_CT_DELETE
_REQUEST, _ACKNOWLEDGE, _DUMP = 0x1, 0x4, 0x300
_ERROR, _DONE = 2, 3
_HEADER = struct.Struct("=IHHII")
_FAMILY = struct.Struct("=BBH")
_ATTRIBUTE = struct.Struct("=HH")
_BODY = _HEADER.size + _FAMILY.size
_KIND = 0x3FFF  # without the flags of nested attributes
_ORIGINAL, _REPLY = 1, 2  # CTA_TUPLE_…
_ID, _ZONE = 12, 18  # CTA_ID, CTA_ZONE
_ADDRESSES, _PROTOCOL = 1, 2  # CTA_TUPLE_IP, CTA_TUPLE_PROTO
_INFO, _TCP_INFO, _TCP_STATE = 4, 1, 1  # CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE
_SYN_SENT, _ESTABLISHED = 1, 3  # TCP_CONNTRACK_…
_BUFFER = 256 * 1024
# The number of conntrack entries in the reading thread's namespace.
_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")


class Direction(NamedTuple):
    """One direction of a flow. Addresses are packed, and ports are 0 where the protocol has none."""

    source: bytes
    destination: bytes
    protocol: int
    source_port: int
    port: int


class Flow(NamedTuple):
    """A conntrack entry. `key` identifies it in a delete request: the raw reply tuple, ID and zone.

    The key omits the original tuple, because between listing and deleting, a client may reuse its source port for a
    connection to another task.
    """

    original: Direction
    reply: Direction
    key: bytes = b""
    protocol_info: bytes = b""

    @property
    def is_established_tcp(self) -> bool:
        return self._has_tcp_state(_ESTABLISHED)

    @property
    def is_unanswered_tcp(self) -> bool:
        return self._has_tcp_state(_SYN_SENT)

    def _has_tcp_state(self, state: int) -> bool:
        info = self.protocol_info
        return any(
            (protocol, kind) == (_TCP_INFO, _TCP_STATE) and info[value] == state
            for protocol, start, end in _attributes(info, 0, len(info))
            for kind, value, _ in _attributes(info, start, end)
        )

    @property
    def has_dnat(self) -> bool:
        return self.original.destination != self.reply.source

    @property
    def has_snat(self) -> bool:
        return self.original.source != self.reply.destination

    @property
    def is_udp(self) -> bool:
        return self.original.protocol == socket.IPPROTO_UDP


def sweep(is_stale: Callable[[Flow], bool]) -> set[tuple[bytes, bytes]]:
    """Delete the stale entries. Returns the (destination, backend) pairs of the remaining entries with DNAT."""
    remaining: set[tuple[bytes, bytes]] = set()
    if not _any():
        return remaining
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_NETFILTER) as kernel:
        kernel.settimeout(10)
        kernel.bind((0, 0))
        stale = []
        for flow in _connections(kernel):
            if is_stale(flow):
                stale.append(flow)
            elif flow.has_dnat:
                remaining.add((flow.original.destination, flow.reply.source))
        for flow in stale:
            family = socket.AF_INET if len(flow.original.source) == 4 else socket.AF_INET6
            kernel.send(_request(_DELETE, _ACKNOWLEDGE, family, flow.key))
            # The entry may have expired in the meantime.
            _check(kernel.recv(_BUFFER), errno.ENOENT)
            if flow.has_dnat and flow.is_established_tcp:
                original = flow.original
                challenge_acks.elicit(original.source, original.source_port, original.destination, original.port)
    return remaining


def _any() -> bool:
    """Whether the namespace has entries. Listing takes 10 ms even without any, because namespaces share one table."""
    try:
        return int(_COUNT.read_text()) > 0
    except FileNotFoundError:
        return True


def _request(kind: int, flags: int, family: int, attributes: bytes = b"") -> bytes:
    header = _HEADER.pack(_BODY + len(attributes), kind, _REQUEST | flags, 1, 0)
    return header + _FAMILY.pack(family, 0, 0) + attributes


def _check(answer: bytes, *fine: int) -> None:
    (number,) = struct.unpack_from("=i", answer, _HEADER.size)
    if number and -number not in fine:
        raise KernelRefused("connection tracking", -number, os.strerror(-number))


def _connections(kernel: socket.socket) -> Iterator[Flow]:
    kernel.send(_request(_GET, _DUMP, socket.AF_UNSPEC))
    while True:
        data = kernel.recv(_BUFFER)
        offset = 0
        while offset < len(data):
            length, kind, *_ = _HEADER.unpack_from(data, offset)
            if kind == _DONE:
                return
            if kind == _ERROR:
                _check(data[offset:])
                return
            found = _connection(data, offset + _BODY, offset + length)
            if found is not None:
                yield found
            offset += (length + 3) & ~3


def _connection(data: bytes, start: int, end: int) -> Flow | None:
    original = reply = None
    key = info = b""
    for kind, begin, stop in _attributes(data, start, end):
        if kind == _ORIGINAL:
            original = _direction(data, begin, stop)
        elif kind == _REPLY:
            reply = _direction(data, begin, stop)
        elif kind == _INFO:
            info = data[begin:stop]
        if kind in (_REPLY, _ZONE, _ID):
            key += data[begin - _ATTRIBUTE.size : (stop + 3) & ~3]
    return Flow(original, reply, key, info) if original is not None and reply is not None else None


def _direction(data: bytes, start: int, end: int) -> Direction:
    found: dict[tuple[int, int], bytes] = {}
    for kind, begin, stop in _attributes(data, start, end):
        if kind in (_ADDRESSES, _PROTOCOL):
            for inner, first, last in _attributes(data, begin, stop):
                found[kind, inner] = data[first:last]
    port = found.get((_PROTOCOL, 3), b"")
    # CTA_IP_V4_SRC and _DST are 1 and 2, those of IPv6 are 3 and 4.
    return Direction(
        found.get((_ADDRESSES, 1)) or found.get((_ADDRESSES, 3), b""),
        found.get((_ADDRESSES, 2)) or found.get((_ADDRESSES, 4), b""),
        found.get((_PROTOCOL, 1), b"\0")[0],
        int.from_bytes(found.get((_PROTOCOL, 2), b""), "big"),
        int.from_bytes(port, "big"),
    )


def _attributes(data: bytes, start: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield (kind, start, end) for each netlink attribute's value."""
    while start + _ATTRIBUTE.size <= end:
        length, kind = _ATTRIBUTE.unpack_from(data, start)
        yield kind & _KIND, start + _ATTRIBUTE.size, start + length
        start += (length + 3) & ~3
