"""Validates the network addresses and keys that nodes report. Managers check every node's, and workers their peers'."""

import ipaddress
from functools import lru_cache

from flota.v1.types_pb2 import TunnelKey

# A node has one key, or two during a key rotation.
MAX_KEYS = 2
_KEY_SIZE = 32
# A node reverts to its previous address if that reappears within this many seconds.
ORIGINAL_WITHIN = 300.0


@lru_cache(maxsize=65536)
def node_address(text: str) -> str:
    """Return the canonical form of a unicast address, or "" for any other string."""
    try:
        # Reject addresses with a zone ("fe80::1%eth0"), because a zone can be arbitrary text.
        found = ipaddress.ip_address("" if "%" in text else text)
    except ValueError:
        return ""
    return "" if found.is_multicast or found.is_unspecified else str(found)


def is_tunnel_key(key: TunnelKey) -> bool:
    """Whether the key and its port are valid for WireGuard."""
    return len(key.public_key) == _KEY_SIZE and 0 < key.port < 1 << 16
