"""Keeps connections waiting while a task's front port is open and the application behind it is not. Pure.

A container may start nginx before its application. A version that has dropped a debug port looks the same, and must get
traffic at once. So each task measures by how long its front port leads, and its successor waits for twice that time.
Only a port to which the task itself connects counts: nginx connects to its application, but not to a metrics port.
An nginx without requests has not connected either. So its successor gets clients. Once one has connected, the
task's own connections to such a port wait for the same time, instead of being refused.
"""

import math
from collections.abc import Mapping, Set

from flota.specs.networks.listening_ports import EPHEMERAL_PORTS, UDP
from flota.v1.types_pb2 import ContainerStatus

# Seconds. A port that opens later than this counts as opened on demand.
_MAX_LEAD = 30.0
_MAX_LATE_PORTS = 100


class FrontPort:
    """One task's first open port that is published or routed."""

    def __init__(self, known: ContainerStatus) -> None:
        """`known` is what an earlier worker recorded."""
        self.lead = known.front_port_lead
        # By unpublished port: the seconds by which the front port preceded it.
        self.late_ports = {int(port): lead for port, lead in known.late_ports.items()}
        self.defers_traffic = known.defers_traffic
        self._seen = set(known.listening_ports)
        # A task that already has traffic keeps it when its worker restarts.
        self._opened_at = -math.inf if self._seen and not known.defers_traffic else math.inf
        self._deferred_until = -math.inf
        # By port for which the task has waited in vain: its predecessor's lead.
        self._stalled: dict[int, float] = {}

    @property
    def reported_late_ports(self) -> dict[int, float]:
        """`late_ports`, without the time that a held connection has cost. Otherwise each update would wait longer."""
        return {port: min(lead, self._stalled.get(port, lead)) for port, lead in self.late_ports.items()}

    @property
    def unused_ports(self) -> set[int]:
        """The late ports that would raise `lead` if the task connected to them."""
        return {port for port, lead in self.late_ports.items() if lead > self.lead}

    def observe(self, now: float, listening: Set[int], exposed: Set[int], expected_lead: float) -> None:
        """Update `late_ports` from a poll."""
        if now - self._opened_at > _MAX_LEAD:
            return
        opened = listening - self._seen
        self._seen |= opened
        if listening & exposed:
            self._opened_at = min(self._opened_at, now)
        if now <= self._opened_at:
            return
        if self.defers_traffic or self._deferred_until < self._opened_at:
            lead = now - self._opened_at
        else:
            # Peers may open a port only once they get traffic, and their lead must not grow with each update.
            lead = max(expected_lead, now - self._deferred_until)
        late = sorted(port for port in opened - exposed if port not in EPHEMERAL_PORTS and port < UDP)
        self.late_ports |= dict.fromkeys(late[: _MAX_LATE_PORTS - len(self.late_ports)], lead)

    def observe_connections(self, ports: Set[int]) -> None:
        """Update `lead` from the ports to which the task has connected itself."""
        self.lead = max([self.lead, *(lead for port, lead in self.late_ports.items() if port in ports)])

    def note_stalls(self, ports: Set[int], late_ports: Mapping[str, float]) -> None:
        """Note the ports to which a connection waits at the end of their hold, with the predecessor's leads."""
        self._stalled |= {port: late_ports[str(port)] for port in ports if str(port) in late_ports}

    def decide(self, now: float, expected_lead: float, *, may_defer: bool) -> None:
        """Update `defers_traffic`. `may_defer`: an unpublished port is awaited, and connections can wait."""
        self.defers_traffic = may_defer and self._is_early(now, expected_lead)
        if self.defers_traffic:
            self._deferred_until = now

    def held_ports(self, now: float, late_ports: Mapping[str, float], expected_lead: float) -> set[int]:
        """Return the predecessor's `late_ports` that are not yet overdue, and for which clients do not wait."""
        return {int(port) for port, lead in late_ports.items() if lead > expected_lead and self._is_early(now, lead)}

    def _is_early(self, now: float, lead: float) -> bool:
        return 0 <= now - self._opened_at < min(2 * lead, _MAX_LEAD)
