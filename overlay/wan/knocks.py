"""Finds out whether other nodes can open a tunnel to this node, or only answer it.

A stateful firewall that does not admit the tunnel's port passes a peer's packets only while this node sends to that
peer. Handshakes cannot tell the two cases apart. Nodes therefore knock: they send each other an empty datagram from
another port, and the kernel notes it if it has passed every firewall.

Blocking: call it on the overlay's kernel thread.
"""

import socket
from collections.abc import Iterable
from contextlib import suppress

from flota.overlay.errors import KernelRefused
from flota.overlay.firewall.rules import remove_table
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.links import family
from flota.specs.networks.node_reach import TUNNEL_PORT

# Seconds between knocks. A step of the tunnels may delay a knock by as much again.
KNOCK_EVERY = 10.0
_TABLE = "flota-knocks"
_RULES = f"""{remove_table(_TABLE)}
table inet {_TABLE} {{
    set heard {{ type inet_proto; flags dynamic, timeout; timeout {3 * KNOCK_EVERY:.0f}s; size 1; }}
    chain input {{
        type filter hook input priority 2000000000; policy accept;
        udp dport {TUNNEL_PORT} udp length 8 update @heard {{ meta l4proto }}
    }}
}}
"""


def knock(addresses: Iterable[str]) -> None:
    """Knock at the tunnel port of other nodes."""
    for address in addresses:
        with suppress(OSError), socket.socket(family(address), socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as way:
            way.sendto(b"", (address, TUNNEL_PORT))


def was_knocked_at() -> bool:
    """Whether a knock has arrived recently. Creates the rules if they are missing. Raises KernelRefused."""
    try:
        return "elements" in libnftables.load(f"list set inet {_TABLE} heard")
    except KernelRefused:
        libnftables.load(_RULES)
        return False


def remove() -> None:
    """Remove the rules, if they exist. Raises KernelRefused."""
    libnftables.load(remove_table(_TABLE))
