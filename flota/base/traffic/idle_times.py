"""The idle time of this process's TCP connections, according to the kernel.

The client of an idle connection between machines sends pings from gRPC's own threads (`KEEPALIVE`, channels.py). A long
idle time therefore reveals a machine that lost power. Watching a thousand live peers costs no message handling in
Python, only a read of each socket's TCP_INFO.
"""

import math
import time
from contextlib import suppress
from functools import lru_cache
from urllib.parse import unquote

from flota.base.traffic.tcp_connections import End, borrowed, canonical, measure, peer_of, peers

# Minimum seconds between scans of the open sockets. With a few thousand connections, a scan takes milliseconds.
_PAUSE = 1.0


class IdleTimes:
    """Looks up idle times. gRPC does not expose its sockets, so they are found by the peer's address."""

    def __init__(self) -> None:
        self._descriptors: dict[End, int] = {}
        self._searched = -math.inf

    def seconds(self, peer: str) -> float:
        """Return the seconds since the last byte from `peer` (a gRPC peer string); 0 if there is no such connection."""
        end = _end_of(peer)
        if end is None:
            return 0.0
        found = self._check(end)
        if found is None:
            # The connection is new, or its descriptor has been reused.
            if time.monotonic() < self._searched + _PAUSE:
                return 0.0
            self._search()
            found = self._check(end)
        return found or 0.0

    def _check(self, end: End) -> float | None:
        descriptor = self._descriptors.get(end)
        if descriptor is None:
            return None
        with suppress(OSError), borrowed(descriptor) as connection:
            if peer_of(connection) == end:
                return measure(connection).since_last_received
        return None

    def _search(self) -> None:
        self._searched = time.monotonic()
        self._descriptors = {end: descriptor for descriptor, end in peers().items()}


@lru_cache(maxsize=1 << 14)
def _end_of(peer: str) -> End | None:
    """Parse a gRPC peer such as "ipv4:10.0.0.1:4711" or "ipv6:%5B::1%5D:4711". Return None for unix sockets."""
    kind, _, rest = peer.partition(":")
    if kind not in ("ipv4", "ipv6"):
        return None
    host, _, port = unquote(rest).rpartition(":")
    try:
        return canonical(host.strip("[]")), int(port)
    except ValueError:
        return None
