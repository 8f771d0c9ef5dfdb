"""Announces that an address has moved to this machine, to the neighbours on a link.

A gratuitous ARP request for IPv4 (RFC 5227, section 2.3), an unsolicited neighbour advertisement for IPv6 (RFC 4861,
section 7.2.6). Neighbours that have the address with another MAC update their neighbour table.
"""

import socket
import struct
from ipaddress import IPv4Address, IPv6Address, ip_interface

from flota.overlay.kernel.checksums import checksum

_BROADCAST, _ALL_IPV6_NODES = b"\xff" * 6, bytes.fromhex("333300000001")
_ALL_NODES = IPv6Address("ff02::1").packed
_ETHERNET, _IPV4, _ARP, _IPV6 = 1, 0x0800, 0x0806, 0x86DD
_REQUEST = 1
_ICMPV6, _HOPS = 58, 255
_ADVERTISEMENT, _OVERRIDE, _LINK_ADDRESS = 136, 0x20000000, 2


def announce(address: str, interface: str) -> None:
    """Announce `address` (prefix length optional) on an interface of the calling thread's namespace. Raises OSError."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.bind((interface, 0))
        mac = link.getsockname()[4]
        # Interfaces without a MAC, such as tunnels, have no neighbours to notify.
        if len(mac) == 6:
            ip = ip_interface(address).ip
            link.send(_arp(ip, mac) if isinstance(ip, IPv4Address) else _advertisement(ip, mac))


def _arp(ip: IPv4Address, mac: bytes) -> bytes:
    kind = struct.pack("!HHBBH", _ETHERNET, _IPV4, len(mac), 4, _REQUEST)
    return _BROADCAST + mac + struct.pack("!H", _ARP) + kind + mac + ip.packed + bytes(6) + ip.packed


def _advertisement(ip: IPv6Address, mac: bytes) -> bytes:
    content = struct.pack("!I", _OVERRIDE) + ip.packed + struct.pack("!BB", _LINK_ADDRESS, 1) + mac
    length = 4 + len(content)
    pseudo = ip.packed + _ALL_NODES + struct.pack("!II", length, _ICMPV6)
    total = checksum(pseudo + struct.pack("!BBH", _ADVERTISEMENT, 0, 0) + content)
    header = struct.pack("!IHBB", 6 << 28, length, _ICMPV6, _HOPS) + ip.packed + _ALL_NODES
    message = struct.pack("!BBH", _ADVERTISEMENT, 0, total) + content
    return _ALL_IPV6_NODES + mac + struct.pack("!H", _IPV6) + header + message
