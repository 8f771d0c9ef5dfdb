"""Validates the network addresses and keys that nodes report: managers check them, and workers those of their peers."""

import ipaddress
from functools import lru_cache

from flota.v1.types_pb2 import TunnelKey

# A node has one key, and two while one replaces the other.
MAX_KEYS = 2
_KEY_SIZE = 32
# Seconds after a node was found at another address in which it goes back to the former one, if that returns.
ORIGINAL_WITHIN = 300.0


@lru_cache(maxsize=65536)
def node_address(text: str) -> str:
    """The address in its one form; empty for what is none, or no single machine's."""
    try:
        # A zone ("fe80::1%eth0") may be any text at all.
        found = ipaddress.ip_address("" if "%" in text else text)
    except ValueError:
        return ""
    return "" if found.is_multicast or found.is_unspecified else str(found)


def is_tunnel_key(key: TunnelKey) -> bool:
    """Whether WireGuard can use it."""
    return len(key.public_key) == _KEY_SIZE and 0 < key.port < 1 << 16
