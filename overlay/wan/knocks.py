"""Finds out whether other nodes can open a tunnel to this node, or only answer it.

A stateful firewall that does not admit the tunnel's port passes a peer's packets only while this node sends to that
peer. Handshakes cannot tell the two cases apart. Nodes therefore knock: they send each other an empty datagram from
another port, and the kernel notes it if it has passed every firewall.

The same table notes when WireGuard begins a handshake. Asking for that takes the same time in a swarm of any size.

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
# Seconds between two calls of `has_begun_handshake`. The kernel remembers a handshake for twice as long.
ASK_EVERY = 0.5
_TABLE = "flota-knocks"
# UDP's header and a handshake initiation (WireGuard's paper, section 5.4.2).
_INITIATION = 8 + 148
_RULES = f"""{remove_table(_TABLE)}
table inet {_TABLE} {{
    set heard {{ type inet_proto; flags dynamic, timeout; timeout {3 * KNOCK_EVERY:.0f}s; size 1; }}
    set begun {{ type inet_proto; flags dynamic, timeout; timeout {2 * ASK_EVERY:.0f}s; size 8; }}
    chain output {{
        type filter hook output priority 0; policy accept;
        udp sport {TUNNEL_PORT} udp length {_INITIATION} update @begun {{ meta l4proto }}
    }}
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
    return _has_element("heard")


def has_begun_handshake() -> bool:
    """Whether this node has just sent a handshake initiation. Creates the rules and raises like `was_knocked_at`."""
    return _has_element("begun")


def _has_element(name: str) -> bool:
    try:
        return "elements" in libnftables.load(f"list set inet {_TABLE} {name}")
    except KernelRefused:
        libnftables.load(_RULES)
        return False


def remove() -> None:
    """Remove the rules, if they exist. Raises KernelRefused."""
    libnftables.load(remove_table(_TABLE))
