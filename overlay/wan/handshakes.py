"""Tells the worker of WireGuard's handshake initiations, so that an idle node need not poll for them.

nftables copies each initiation that the node sends or receives to a socket (nfnetlink_log). WireGuard itself reports
neither that a handshake is under way, nor that it has refused one.
"""

import errno
import hashlib
import socket
import struct
from contextlib import suppress

from flota.overlay.errors import KernelRefused
from flota.overlay.firewall.rules import remove_table
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.netlink_requests import LARGEST_DATAGRAM, ask, attribute, messages_in, open_socket
from flota.overlay.kernel.rtnetlink import attributes_in
from flota.specs.networks.node_reach import TUNNEL_PORT

# The size of an initiation, and the place of its first MAC (WireGuard's paper, sections 5.4.2 and 5.4.4).
_INITIATION, _MAC_AT, _MAC_SIZE = 148, 116, 16
# A log group has one reader in a namespace. Other programs usually take small numbers.
_GROUP = TUNNEL_PORT
_TABLE = "flota-handshakes"
_COPY = f"udp length {8 + _INITIATION} log group {_GROUP} queue-threshold 1"
_RULES = f"""{remove_table(_TABLE)}
table inet {_TABLE} {{
    chain output {{ type filter hook output priority 0; policy accept; udp sport {TUNNEL_PORT} {_COPY}; }}
    chain input {{ type filter hook input priority 2000000000; policy accept; udp dport {TUNNEL_PORT} {_COPY}; }}
}}
"""
# From linux/netfilter/nfnetlink_log.h.
_NETLINK_NETFILTER = 12
_MSG_PACKET, _MSG_CONFIG = 4 << 8, 4 << 8 | 1
_CFG_CMD, _CMD_BIND, _CFG_MODE, _COPY_PACKET, _PAYLOAD = 1, 1, 2, 2, 9
_NFGENMSG = struct.Struct(">BBH")
# Bounds the work of one `callers` during a flood. A neighbour repeats an initiation that is missed.
_READ_AT_ONCE = 256


def listen() -> socket.socket:
    """Return a socket that is readable after an initiation. Blocking. Raises KernelRefused, OSError."""
    listener = open_socket(_NETLINK_NETFILTER)
    try:
        bind, mode = attribute(_CFG_CMD, bytes([_CMD_BIND])), attribute(_CFG_MODE, struct.pack(">IBx", 0, _COPY_PACKET))
        ask(listener, f"netfilter's log group {_GROUP}", _MSG_CONFIG, _NFGENMSG.pack(0, 0, _GROUP) + bind + mode)
        listener.setblocking(False)
    except BaseException:
        listener.close()
        raise
    return listener


def require_rules() -> None:
    """Create the rules if they are missing. Blocking. Raises KernelRefused."""
    with suppress(KernelRefused):
        if "log group" in libnftables.load(f"list chain inet {_TABLE} input"):
            return
    libnftables.load(_RULES)


def remove_rules() -> None:
    """Remove the rules, if they exist. Blocking. Raises KernelRefused."""
    libnftables.load(remove_table(_TABLE))


def callers(listener: socket.socket, public_key: bytes) -> set[str]:
    """Return the addresses that have sent an initiation for this key since the last call. Raises OSError."""
    found = set()
    for _ in range(_READ_AT_ONCE):
        try:
            datagram = listener.recv(LARGEST_DATAGRAM)
        except BlockingIOError:
            break
        except OSError as error:
            # The socket's buffer has overflowed.
            if error.errno != errno.ENOBUFS:
                raise
            continue
        for kind, _, body in messages_in(datagram):
            packet = dict(attributes_in(body, _NFGENMSG.size)).get(_PAYLOAD, b"") if kind == _MSG_PACKET else b""
            if is_for(packet[-_INITIATION:], public_key):
                is_ipv4 = packet[0] >> 4 == 4
                family, source = (socket.AF_INET, packet[12:16]) if is_ipv4 else (socket.AF_INET6, packet[8:24])
                found.add(socket.inet_ntop(family, source))
    return found


def is_for(initiation: bytes, public_key: bytes) -> bool:
    """Whether the maker of an initiation knew the receiver's public key. That says nothing about who has sent it."""
    key = hashlib.blake2s(b"mac1----" + public_key).digest()
    mac = hashlib.blake2s(initiation[:_MAC_AT], key=key, digest_size=_MAC_SIZE).digest()
    return initiation[_MAC_AT : _MAC_AT + _MAC_SIZE] == mac
