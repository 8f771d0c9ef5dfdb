"""A route netlink socket that sends messages in batches.

rtnetlink.py encodes the messages, and this module only transports them. A thousand forwarding entries take a few system
calls. A socket stays in the namespace in which it was opened, even if its thread enters another. Blocking: call it on
the overlay's kernel thread.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Self

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.rtnetlink import (
    HEADER,
    NLM_F_ACK,
    NLM_F_CREATE,
    NLM_F_DUMP,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    NLM_F_REQUEST,
    RTM_DELADDR,
    RTM_DELLINK,
    RTM_DELNEIGH,
    RTM_DELROUTE,
    RTM_DELRULE,
    RTM_GETADDR,
    RTM_GETLINK,
    RTM_GETNEIGH,
    RTM_GETROUTE,
    RTM_GETRULE,
    RTM_NEWADDR,
    RTM_NEWLINK,
    RTM_NEWNEIGH,
    RTM_NEWROUTE,
    RTM_NEWRULE,
    RTM_SETLINK,
    Answer,
    Attribute,
    decode,
    encode,
    neighbour,
    vxlan_identifier,
)

__all__ = [
    "CREATE",
    "RTM_DELADDR",
    "RTM_DELLINK",
    "RTM_DELROUTE",
    "RTM_DELRULE",
    "RTM_NEWADDR",
    "RTM_NEWLINK",
    "RTM_NEWROUTE",
    "RTM_NEWRULE",
    "RTM_SETLINK",
    "Message",
    "RouteSocket",
    "add",
    "drop_neighbour",
    "message",
    "put_neighbour",
    "remove",
    "replace",
]

CREATE = NLM_F_CREATE | NLM_F_EXCL

_ERROR = struct.Struct("=i")
# The layout of an acknowledgement: the header, errno (0 on success), and the request's header.
_ANSWER = struct.Struct("=IHHIIi16x")
_GONE = (errno.ENOENT, errno.ENODEV, errno.ESRCH, errno.EADDRNOTAVAIL)
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
# Bytes to send before reading responses. The errors, up to one per message, must fit into the receive buffer.
_CHUNK = 32 * 1024
_RECEIVE_BUFFER = 4 * 1024 * 1024
_SO_RCVBUFFORCE = 33
# struct timeval: ten seconds.
_TIMEOUT = struct.pack("ll", 10, 0)
# The format and offset of the flags in a message header.
_FLAGS, _FLAGS_AT = struct.Struct("=H"), 6
_SOL_NETLINK, _NETLINK_CAP_ACK = 270, 10


class Message:
    """One encoded request, and the text of the error if the kernel refuses it."""

    __slots__ = ("data", "ignore", "what")

    def __init__(self, data: bytearray, what: str, ignore: tuple[int, ...]) -> None:
        self.data = data
        self.what = what
        self.ignore = ignore


def message(
    kind: int, how: int, what: str, *, attributes: Iterable[Attribute], ignore: tuple[int, ...] = (), **fields: Any
) -> Message:
    """Encode a request of `kind` (RTM_…) with the NLM_F_… flags in `how`.

    `fields` fill the message's fixed part. `ignore` lists the errnos that count as success.
    """
    return Message(encode(kind, NLM_F_REQUEST | how, fields, attributes), what, ignore)


def add(kind: int, what: str, *, attributes: Iterable[Attribute], **fields: Any) -> Message:
    """A request to create an object that must not exist yet."""
    return message(kind, CREATE, what, attributes=attributes, **fields)


def replace(kind: int, what: str, *, attributes: Iterable[Attribute], **fields: Any) -> Message:
    """A request to create or replace an object."""
    return message(kind, NLM_F_CREATE | NLM_F_REPLACE, what, attributes=attributes, **fields)


def remove(kind: int, what: str, *, attributes: Iterable[Attribute], **fields: Any) -> Message:
    """A request to remove an object; no error if it does not exist."""
    return message(kind, 0, what, attributes=attributes, ignore=_GONE, **fields)


def put_neighbour(what: str, family: int, index: int, state: int, mac: str, address: str, table: int = 0) -> Message:
    """A request to create or replace a neighbour entry, or a forwarding entry if `family` is AF_BRIDGE."""
    flags = NLM_F_REQUEST | NLM_F_CREATE | NLM_F_REPLACE
    return Message(neighbour(RTM_NEWNEIGH, flags, family, index, state, table, mac, address), what, ())


def drop_neighbour(
    what: str, family: int, index: int, state: int = 0, mac: str = "", address: str = "", table: int = 0
) -> Message:
    """A request to remove a neighbour or forwarding entry; no error if it does not exist."""
    data = neighbour(RTM_DELNEIGH, NLM_F_REQUEST, family, index, state, table, mac, address)
    return Message(data, what, _GONE)


@dataclass(frozen=True)
class Interface:
    """A network interface. `flags` are IFF_… bits, and `group` is the device group that programs may set.

    `peer` is the index of a veth's other end, in that end's namespace.
    """

    index: int
    flags: int
    group: int = 0
    mac: str = ""
    mtu: int = 0
    peer: int = 0


class RouteSocket:
    """A NETLINK_ROUTE socket in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
        self._socket.setsockopt(_SOL_NETLINK, _NETLINK_CAP_ACK, 1)  # answers without a copy of the request
        # Avoid `settimeout`, which makes Python poll before each call.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEOUT)
        self._socket.bind((0, 0))
        self._sequence = 0

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, messages: Iterable[Message]) -> None:
        """Send the messages in order and wait for them. Tries all, then raises KernelRefused for the first error."""
        refusal: KernelRefused | None = None
        for chunk in _chunks(messages):
            refused = self._send_chunk(chunk)
            refusal = refusal or refused
        if refusal is not None:
            raise refusal

    def _send_chunk(self, chunk: list[Message]) -> KernelRefused | None:
        first = self._sequence + 1
        for one in chunk:
            self._sequence += 1
            struct.pack_into("=I", one.data, 8, self._sequence)
        data = bytearray().join([one.data for one in chunk])
        # The kernel works in order and always reports errors (netlink(7)), so only the last request needs an ACK.
        flags_at = len(data) - len(chunk[-1].data) + _FLAGS_AT
        _FLAGS.pack_into(data, flags_at, _FLAGS.unpack_from(data, flags_at)[0] | NLM_F_ACK)
        self._socket.send(data)
        refusal = None
        answered = 0
        while answered != self._sequence:
            # The kernel sends each response as a separate datagram.
            answer = self._socket.recv(_ANSWER.size)
            if len(answer) < _ANSWER.size:
                continue
            _, kind, _, sequence, _, result = _ANSWER.unpack(answer)
            if kind != _NLMSG_ERROR or sequence < first:
                continue
            answered = sequence
            one = chunk[sequence - first]
            if result and -result not in one.ignore and refusal is None:
                refusal = KernelRefused(one.what, -result, os.strerror(-result))
        return refusal

    def interfaces(self) -> dict[str, Interface]:
        """Interfaces of the namespace by their names."""
        return {
            link.attributes["IFLA_IFNAME"]: Interface(
                link.fields["index"],
                link.fields["flags"],
                link.attributes.get("IFLA_GROUP", 0),
                link.attributes.get("IFLA_ADDRESS", ""),
                link.attributes.get("IFLA_MTU", 0),
                link.attributes.get("IFLA_LINK", 0),
            )
            for link in self._dump(RTM_GETLINK)
        }

    def links(self) -> dict[str, int]:
        """Interfaces of the namespace: name → index."""
        return {name: link.index for name, link in self.interfaces().items()}

    def link(self, name: str) -> int | None:
        """Return one interface's index, or None. Cheaper than listing all interfaces."""
        found = self._ask_for_link(name)
        return int(struct.unpack_from("=i", found, HEADER.size + 4)[0]) if found else None

    def vxlan_identifier(self, name: str) -> int:
        """Return a VXLAN device's VNI, or 0 if there is no such device."""
        return vxlan_identifier(self._ask_for_link(name))

    def _ask_for_link(self, name: str) -> bytes:
        """Return the kernel's raw message about a link, or b"" if the link does not exist."""
        request = encode(RTM_GETLINK, NLM_F_REQUEST, {}, [("IFLA_IFNAME", name)])
        self._sequence += 1
        struct.pack_into("=I", request, 8, self._sequence)
        self._socket.send(request)
        while True:
            data = self._socket.recv(65536)
            _, kind, _, sequence, _ = HEADER.unpack_from(data)
            if sequence == self._sequence:
                return b"" if kind == _NLMSG_ERROR else data

    def addresses(self, index: int) -> list[str]:
        """Addresses of one interface, without prefix length."""
        entries = (entry for entry in self._dump(RTM_GETADDR) if entry.fields["index"] == index)
        return [str(one.attributes.get("IFA_LOCAL") or one.attributes.get("IFA_ADDRESS")) for one in entries]

    def holders(self) -> dict[str, int]:
        """Map each address (without prefix length) to the index of its interface."""
        return {
            str(entry.attributes.get("IFA_LOCAL") or entry.attributes.get("IFA_ADDRESS")): entry.fields["index"]
            for entry in self._dump(RTM_GETADDR)
        }

    def address_entries(self) -> list[Answer]:
        """Return the kernel's entries for all addresses of the namespace."""
        return list(self._dump(RTM_GETADDR))

    def mtu_of_address(self, address: str) -> int | None:
        """MTU (bytes) of the interface that has `address`, or None if none has."""
        index = self.holders().get(address)
        return next((link.mtu for link in self.interfaces().values() if link.index == index), None)

    def routes(self, family: int) -> Iterator[Answer]:
        """Yield the routes of all tables. The socket accepts no other request until the iterator is exhausted."""
        # A kernel without IPv6 answers with the routes of all families.
        return (route for route in self._dump(RTM_GETROUTE, family) if route.fields["family"] == family)

    def marks(self) -> set[int]:
        """Return the marks that the IPv4 routing rules match."""
        found = (rule.attributes.get("FRA_FWMARK", 0) for rule in self._dump(RTM_GETRULE, socket.AF_INET))
        return {mark for mark in found if mark}

    def neighbours(self, family: int) -> list[Answer]:
        """All neighbour entries of `family` (AF_BRIDGE: forwarding entries)."""
        return list(self._dump(RTM_GETNEIGH, family))

    def _dump(self, kind: int, family: int = 0) -> Iterator[Answer]:
        self._sequence += 1
        request = encode(kind, NLM_F_REQUEST | NLM_F_DUMP, {"family": family}, [])
        struct.pack_into("=I", request, 8, self._sequence)
        self._socket.send(request)
        while True:
            data = self._socket.recv(262144)
            offset = 0
            while offset < len(data):
                length, kind, _flags, sequence, _pid = HEADER.unpack_from(data, offset)
                if sequence == self._sequence:
                    if kind == _NLMSG_DONE:
                        return
                    if kind == _NLMSG_ERROR:
                        number = -_ERROR.unpack_from(data, offset + 16)[0]
                        raise KernelRefused("list", number, os.strerror(number))
                    yield decode(data[offset : offset + length])
                offset += (length + 3) & ~3


def _chunks(messages: Iterable[Message]) -> Iterator[list[Message]]:
    chunk: list[Message] = []
    size = 0
    for one in messages:
        if size + len(one.data) > _CHUNK:
            yield chunk
            chunk, size = [], 0
        chunk.append(one)
        size += len(one.data)
    if chunk:
        yield chunk
