"""Decides whether a task listens as it has to. Pure.

The leader chooses the ports (manager/orchestrator/readiness/). A task has to open all ports that its service
declares, however long that takes, and `none` declares no port. Other ports are a guess, whose rules end this file.
"""

import math
from collections.abc import Collection

from flota.specs.volumes.writers import is_slot_storage
from flota.v1.listening_ports import EPHEMERAL_PORTS, LONG_TIMEOUT, SHORT_TIMEOUT, exposed_ports, tcp_ports
from flota.v1.objects_pb2 import Task


def is_awaited(task: Task, listening: Collection[int], *, is_checked: bool) -> bool:
    """Whether a starting task that listens on these ports has to wait."""
    if task.declares_ports:
        return not awaited_ports(task).issubset(listening)
    return _lacks_guessed_port(task, listening, is_checked=is_checked)


def timeout(task: Task, listening: set[int], on_loopback: set[int], *, is_checked: bool) -> float:
    """Return the seconds after which the task starts without its missing ports."""
    if task.declares_ports:
        return math.inf
    return _guess_timeout(task, listening, on_loopback, is_checked=is_checked)


def has_closed_ports(task: Task, listening: Collection[int]) -> bool:
    """Whether the task lacks ports without which it is not ready, even after its start."""
    if task.declares_ports:
        return task.must_listen and not awaited_ports(task).issubset(listening)
    return task.must_listen and _serves_nothing(task, listening)


def ports_on_any_address(task: Task) -> set[int]:
    """Return the ports for which a socket on loopback counts: the declared ones that are not published or routed."""
    return awaited_ports(task) - exposed_ports(task) if task.declares_ports and task.awaited_ports else set()


def awaited_ports(task: Task) -> set[int]:
    """Return the ports that the leader has chosen for the task."""
    # Leaders before 0.5.0 set no `awaited_ports`.
    if task.predecessor_ports and not task.awaited_ports:
        return exposed_ports(task).intersection(task.predecessor_ports)
    return set(task.awaited_ports)


def is_member(task: Task) -> bool:
    """Whether the task may belong to a cluster, whose members need long to open their ports."""
    return task.in_quorum or (bool(task.slot) and any(map(is_slot_storage, task.spec.container.mounts)))


# The guess.


def _lacks_guessed_port(task: Task, listening: Collection[int], *, is_checked: bool) -> bool:
    """Whether a task that listens on these ports has yet to open another."""
    if is_checked:
        return _serves_nothing(task, listening)
    ports, targets = awaited_ports(task), set(tcp_ports(exposed_ports(task)))
    if targets and ports.isdisjoint(targets) and targets.issubset(listening):
        # The earlier tasks listened on the wrong port, and this version corrects that.
        return False
    return not ports.issubset(listening) or (bool(task.predecessor_ports) and not listening)


def _guess_timeout(task: Task, listening: set[int], on_loopback: set[int], *, is_checked: bool) -> float:
    """Seconds after which the task starts without its missing ports."""
    ports = awaited_ports(task)
    listens_elsewhere = ports & on_loopback or any(port not in EPHEMERAL_PORTS for port in listening - ports)
    # A task that is healthy beside its predecessor may listen only once that task has released a lock.
    if not _serves_nothing(task, listening) or (is_checked and task.on_trial and not listens_elsewhere):
        return LONG_TIMEOUT if is_member(task) else SHORT_TIMEOUT
    return math.inf if task.must_listen else max(LONG_TIMEOUT, task.listen_deadline)


def _serves_nothing(task: Task, listening: Collection[int]) -> bool:
    """Whether the task has opened none of the served ports: those awaited ports that are published or routed."""
    served = awaited_ports(task) & exposed_ports(task)
    return bool(served) and served.isdisjoint(listening)
