"""Makes a TCP client send a segment, so that it gets its reset even if it only waits.

A reset needs the connection's sequence number, which conntrack does not list. But a client acknowledges any SYN on an
open connection (RFC 5961, section 4.2). The SYN is sent as a SYN-ACK, which creates no conntrack entry, and which
passes the entries on the way to the client without changing their state.
"""

import socket
import struct
from contextlib import suppress

from flota.overlay.kernel.checksums import checksum

_TCP_HEADER = struct.Struct("!HH8xBB2xH2x")
_DATA_OFFSET, _SYN_ACK, _HOPS = 5 << 4, 0x12, 64


def elicit(client: bytes, client_port: int, server: bytes, server_port: int) -> None:
    """Send the SYN from the calling thread's namespace. Addresses are packed."""
    addresses, fields = server + client, (server_port, client_port, _DATA_OFFSET, _SYN_ACK)
    pseudo_header = addresses + struct.pack("!HH", socket.IPPROTO_TCP, _TCP_HEADER.size)
    segment = _TCP_HEADER.pack(*fields, checksum(pseudo_header + _TCP_HEADER.pack(*fields, 0)))
    if len(client) == 4:
        # The kernel fills in the length, the ID and the checksum (raw(7)).
        family, header = socket.AF_INET, struct.pack("!B7xBB2x", 0x45, _HOPS, socket.IPPROTO_TCP)
    else:
        family, header = socket.AF_INET6, struct.pack("!IHBB", 6 << 28, len(segment), socket.IPPROTO_TCP, _HOPS)
    # Without this packet, the client still gets its reset when it next sends.
    with suppress(OSError), socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW) as raw:
        raw.sendto(header + addresses + segment, (socket.inet_ntop(family, client), 0))
