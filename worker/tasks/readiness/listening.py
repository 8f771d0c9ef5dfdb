"""Reads and reports a task's listening ports, and waits until they are as awaited_ports.py requires.

Every replica reports its listening ports in its status, because the leader may guess from them the ports that a new
task waits for. The ports are read from the kernel, so the program sees no connection.
The wait never fails a task. If no other task is ready, a waiting one gets traffic (dispatcher/networks/backends.py).
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress

import structlog

from flota.base.background import wait_at_most
from flota.base.message_cache import MessageCache
from flota.base.timer_alignment import aligned
from flota.overlay import OverlayError
from flota.overlay.desired.proxy_protocol import leads_to, proxied
from flota.overlay.kernel.sock_diag import Reach
from flota.overlay.tasks.container_config import is_on_host
from flota.specs.messages.diagnostics import Diagnostic, Wording
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import AWAITS_PORTS, WRONG_ADDRESS
from flota.specs.networks.listening_ports import (
    LONG_TIMEOUT,
    SHORT_TIMEOUT,
    exposed_ports,
    ports_in_words,
    reported_ports,
    set_reported_ports,
    tcp_ports,
)
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_canary, is_replica
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import ContainerStatus, TaskStatus
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.readiness.awaited_ports import awaited_ports
from flota.worker.tasks.readiness.front_ports import FrontPort
from flota.worker.tasks.readiness.guessed_ports import is_member
from flota.worker.tasks.state_machine import Cause

_log = structlog.get_logger("tasks")

# Seconds after which a waiting task may get traffic. Most programs listen sooner, and need no firewall rule meanwhile.
_QUICK_START = 0.5
# Seconds after which the wait is also reported as the task's error. `service ps` and Docker's client show only errors.
_SLOW_START = 10.0
# Seconds in which the clients' nodes move waiting connections to a ready task (load_balancing/waiting_flows.py).
_HOLD_LINGER = 5.0
# Limits in seconds of the pause between polls of a starting task.
_MIN_PAUSE, _MAX_PAUSE = 0.02, 0.5
# Seconds until the first poll of a running task, and the least pause between later ones.
_FIRST_POLL, _MIN_RUNNING_PAUSE = 0.5, 1.0
# Replaces both until a task with published or routed ports listens, because an update may follow its first answer.
_SERVER_PAUSE = 0.1
# The longest pause for a passive replica, because an update may wait for it to take over.
_PASSIVE_PAUSE = 10.0
# The longest pause while a late port is unused. The kernel remembers a closed connection for 60 seconds (TIME_WAIT).
_CONNECTION_PAUSE = 40.0
_MAX_PORTS = 100
_ERRORS = (OverlayError, ContainerError, OSError)


def _open_ports(listening: set[int], unreachable: set[int], ipv6_only: set[int]) -> str:
    text = f"it listens on {ports_in_words(listening) if listening else 'no port'}"
    for ports, address in ((unreachable - ipv6_only, "to loopback"), (unreachable & ipv6_only, "only to IPv6")):
        if ports:
            text += f", and has bound {ports_in_words(ports)} {address} {WRONG_ADDRESS}"
    return text


def _proxy_ports(task: Task) -> set[int]:
    """The worker itself listens in the task's namespace for ports with the PROXY protocol."""
    return set(map(leads_to, proxied(task.endpoint.spec)))


def is_server(task: Task) -> bool:
    """Whether this is a long-running service task, not a job, a one-off command or a standalone container."""
    return bool(task.service_id) and not task.HasField("job_iteration") and (is_replica(task) or is_canary(task))


def has_service_name_as_hostname(task: Task) -> bool:
    """Whether the service's virtual address may lead to the task before its program has been launched."""
    if not task.spec.container.hostname or not is_server(task):
        return False
    names = (task.service_annotations.name, *(alias for network in task.networks for alias in network.aliases))
    return expand(task.spec.container.hostname, task, None).lower() in map(str.lower, names)


class PortMonitor:
    """Reads the listening ports of one task."""

    def __init__(self, task: Callable[[], Task], parts: TaskDependencies, known: ContainerStatus) -> None:
        """`known` is what an earlier worker recorded."""
        self._task = task
        self._parts = parts
        # A task may have thousands of ports.
        self._exposed, self._proxy_ports = MessageCache(exposed_ports), MessageCache(_proxy_ports)
        # The last non-empty list of listening ports. A program also closes its sockets when it crashes or stops.
        self.ports = sorted(reported_ports(known))
        # The published or routed ones among them that have accepted IPv4.
        self._ipv4_ports = frozenset(known.ipv4_ports)
        # Why a task has none of the ports of its service's earlier tasks, as far as the node knows.
        self._unreachable_ports = set(known.unreachable_ports)
        self._are_unknown = known.ports_unknown
        # When the first port opened, and since when none has been open. An earlier worker's times are unknown.
        self._listens_since = -math.inf if self.ports and not known.stopped_listening else math.inf
        self._closed_at = -math.inf if known.stopped_listening else None
        self.timed_out = known.listen_timed_out and known.HasField("running_at")
        self._is_waiting = known.awaits_ports
        self._front = FrontPort(known)
        self._defers_traffic = known.defers_traffic
        self._has_new_ports = asyncio.Event()
        self._held_until = -math.inf
        # None if an earlier worker may have held ports.
        self._held = None if known.pid else False
        self._held_inside: set[int] | None = None if known.pid else set()
        self.are_served_closed = known.served_ports_closed
        # Set if the task counted as started only because the wait timed out.
        self.warning = ""
        # The code of the wait's latest error, or of the warning.
        self.cause: Cause | None = None

    def describe(self, container: ContainerStatus) -> None:
        """Set the fields of a status that concern the ports."""
        set_reported_ports(container, self.ports)
        container.ipv4_ports[:] = sorted(self._ipv4_ports)
        container.unreachable_ports[:] = sorted(self._unreachable_ports)
        container.ports_unknown = self._are_unknown
        container.served_ports_closed = self.are_served_closed
        container.listen_timed_out = self.timed_out
        container.awaits_ports = self._is_waiting
        container.defers_traffic = self._is_waiting and self._defers_traffic
        container.front_port_lead = self._front.lead
        container.late_ports.update({str(port): lead for port, lead in self._front.reported_late_ports.items()})
        container.stopped_listening = self._closed_at is not None

    def has_changed(self, reported: ContainerStatus) -> bool:
        """Whether a waiting task's status lacks something that the managers decide by."""
        known = reported.awaits_ports, reported.defers_traffic, reported.served_ports_closed, reported_ports(reported)
        return self._is_waiting and known != (True, self._defers_traffic, self.are_served_closed, set(self.ports))

    def note_change(self, old: Task) -> None:
        """Poll at once if the leader has changed the ports that a running task needs."""
        task = self._task()
        if (old.declares_ports, old.awaited_ports) != (task.declares_ports, task.awaited_ports):
            self._has_new_ports.set()

    def note_exit(self) -> None:
        """Keep the ports of a program that has ended, unless it ran longer without them than with them."""
        if self._closed_at is None:
            return
        if asyncio.get_running_loop().time() - self._closed_at <= self._closed_at - self._listens_since:
            self._closed_at = None

    async def poll_before_stop(self) -> None:
        """Bring the ports up to date, because the last poll may be old, and the task's replacement depends on them."""
        if self.ports and not self._task().declares_ports:
            await self._poll()
            if not self._parts.containers.is_alive(self._task().id):
                self.note_exit()

    @asynccontextmanager
    async def starting(self) -> AsyncIterator[None]:
        """Release the ports that the task's preparation has held: after the block in a planned change, or else now."""
        if self._parts.listeners is None or not has_service_name_as_hostname(self._task()):
            yield
            return
        self._held = None
        await self._hold(True)
        yield
        await self._hold(False)

    async def until_listening(self, report: Callable[[str, Wording], None], *, is_checked: bool) -> None:
        """Wait until the task listens as expected, or may start anyway. `report` gets a message and an error."""
        assert self._parts.listeners is not None
        try:
            with self._parts.listeners.resolving_starting_tasks(self._task().id):
                await self._wait(report, is_checked)
        finally:
            self._is_waiting = False
        await self.release()

    async def release(self) -> None:
        """Stop holding connections, also those that an earlier worker has held."""
        await self._hold(False)
        await self._hold_inside(set())

    async def _wait(self, report: Callable[[str, Wording], None], is_checked: bool) -> None:
        now = asyncio.get_running_loop().time
        started = now()
        while True:
            polled = await self._poll()
            # The task's ports may be corrected while it waits.
            task, waited = self._task(), now() - started
            if polled is None and not task.declares_ports:
                return
            listening = polled or set()
            awaited = awaited_ports(task)
            if not awaited.is_awaited(listening, is_checked=is_checked):
                return
            missing = awaited.ports - listening
            self._defers_traffic = self._has_to_defer(task, listening, missing)
            named = ports_in_words(missing) if missing else "a TCP port"
            is_waiting = self._is_waiting or waited >= _QUICK_START
            on_loopback = missing & await self._loopback_ports() if is_waiting and missing else set()
            ipv6_only = await self._bound_ports(Reach.IPV6_ONLY) if on_loopback else set()
            state = _open_ports(listening, on_loopback, ipv6_only)
            self.cause = TaskStatus.CAUSE_WRONG_ADDRESS if on_loopback else None
            if polled is None:
                state, self.cause = "its node cannot read its ports", None
            if waited >= (limit := awaited.timeout(listening, on_loopback, is_checked=is_checked)):
                self.timed_out = True
                self.warning = (
                    f"did not listen on {named} within {limit:g} s, unlike the task that it replaced; {state}"
                )
                return
            if is_waiting:
                await self._hold_inside(missing)
                await self._hold(True)
                self._is_waiting = True
            # The hint about a waiting task depends on a wrong address, so that is reported at once.
            is_error = bool(on_loopback) or waited >= _SLOW_START
            error = Diagnostic(f"{AWAITS_PORTS}{named}; {state}", Reason.EXPLAINED)
            report(AWAITS_PORTS + named, error if is_error else "")
            await asyncio.sleep(min(max(waited / 10, _MIN_PAUSE), _MAX_PAUSE))

    def _has_to_defer(self, task: Task, listening: set[int], missing: set[int]) -> bool:
        """Whether a waiting task must get no traffic, even if its service has no other task."""
        exposed = self._exposed.value(task)
        if task.declares_ports:
            # Peers still reach a task that has opened only other ports, such as that of its cluster.
            may_accept_clients = not listening.isdisjoint(exposed.union(task.awaited_ports))
            return may_accept_clients and (task.must_listen or self._holds_connections())
        may_defer = not missing <= exposed and self._holds_connections()
        self._front.decide(asyncio.get_running_loop().time(), task.front_port_lead, may_defer=may_defer)
        return self._front.defers_traffic

    def _holds_connections(self) -> bool:
        assert self._parts.listeners is not None
        return self._parts.listeners.holds_connections(self._task())

    async def _hold(self, is_waiting: bool) -> None:
        """Let connections to closed ports wait, a little longer than those to the service do."""
        task, listeners = self._task(), self._parts.listeners
        assert listeners is not None
        now = asyncio.get_running_loop().time()
        if is_waiting and self._holds_connections():
            self._held_until = now + _HOLD_LINGER
        held = is_waiting and now < self._held_until
        if held != self._held:
            self._held = held
            try:
                await listeners.hold_closed_ports(task, held)
            except _ERRORS as error:
                _log.warning("cannot change the held ports of a starting task", task=task.id, reason=str(error))

    async def _hold_inside(self, missing: set[int]) -> None:
        """Once a client has connected, let the task's own connections wait for ports that may be its application's."""
        task, listeners = self._task(), self._parts.listeners
        assert listeners is not None
        if not task.late_ports:
            return
        ports = self._front.held_ports(asyncio.get_running_loop().time(), task.late_ports, task.front_port_lead)
        ports = ports & missing if not task.declares_ports and self._holds_connections() else set()
        if ports == self._held_inside:
            return
        overdue = (missing - ports).intersection(self._held_inside or ())
        self._held_inside = ports
        if overdue:
            with suppress(*_ERRORS):
                self._front.note_stalls(overdue & await listeners.waiting_inner_connections(task), task.late_ports)
        front_ports = tcp_ports(self._exposed.value(task) | self._proxy_ports.value(task))
        try:
            await listeners.hold_inner_connections(task, ports, front_ports)
        except _ERRORS as error:
            _log.warning("cannot change the held ports of a starting task", task=task.id, reason=str(error))

    async def follow(self, on_change: Callable[[], None]) -> None:
        """Keep `ports` current until cancelled. The poll interval grows with the task's age, so old tasks are cheap."""
        has_targets = bool(self._exposed.value(self._task()))
        age = pause = _SERVER_PAUSE if has_targets and not self.ports else _FIRST_POLL
        while True:
            await wait_at_most(pause, self._has_new_ports.wait())
            self._has_new_ports.clear()
            before = self._findings()
            await self._explain_missing_ports(await self._poll())
            if self._findings() != before:
                on_change()
            is_closed = has_targets and not self.ports
            pause = max(age / 4, _SERVER_PAUSE if is_closed else _MIN_RUNNING_PAUSE)
            # An update may follow as soon as a slow program has opened its last port, and has to wait for that port.
            if is_closed and age < SHORT_TIMEOUT:
                pause = min(pause, _MAX_PAUSE)
            elif self.are_served_closed or (age < LONG_TIMEOUT and is_member(self._task())):
                pause = min(pause, _MIN_RUNNING_PAUSE)
            elif self._task().passive and self._exposed.value(self._task()).isdisjoint(self.ports):
                pause = min(pause, _PASSIVE_PAUSE)
            if self._lacks_earlier_ports() or self._has_dropped_port():
                # The problem `service-not-listening` lasts until the managers learn of a port.
                pause = min(pause, _PASSIVE_PAUSE)
            if self._needs_connections():
                pause = min(pause, _CONNECTION_PAUSE)
            # Polls that share a wake-up cost less. Alignment only shortens a pause.
            if pause >= _MIN_RUNNING_PAUSE:
                pause = aligned(pause)
            age += pause

    def _lacks_earlier_ports(self) -> bool:
        """Whether the task listens on no port, although earlier tasks of its service did."""
        return self._task().HasField("earlier_listeners") and (not self.ports or self._closed_at is not None)

    def _has_dropped_port(self) -> bool:
        return not set(self._task().earlier_listeners.of_earlier_versions.ports).issubset(self.ports)

    async def _explain_missing_ports(self, polled: set[int] | None) -> None:
        is_missing = self._lacks_earlier_ports()
        self._are_unknown = is_missing and polled is None
        bound = await self._loopback_ports() if is_missing else set()
        self._unreachable_ports = bound.intersection(self._task().earlier_listeners.ports)

    def _findings(self) -> tuple[object, ...]:
        reach = self._ipv4_ports, self._unreachable_ports, self._are_unknown
        return self.ports, reach, self.are_served_closed, self._closed_at, self._front.lead

    async def _poll(self) -> set[int] | None:
        """Return the listening ports that count for the task's readiness, or None if they cannot be read."""
        task, listeners = self._task(), self._parts.listeners
        assert listeners is not None
        try:
            listening = await listeners.listening_ports(task, await self._host_pids())
        except _ERRORS as error:
            _log.debug("cannot list the listening ports of a task", task=task.id, reason=str(error))
            return None
        listening = listening - self._proxy_ports.value(task)
        now = asyncio.get_running_loop().time()
        self._front.observe(now, listening, self._exposed.value(task), task.front_port_lead)
        if self._needs_connections():
            self._front.observe_connections(await self._inner_connections())
        if listening:
            self._listens_since = min(self._listens_since, now)
            self._closed_at = None
        elif self.ports and self._closed_at is None:
            self._closed_at = now
        counted = listening
        awaited = awaited_ports(task)
        if unseen := awaited.on_any_address() - listening:
            counted = listening | (unseen & await self._loopback_ports())
        self.are_served_closed = awaited.are_closed(counted)
        # A task that has stopped serving must not remove ports from those that its service's next tasks wait for.
        ports = listening.union(self.ports) if self.are_served_closed else listening
        # UDP ports count only for a program without TCP, because others may bind them early, or only on demand.
        uses_tcp = bool(tcp_ports(ports | self._exposed.value(task)))
        self.ports = (tcp_ports(ports) if uses_tcp else sorted(ports))[:_MAX_PORTS] or self.ports
        if unknown := (listening & self._exposed.value(task)).intersection(self.ports) - self._ipv4_ports:
            self._ipv4_ports |= unknown & await self._bound_ports(Reach.IPV4)
        return counted

    def _needs_connections(self) -> bool:
        return bool(self._front.unused_ports) and not self._task().declares_ports

    async def _inner_connections(self) -> set[int]:
        """Return the ports to which the task has connected itself, or all late ports if that is unknown."""
        assert self._parts.listeners is not None
        try:
            return await self._parts.listeners.inner_connections(self._task())
        except _ERRORS:
            return self._front.unused_ports

    async def _loopback_ports(self) -> set[int]:
        assert self._parts.listeners is not None
        try:
            return await self._parts.listeners.loopback_ports(self._task(), await self._host_pids())
        except _ERRORS:
            return set()

    async def _bound_ports(self, reach: Reach) -> set[int]:
        assert self._parts.listeners is not None
        try:
            return (await self._parts.listeners.bound_ports(self._task(), await self._host_pids()))[reach]
        except _ERRORS:
            return set()

    async def _host_pids(self) -> Collection[int]:
        task = self._task()
        return await self._parts.containers.members(task.id) if is_on_host(task) else ()
