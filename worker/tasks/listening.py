"""Readiness by listening ports: a new task counts as started once it listens on the ports of its service.

Every replica reports its listening ports in its status, and the leader chooses from them the ports that a new task
waits for (manager/orchestrator/ports.py). The ports are read from the kernel, so the program sees no connection.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum, auto

import structlog

from flota.overlay import OverlayError
from flota.overlay.desired.proxy_protocol import leads_to, proxied
from flota.overlay.tasks.container_config import is_on_host
from flota.specs.volumes.writers import is_slot_storage
from flota.v1.listening_ports import (
    EPHEMERAL_PORTS,
    UDP,
    exposed_ports,
    port_name,
    reported_ports,
    set_reported_ports,
    tcp_ports,
)
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_canary, is_replica
from flota.v1.types_pb2 import ContainerStatus
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.dependencies import TaskDependencies

_log = structlog.get_logger("tasks")

# Seconds to wait for ports. LONG_TIMEOUT applies while a task has opened none of its served ports, and nothing suggests
# that it listens elsewhere instead.
SHORT_TIMEOUT, LONG_TIMEOUT = 60.0, 300.0
# Seconds after which the wait is also reported as the task's error. `service ps` and Docker's client show only errors.
_SLOW_START = 10.0
# Limits in seconds of the pause between polls of a starting task.
_MIN_PAUSE, _MAX_PAUSE = 0.02, 0.5
# Seconds until the first poll of a running task, and the least pause between later ones.
_FIRST_POLL, _MIN_RUNNING_PAUSE = 0.5, 1.0
# Replaces both until a task with published or routed ports listens, because an update may follow its first answer.
_SERVER_PAUSE = 0.1
_MAX_PORTS, _MAX_NAMED_PORTS = 100, 4
_ERRORS = (OverlayError, ContainerError, OSError)
WAITING = "waiting until it listens on "


class Verdict(Enum):
    """What a starting task's ports say about it."""

    READY = auto()
    WAITING = auto()
    # The ports were only a guess, and the time is up.
    READY_WITH_WARNING = auto()
    # The update has failed. The task keeps waiting, because a program that is only slow must not be killed.
    FAILED = auto()


@dataclass(frozen=True)
class Expectation:
    """The ports on which a task must listen. Without `ports`, any port will do. Pure."""

    ports: frozenset[int]
    # The task's published and routed ports, whether or not its service has listened on them.
    targets: frozenset[int]
    must_listen: bool
    # The task has passed a health check, so one served port is enough.
    is_checked: bool
    # The task is healthy beside its predecessor, and may listen only once that task has released a lock.
    may_be_passive: bool
    # The least time in seconds before the verdict FAILED.
    deadline: float
    # The task may belong to a quorum, whose next member stops as soon as this one counts as started.
    is_member: bool

    @classmethod
    def of(cls, task: Task, is_checked: bool = False) -> "Expectation | None":
        """Return the ports to wait for, or None if the task need not listen."""
        if not (task.predecessor_ports or task.awaited_ports) or not is_server(task):
            return None
        targets = frozenset(port for port in exposed_ports(task) if port < UDP or port in task.awaited_ports)
        # Leaders before 0.5.0 set no `awaited_ports`.
        ports = frozenset(task.awaited_ports) or targets.intersection(task.predecessor_ports)
        is_passive = is_checked and task.on_trial
        expected = cls(ports, targets, task.must_listen, is_checked, is_passive, task.listen_deadline, _is_member(task))
        return None if is_checked and not expected.served else expected

    @property
    def served(self) -> frozenset[int]:
        """The published or routed ports on which the service has listened."""
        return self.ports & self.targets

    def judge(self, listening: Collection[int], waited: float, on_loopback: Collection[int] = ()) -> Verdict:
        """Judge a task that listens on these ports `waited` seconds after its start."""
        if self._is_met(listening):
            return Verdict.READY
        if waited < self.timeout(listening, on_loopback):
            return Verdict.WAITING
        return (
            Verdict.FAILED
            if self.must_listen and self._is_unable(listening, on_loopback)
            else Verdict.READY_WITH_WARNING
        )

    def timeout(self, listening: Collection[int], on_loopback: Collection[int]) -> float:
        """Seconds from the program's start after which the wait ends."""
        if not self._is_unable(listening, on_loopback):
            return LONG_TIMEOUT if self.is_member else SHORT_TIMEOUT
        return max(self.deadline, SHORT_TIMEOUT if self._listens_elsewhere(listening, on_loopback) else LONG_TIMEOUT)

    def missing(self, listening: Collection[int]) -> str:
        """The ports that are still closed, in words."""
        return _in_words(self.ports.difference(listening)) if self.ports else "a TCP port"

    def complaint(self, listening: Collection[int], on_loopback: Collection[int]) -> str:
        """The task's error or warning after the timeout."""
        text = f"did not listen on {self.missing(listening)} within {self.timeout(listening, on_loopback):g} s"
        text += ", unlike the task that it replaced"
        if local := self.ports.difference(listening).intersection(on_loopback):
            return f"{text}; it has bound {_in_words(local)} to loopback instead of 0.0.0.0"
        if others := set(listening) - self.ports:
            return f"{text}; it listens on {_in_words(others)}"
        return text

    def _is_met(self, listening: Collection[int]) -> bool:
        if self.is_checked:
            return not self.serves_nothing(listening)
        if self.targets and not self.served and self.targets.issubset(listening):
            # The earlier tasks listened on the wrong port, and this version corrects that.
            return True
        return bool(listening) and self.ports.issubset(listening)

    def _is_unable(self, listening: Collection[int], on_loopback: Collection[int]) -> bool:
        """Whether the task could answer no request of its service, even after its predecessor has stopped."""
        if not self.serves_nothing(listening):
            return False
        return not self.may_be_passive or self._listens_elsewhere(listening, on_loopback)

    def _listens_elsewhere(self, listening: Collection[int], on_loopback: Collection[int]) -> bool:
        has_other_port = any(port not in self.ports and port not in EPHEMERAL_PORTS for port in listening)
        return has_other_port or not self.served.isdisjoint(on_loopback)

    def serves_nothing(self, listening: Collection[int]) -> bool:
        return bool(self.served) and self.served.isdisjoint(listening)


def _in_words(ports: Collection[int]) -> str:
    named = ", ".join(map(port_name, sorted(ports)[:_MAX_NAMED_PORTS])) + ", …" * (len(ports) > _MAX_NAMED_PORTS)
    return f"port{'s' * (len(ports) > 1)} {named}"


def _is_member(task: Task) -> bool:
    return bool(task.slot) and any(map(is_slot_storage, task.spec.container.mounts))


def is_server(task: Task) -> bool:
    """Whether this is a long-running service task, not a job, a one-off command or a standalone container."""
    return bool(task.service_id) and not task.HasField("job_iteration") and (is_replica(task) or is_canary(task))


class PortMonitor:
    """Reads the listening ports of one task."""

    def __init__(self, task: Callable[[], Task], parts: TaskDependencies, known: ContainerStatus) -> None:
        """`known` is what an earlier worker recorded."""
        self._task = task
        self._parts = parts
        # The last non-empty list of listening ports. Empty results are ignored, because a program closes its sockets
        # when it crashes or stops.
        self.ports = sorted(reported_ports(known))
        self.timed_out = known.listen_timed_out
        self.are_served_closed = known.served_ports_closed
        # Set if the task counted as started only because the wait timed out.
        self.warning = ""

    def describe(self, container: ContainerStatus) -> None:
        """Set the fields of a status that concern the ports."""
        set_reported_ports(container, self.ports)
        container.served_ports_closed = self.are_served_closed
        container.listen_timed_out = self.timed_out

    async def until_listening(self, expected: Expectation, report: Callable[[str, str], None]) -> None:
        """Wait until the task listens as expected, or may start anyway. `report` gets a message and an error."""
        assert self._parts.listeners is not None
        now = asyncio.get_running_loop().time
        started = now() - (LONG_TIMEOUT if self.timed_out else 0.0)
        with self._parts.listeners.resolving_starting_tasks(self._task().id):
            while (listening := await self._poll()) is not None:
                waited = now() - started
                on_loopback = await self._loopback_ports() if waited >= SHORT_TIMEOUT else set()
                verdict = expected.judge(listening, waited, on_loopback)
                self.timed_out = verdict in (Verdict.FAILED, Verdict.READY_WITH_WARNING)
                message = WAITING + expected.missing(listening)
                match verdict:
                    case Verdict.READY:
                        return
                    case Verdict.READY_WITH_WARNING:
                        self.warning = expected.complaint(listening, on_loopback)
                        return
                    case Verdict.FAILED:
                        report(message, expected.complaint(listening, on_loopback))
                    case Verdict.WAITING:
                        report(message, message if waited >= _SLOW_START else "")
                await asyncio.sleep(min(max(waited / 10, _MIN_PAUSE), _MAX_PAUSE))

    async def follow(self, on_change: Callable[[], None]) -> None:
        """Keep `ports` current until cancelled. The poll interval grows with the task's age, so old tasks are cheap."""
        has_targets = bool(exposed_ports(self._task()))
        age = pause = _SERVER_PAUSE if has_targets and not self.ports else _FIRST_POLL
        while True:
            await asyncio.sleep(pause)
            before = self.ports, self.are_served_closed
            await self._poll()
            if (self.ports, self.are_served_closed) != before:
                on_change()
            is_closed = has_targets and not self.ports
            pause = max(age / 4, _SERVER_PAUSE if is_closed else _MIN_RUNNING_PAUSE)
            # An update may follow as soon as a slow program has opened its last port, and has to wait for that port.
            if is_closed and age < SHORT_TIMEOUT:
                pause = min(pause, _MAX_PAUSE)
            elif self.are_served_closed or (age < LONG_TIMEOUT and _is_member(self._task())):
                pause = min(pause, _MIN_RUNNING_PAUSE)
            age += pause

    async def _poll(self) -> set[int] | None:
        """Return the task's listening ports, or None if they cannot be read."""
        task, listeners = self._task(), self._parts.listeners
        assert listeners is not None
        try:
            listening = await listeners.listening_ports(task, await self._host_pids())
        except _ERRORS as error:
            _log.debug("cannot list the listening ports of a task", task=task.id, reason=str(error))
            return None
        # The worker itself listens in the task's namespace for ports with the PROXY protocol.
        listening = listening.difference(map(leads_to, proxied(task.endpoint.spec.ports)))
        if task.must_listen and (expected := Expectation.of(task)) is not None:
            self.are_served_closed = expected.serves_nothing(listening)
        # A task that has stopped serving must not remove ports from those that its service's next tasks wait for.
        ports = listening.union(self.ports) if self.are_served_closed else listening
        # UDP ports count only for a program without TCP, because others may bind them early, or only on demand.
        uses_tcp = bool(tcp_ports(ports | exposed_ports(task)))
        self.ports = (tcp_ports(ports) if uses_tcp else sorted(ports))[:_MAX_PORTS] or self.ports
        return listening

    async def _loopback_ports(self) -> set[int]:
        assert self._parts.listeners is not None
        try:
            return await self._parts.listeners.loopback_ports(self._task(), await self._host_pids())
        except _ERRORS:
            return set()

    async def _host_pids(self) -> Collection[int]:
        task = self._task()
        return await self._parts.containers.members(task.id) if is_on_host(task) else ()
