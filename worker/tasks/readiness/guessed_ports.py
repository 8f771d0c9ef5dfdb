"""The rules for ports that the leader has guessed from a service's earlier tasks. Pure.

A guess may be wrong, so most waits have a timeout. awaited_ports.py describes the methods.
"""

import math
from collections.abc import Collection
from functools import cached_property

from flota.specs.networks.listening_ports import EPHEMERAL_PORTS, LONG_TIMEOUT, SHORT_TIMEOUT, exposed_ports, tcp_ports
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Task


class GuessedPorts:
    """The ports of a task whose service declares none."""

    def __init__(self, task: Task) -> None:
        self._task = task

    @cached_property
    def ports(self) -> set[int]:
        task = self._task
        # A task that was stored before 0.5.0 has no `awaited_ports`.
        if task.predecessor_ports and not task.awaited_ports:
            return exposed_ports(task).intersection(task.predecessor_ports)
        return set(task.awaited_ports)

    def is_awaited(self, listening: Collection[int], *, is_checked: bool) -> bool:
        if is_checked:
            return self._serves_nothing(listening)
        targets = set(tcp_ports(exposed_ports(self._task)))
        if targets and self.ports.isdisjoint(targets) and targets.issubset(listening):
            # The earlier tasks listened on the wrong port, and this version corrects that.
            return False
        return not self.ports.issubset(listening) or (bool(self._task.predecessor_ports) and not listening)

    def timeout(self, listening: set[int], on_loopback: set[int], *, is_checked: bool) -> float:
        task = self._task
        has_other_ports = any(port not in EPHEMERAL_PORTS for port in listening - self.ports)
        listens_elsewhere = self.ports & on_loopback or has_other_ports
        # A task that is healthy beside its predecessor may listen only once that task has released a lock.
        if not self._serves_nothing(listening) or (is_checked and task.on_trial and not listens_elsewhere):
            return LONG_TIMEOUT if is_member(task) else SHORT_TIMEOUT
        return math.inf if task.must_listen else max(LONG_TIMEOUT, task.listen_deadline)

    def are_closed(self, listening: Collection[int]) -> bool:
        return self._task.must_listen and self._serves_nothing(listening)

    def on_any_address(self) -> set[int]:
        return set()

    def _serves_nothing(self, listening: Collection[int]) -> bool:
        """Whether the task has opened none of the served ports: those awaited ports that are published or routed."""
        served = self.ports & exposed_ports(self._task)
        return bool(served) and served.isdisjoint(listening)


def is_member(task: Task) -> bool:
    """Whether the task may belong to a cluster, whose members need long to open their ports."""
    return task.in_quorum or (bool(task.slot) and any(claim.is_per_slot for claim in claims_of(task).written))
