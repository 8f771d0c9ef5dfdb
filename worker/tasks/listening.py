"""Readiness without a health check: a replacement task counts as started once it listens on its predecessor's ports.

Every replica reports its listening TCP ports in its status, and the leader copies them into the task that replaces it
(`Task.predecessor_ports`). The ports are read from the kernel, so the program sees no connection. Every wait has a
timeout, because a new version may have good reasons not to listen.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

import structlog

from flota.overlay import OverlayError
from flota.overlay.sandbox import is_on_host
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_canary, is_replica
from flota.v1.types_pb2 import PortConfig
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.dependencies import TaskDependencies

_log = structlog.get_logger("tasks")

# Seconds after which a task counts as started although it does not listen. LONG_TIMEOUT applies while the task is
# expected to open a published or routed port and has opened no port at all. LONG_TIMEOUT is below the default update
# deadline, so the wait does not fail an update.
SHORT_TIMEOUT, LONG_TIMEOUT = 60.0, 300.0
# Seconds after which the wait is also reported as the task's error. `service ps` and Docker's client show only errors.
_SLOW_START = 10.0
# Limits in seconds of the pause between polls of a starting task.
_MIN_PAUSE, _MAX_PAUSE = 0.02, 0.5
# Seconds until the first poll of a running task, and the least pause between later ones.
_FIRST_POLL, _MIN_RUNNING_PAUSE = 0.5, 1.0
_MAX_PORTS, _MAX_NAMED_PORTS = 100, 4
_ERRORS = (OverlayError, ContainerError, OSError)
WAITING = "waiting until it listens on "


@dataclass(frozen=True)
class Expectation:
    """The ports on which a task must listen. Without `ports`, any port will do."""

    ports: frozenset[int]

    @classmethod
    def of(cls, task: Task) -> "Expectation | None":
        """Return the ports to wait for, or None if the task need not listen."""
        if not task.predecessor_ports or not is_server(task):
            return None
        published = (one.target_port for one in task.endpoint.spec.ports if one.protocol == PortConfig.PROTOCOL_TCP)
        return cls(frozenset({*published, *task.routed_ports}.intersection(task.predecessor_ports)))

    def missing(self, listening: Collection[int]) -> str:
        """The ports that are still closed, in words; empty if the task is ready."""
        if not self.ports:
            return "" if listening else "a TCP port"
        closed = sorted(self.ports.difference(listening))
        named = ", ".join(map(str, closed[:_MAX_NAMED_PORTS])) + ", …" * (len(closed) > _MAX_NAMED_PORTS)
        return f"port{'s' * (len(closed) > 1)} {named}" if closed else ""

    def timeout(self, listening: Collection[int]) -> float:
        """Seconds from the program's start after which the wait ends."""
        return LONG_TIMEOUT if self.ports and not listening else SHORT_TIMEOUT


def is_server(task: Task) -> bool:
    """Whether this is a long-running service task, not a job, a one-off command or a standalone container."""
    return bool(task.service_id) and not task.HasField("job_iteration") and (is_replica(task) or is_canary(task))


class PortMonitor:
    """Reads the listening ports of one task."""

    def __init__(self, task: Callable[[], Task], parts: TaskDependencies, ports: Collection[int]) -> None:
        """`ports` are those that an earlier worker recorded."""
        self._task = task
        self._parts = parts
        # The last non-empty list of listening ports. Empty results are ignored, because a program closes its sockets
        # when it crashes or stops.
        self.ports = list(ports)
        # Set if the task counted as started only because the wait timed out.
        self.warning = ""

    async def until_listening(self, expected: Expectation, report: Callable[[str, str], None]) -> None:
        """Wait until the task listens as expected, or until the timeout. `report` gets a status message and error."""
        assert self._parts.listeners is not None
        now = asyncio.get_running_loop().time
        started = now()
        with self._parts.listeners.resolving_starting_tasks(self._task().id):
            while (listening := await self._poll()) is not None and (missing := expected.missing(listening)):
                waited = now() - started
                if waited >= expected.timeout(listening):
                    self.warning = f"did not listen on {missing} within {expected.timeout(listening):g} s"
                    self.warning += ", unlike the task that it replaced"
                    return
                report(WAITING + missing, WAITING + missing if waited >= _SLOW_START else "")
                await asyncio.sleep(min(max(waited / 10, _MIN_PAUSE), _MAX_PAUSE))

    async def follow(self, on_change: Callable[[], None]) -> None:
        """Keep `ports` current until cancelled. The poll interval grows with the task's age, so old tasks are cheap."""
        age = pause = _FIRST_POLL
        while True:
            await asyncio.sleep(pause)
            before = self.ports
            await self._poll()
            if self.ports != before:
                on_change()
            pause = max(age / 4, _MIN_RUNNING_PAUSE)
            age += pause

    async def _poll(self) -> set[int] | None:
        """Return the task's listening ports, or None if they cannot be read."""
        task, listeners = self._task(), self._parts.listeners
        assert listeners is not None
        try:
            pids = await self._parts.containers.members(task.id) if is_on_host(task) else ()
            listening = await listeners.listening_ports(task, pids)
        except _ERRORS as error:
            _log.debug("cannot list the listening ports of a task", task=task.id, reason=str(error))
            return None
        self.ports = sorted(listening)[:_MAX_PORTS] or self.ports
        return listening
