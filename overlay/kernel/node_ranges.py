"""Reads the address ranges that this node has addresses in or routes to. Blocking, for a few milliseconds."""

import socket
from collections.abc import Container
from itertools import islice

from flota.overlay.errors import KernelRefused
from flota.overlay.firewall.rules import UPLINK_PREFIX
from flota.overlay.kernel.netlink import RouteSocket
from flota.v1.address_ranges import reported

# Of each IP version. A router with the Internet's full table has a million.
MAX_ROUTES = 10_000
_UNICAST = 1  # RTN_UNICAST


def read_ranges() -> list[str]:
    """From all routing tables, with the routes' gateways, without flota's own; nothing if the kernel does not tell."""
    try:
        with RouteSocket() as kernel:
            # After the addresses: a device of ours that appears meanwhile is known as such.
            entries = kernel.address_entries()
            ours = {index for name, index in kernel.links().items() if name.startswith(UPLINK_PREFIX)}
        addresses = [
            f"{entry.attributes[name]}/{entry.fields['prefixlen']}"
            for entry in entries
            for name in ("IFA_LOCAL", "IFA_ADDRESS")
            if name in entry.attributes and entry.fields["index"] not in ours
        ]
        return reported([*addresses, *_routes(socket.AF_INET, ours), *_routes(socket.AF_INET6, ours)])
    except (OSError, KernelRefused):
        return []


def _routes(family: int, ours: Container[int]) -> list[str]:
    found = []
    # A socket of its own: one whose dump was not read to the end takes no other.
    with RouteSocket() as kernel:
        for route in islice(kernel.routes(family), MAX_ROUTES):
            if route.fields["type"] == _UNICAST and route.attributes.get("RTA_OIF", 0) not in ours:
                found.append(f"{route.attributes.get('RTA_DST', '')}/{route.fields['dst_len']}")
                found.append(route.attributes.get("RTA_GATEWAY", ""))
    return found
