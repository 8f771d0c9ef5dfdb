"""Keeps connections waiting while a task's front port is open and the application behind it is not. Pure.

A container may start nginx before its application. A version that has dropped a debug port looks the same, and must get
traffic at once. So each task measures by how long its front port leads, and its successor waits for twice that time.
"""

import math
from collections.abc import Set

from flota.v1.listening_ports import EPHEMERAL_PORTS
from flota.v1.types_pb2 import ContainerStatus

# Seconds. A port that opens later than this counts as opened on demand.
_MAX_LEAD = 30.0


class FrontPort:
    """One task's first open port that is published or routed."""

    def __init__(self, known: ContainerStatus, expected_lead: float) -> None:
        """`known` is what an earlier worker recorded."""
        self.lead = known.front_port_lead
        self.defers_traffic = known.defers_traffic
        self._expected_lead = expected_lead
        self._seen = set(known.listening_ports)
        # A task that already has traffic keeps it when its worker restarts.
        self._opened_at = -math.inf if self._seen and not known.defers_traffic else math.inf
        self._deferred_until = -math.inf

    def observe(self, now: float, listening: Set[int], exposed: Set[int]) -> None:
        """Update `lead` from a poll."""
        if now - self._opened_at > _MAX_LEAD:
            return
        opened = listening - self._seen
        self._seen |= opened
        if listening & exposed:
            self._opened_at = min(self._opened_at, now)
        if now <= self._opened_at or all(port in EPHEMERAL_PORTS for port in opened - exposed):
            return
        if self.defers_traffic or self._deferred_until < self._opened_at:
            self.lead = now - self._opened_at
        else:
            # Peers may open a port only once they get traffic, and their lead must not grow with each update.
            self.lead = max(self._expected_lead, now - self._deferred_until)

    def decide(self, now: float, *, may_defer: bool) -> None:
        """Update `defers_traffic`. `may_defer`: an unpublished port is awaited, and connections can wait."""
        self.defers_traffic = may_defer and 0 <= now - self._opened_at < min(2 * self._expected_lead, _MAX_LEAD)
        if self.defers_traffic:
            self._deferred_until = now
