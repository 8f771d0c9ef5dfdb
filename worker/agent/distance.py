"""Tells a slow line from a busy machine, both of which delay the answers to heartbeats.

The leader waits longer for a far node. A near node that thrashes and then dies must not get that time.
"""

import asyncio

from flota.base.deadlines import SLOW_LINE
from flota.base.traffic.tcp_connections import measure_connections_to


class Distance:
    """What one session knows of its line to host:port, or to unix:PATH."""

    def __init__(self, address: str) -> None:
        # Whether the line cannot explain the last slow answer.
        self.is_lan = False
        self._address = address
        self._had_quick_answer = False
        self._is_due = asyncio.Event()

    def answered(self, seconds: float) -> None:
        """Record the time that a heartbeat took."""
        if seconds < SLOW_LINE:
            self._had_quick_answer = True
        # Without a quick answer, TCP's round trip proves nothing: a nearby proxy may hide a slow line.
        elif self._had_quick_answer:
            self._is_due.set()

    async def watch(self) -> None:
        """Update `is_lan` after slow answers. The kernel answers TCP at once, however busy the processes are."""
        while await self._is_due.wait():
            self._is_due.clear()
            if self._address.startswith("unix:"):
                self.is_lan = True
                continue
            round_trips = [connection.round_trip for connection in await measure_connections_to(self._address)]
            self.is_lan = max(round_trips, default=SLOW_LINE) < SLOW_LINE
