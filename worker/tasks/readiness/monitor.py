"""Decides when a task is ready, by its health check and its listening ports, while it waits for the program to exit."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from typing import Any

from flota.base.background import cancel
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.messages.diagnostics import Diagnostic, Wording, diagnostic_of
from flota.specs.messages.error_reasons import Reason
from flota.specs.task_states import is_canary, is_replica
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import ContainerHealth, HealthConfig, TaskStatus
from flota.worker.runtime.container import Exit
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.readiness.awaited_ports import awaited_ports
from flota.worker.tasks.readiness.health import Check, Health, Unhealthy
from flota.worker.tasks.readiness.listening import PortMonitor, is_server
from flota.worker.tasks.readiness.network_checks import check_over_network
from flota.worker.tasks.state_machine import (
    RUNNING,
    STARTING,
    TRANSITIONS,
)

_SPARED = "it keeps running, as it may be setting up its volume"


class ReadinessMonitor:
    """Monitors one run of a task's program. `status` returns the task's current status, `observe` reports a new one."""

    def __init__(
        self,
        task: Callable[[], Task],
        parts: TaskDependencies,
        status: Callable[[], TaskStatus],
        observe: Callable[..., None],
        *,
        is_adopted: bool = False,
    ) -> None:
        """`is_adopted`: whether the program was started by an earlier worker, and still runs."""
        self._is_adopted = is_adopted
        self._task = task
        self._id = task().id
        self._containers = parts.containers
        self._dialer = parts.dialer
        self._listeners = parts.listeners
        self._is_standalone = parts.is_standalone
        self._status = status
        self._observe = observe
        # None until the first check starts, and for a task without a health check.
        self.health: Health | None = None
        self.listening = PortMonitor(task, parts, status().container)
        self._reads_ports = parts.listeners is not None and is_server(task())

    def forget_health(self) -> None:
        """Drop the results of the checks, because the program is restarted in place."""
        self.health = None

    async def until_listening(self) -> Exit | None:
        """Wait until the task listens on its service's ports; return the exit if the program exits first."""
        is_checked = self.health is not None
        if not self._reads_ports:
            return None
        if not awaited_ports(self._task()).is_awaited((), is_checked=is_checked):
            # The task may have waited under an earlier worker, before its service's setting was changed.
            await self.listening.release()
            return None
        return await self._exit_or(self.listening.until_listening(self._report_wait, is_checked=is_checked))

    def _report_wait(self, message: str, error: Wording) -> None:
        self._observe(STARTING, message, error, cause=self.listening.cause)

    @asynccontextmanager
    async def following_ports(self, on_change: Callable[[], None]) -> AsyncIterator[None]:
        """During the block, call `on_change` whenever the task's listening ports change."""
        following = asyncio.create_task(self.listening.follow(on_change)) if self._reads_ports else None
        try:
            yield
        finally:
            await cancel(following)

    async def poll_before_stop(self) -> None:
        """Read a running task's ports for the last time."""
        if self._reads_ports and self._status().state == RUNNING:
            await self.listening.poll_before_stop()

    async def until_healthy(self, check: Check) -> Exit | None:
        """Wait for the first successful check; return the exit if the program exits first. Raises Unhealthy."""
        self.health = Health(check, self._execute)
        return await self._exit_or(self._first_success(self.health))

    async def _first_success(self, health: Health) -> None:
        now = asyncio.get_running_loop().time
        spared_until, is_reported = now() + self._spared_for(), False
        while True:
            try:
                return await health.until_healthy(only_scheduled=self._is_standalone)
            except Unhealthy as error:
                if self._is_adopted and self._status().state < RUNNING == self._task().status.state:
                    # An earlier worker reported the task as running, and ended before its journal had that status.
                    return None
                if now() >= spared_until:
                    raise
                # Report only once, because each new status counts as progress and postpones the rollout's deadline.
                if not is_reported:
                    status, is_reported = self._status(), True
                    spared = diagnostic_of(error) + Diagnostic(f"; {_SPARED}", Reason.EXPLAINED)
                    self._observe(status.state, status.message, spared, unready=status.unready)

    def _spared_for(self) -> float:
        """Return the grace period in seconds before health checks may fail a task that has never been healthy.

        A database that is killed while loading its initial data treats the partial data as complete at its next start.
        """
        task = self._task()
        if self._is_standalone or not claims_of(task).written:
            return 0.0
        # A drain or a rebalance has no deadline: the leader waits until the task starts or fails. A moved task
        # therefore needs a finite grace period.
        return UPDATE_DEADLINE_SECONDS if task.moves else math.inf

    def resolving_itself(self, prepared: PreparedTask | None) -> AbstractContextManager[None]:
        """During the block, a replica's service name may resolve to its own address. One-off tasks are excluded."""
        task = self._task()
        if self._listeners is None or not task.service_id or not (is_replica(task) or is_canary(task)):
            return nullcontext()
        return self._listeners.resolving_itself(task, is_checked=check_of(prepared) is not None)

    async def until_exit(self, prepared: PreparedTask | None, *, restarted: bool) -> Exit:
        """Wait until the running program exits. Raises Unhealthy, unless the check's action is `unready`.

        A program that was `restarted` in place is first reported as ready once it is healthy.
        """
        check = check_of(prepared)
        if restarted and self._status().unready and self.health is None:
            if check is not None and (exit := await self.until_healthy(check)) is not None:
                return exit
            self._observe(RUNNING, self._status().message)
        if check is None:
            return await self._containers.wait(self._id)
        if self.health is None:
            # An earlier worker started the container.
            state = ContainerHealth.STATE_UNHEALTHY if self._status().unready else ContainerHealth.STATE_HEALTHY
            self.health = Health(check, self._execute, state)
        assert prepared is not None
        tolerant = prepared.healthcheck.action == HealthConfig.ACTION_UNREADY
        exit = await self._exit_or(self._report_readiness(self.health) if tolerant else self.health.until_unhealthy())
        assert exit is not None
        return exit

    async def _report_readiness(self, health: Health) -> None:
        """Report every change of readiness, until cancelled. An unready task keeps running but gets no traffic."""
        message = self._status().message
        if self._status().unready:
            # An earlier worker reported the task as unready.
            message = TRANSITIONS[STARTING].message
            await health.until_healthy_again()
            self._observe(self._status().state, message)
        while True:
            try:
                await health.until_unhealthy()
            except Unhealthy as error:
                self._observe(self._status().state, "running, but not ready", diagnostic_of(error), unready=True)
            await health.until_healthy_again()
            self._observe(self._status().state, message)

    def _execute(self, check: Check) -> Awaitable[Completed]:
        if check.port:
            assert self._dialer is not None
            return check_over_network(check, self._task(), self._dialer)
        return self._containers.execute(self._id, check.command, limit=check.timeout)

    async def _exit_or(self, checks: Coroutine[Any, Any, None]) -> Exit | None:
        """Return the program's exit, or None if `checks` finishes first. Raises Unhealthy."""
        end = asyncio.create_task(self._containers.wait(self._id))
        checking = asyncio.create_task(checks)
        try:
            await asyncio.wait((end, checking), return_when=asyncio.FIRST_COMPLETED)
            if end.done():
                return end.result()
            checking.result()
            return None
        finally:
            await cancel(end, checking)


def check_of(prepared: PreparedTask | None) -> Check | None:
    """Return the task's health check, if it has one."""
    return Check.of(prepared.healthcheck, tries_early=prepared.checks_early) if prepared is not None else None
