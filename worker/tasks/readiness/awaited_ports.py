"""Decides whether a task listens as it has to. Pure.

The leader chooses the ports (manager/orchestrator/readiness/). A task has to open all ports that its service declares,
however long that takes, and `none` declares no port. Other ports are a guess (guessed_ports.py).
"""

import math
from collections.abc import Collection

from flota.specs.networks.listening_ports import exposed_ports
from flota.v1.objects_pb2 import Task
from flota.worker.tasks.readiness.guessed_ports import GuessedPorts


class DeclaredPorts:
    """The rules for the ports of `--wait-for-ports`. `is_checked` says whether the task has a health check."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self.ports = set(task.awaited_ports)

    def is_awaited(self, listening: Collection[int], *, is_checked: bool) -> bool:
        """Whether a starting task that listens on these ports has to wait."""
        return not self.ports.issubset(listening)

    def timeout(self, listening: set[int], on_loopback: set[int], *, is_checked: bool) -> float:
        """Return the seconds after which the task starts without its missing ports."""
        return math.inf

    def are_closed(self, listening: Collection[int]) -> bool:
        """Whether the task lacks ports without which it is not ready, even after its start."""
        return self._task.must_listen and not self.ports.issubset(listening)

    def on_any_address(self) -> set[int]:
        """Return the ports for which a socket on loopback counts: those that are not published or routed."""
        return self.ports - exposed_ports(self._task) if self.ports else set()


def awaited_ports(task: Task) -> DeclaredPorts | GuessedPorts:
    """Return the task's ports, with the rules that apply to them."""
    return DeclaredPorts(task) if task.declares_ports else GuessedPorts(task)
