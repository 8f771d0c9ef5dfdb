"""Parsing the kernel's conntrack entries."""

import socket
import struct

import pytest

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import conntrack


def attribute(kind: int, value: bytes, nested: int = 0) -> bytes:
    return (struct.pack("=HH", 4 + len(value), kind | nested) + value).ljust((4 + len(value) + 3) & ~3, b"\0")


def way(kind: int, source: str, destination: str, protocol: int, ports: tuple[int, int] | None) -> bytes:
    ip = attribute(1, socket.inet_aton(source)) + attribute(2, socket.inet_aton(destination))
    proto = attribute(1, bytes([protocol]))
    for number, port in enumerate(ports or (), 2):
        proto += attribute(number, port.to_bytes(2, "big"))
    return attribute(kind, attribute(1, ip, 0x8000) + attribute(2, proto, 0x8000), 0x8000)


def test_an_entrys_key_is_its_reply_tuple_zone_and_id() -> None:
    original = way(1, "192.0.2.9", "169.254.192.1", 6, (40000, 8080))
    reply, zone, id = way(2, "10.0.0.5", "192.0.2.9", 6, (80, 40000)), attribute(18, b"\0\7"), attribute(12, b"abcd")
    entry = original + reply + zone + attribute(3, b"\0\0\0\0") + id
    found = conntrack._connection(entry, 0, len(entry))
    assert found is not None
    assert found.key == reply + zone + id
    assert found.original == (socket.inet_aton("192.0.2.9"), socket.inet_aton("169.254.192.1"), 6, 40000, 8080)
    assert found.reply == (socket.inet_aton("10.0.0.5"), socket.inet_aton("192.0.2.9"), 6, 80, 40000)


def test_a_portless_entry_is_parsed_and_an_incomplete_entry_is_skipped() -> None:
    ping = way(1, "192.0.2.9", "10.0.0.5", 1, None)
    entry = ping + way(2, "10.0.0.5", "192.0.2.9", 1, None)
    found = conntrack._connection(entry, 0, len(entry))
    assert found is not None
    assert (found.original.protocol, found.original.port) == (1, 0)
    assert conntrack._connection(ping, 0, len(ping)) is None


def test_a_kernel_error_is_raised_unless_it_is_expected() -> None:
    gone = struct.pack("=IHHII", 36, 2, 0, 1, 0) + struct.pack("=i", -2)
    conntrack._check(gone, 2)
    with pytest.raises(KernelRefused, match="connection tracking: No such file or directory"):
        conntrack._check(gone)
