"""Keeps a download from filling a modem's buffer, in which heartbeats and lease renewals would wait.

A registry chooses its own congestion control, so this end limits the TCP receive window (base/traffic/line_sharing.py).
"""

import socket
import time
from contextlib import suppress

from flota.base.traffic.line_sharing import WindowRule
from flota.base.traffic.tcp_connections import measure

# A larger window, in bytes, is left to the kernel.
_LARGEST_LIMIT = 8 << 20
_UNLIMITED = 1 << 30


class DownloadWindow:
    """Applies the rule to the connection of one response. The connection's reader reports its errors."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._rule: WindowRule | None = None
        self._is_limited = False

    def adjust(self) -> None:
        """Call this after each read."""
        now = time.monotonic()
        with suppress(OSError):
            if self._rule is None:
                self._rule = WindowRule(measure(self._connection), now)
            elif self._rule.is_due(now):
                window = self._rule.window(measure(self._connection), now)
                if window > _LARGEST_LIMIT:
                    self.release()
                else:
                    self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, window)
                    self._is_limited = True

    def release(self) -> None:
        """Remove the limit, as the connection may serve another request."""
        if self._is_limited:
            self._is_limited = False
            with suppress(OSError):
                self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, _UNLIMITED)
