"""Controls one task on its node, from its assignment until everything of it is removed.

    live (TRANSITIONS, step by step) ──► finish: off the network, report, clean up ──► wait to be removed ──► discard
      └─ told to end: the current step is cancelled ──► stop: signal, grace period, SIGKILL ─┘

A task leaves its networks before it is reported ended, because its addresses are then given to another task. After that
the container is removed, except its log, which stays readable as long as the managers know the task. Cancelling `run`
means that the worker stops: the container runs on, and a controller of the next worker adopts it (`found`).

A task that crashes while no manager answers is restarted in place (restarting.py), and stays RUNNING for the managers.

Never decides the desired state, and never talks to managers: `observed` is called on every change.
"""

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

import structlog

from flota.base.background import cancel
from flota.overlay import BadAddress, OverlayError
from flota.rpc.errors import DeadlineExceeded, FlotaError, ResourceExhausted, Unavailable
from flota.specs.volumes.copies import lease_of
from flota.v1.ids import container_id
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.task_states import short_name
from flota.v1.types_pb2 import ConfigChange, ContainerHealth, HealthConfig, TaskState, TaskStatus
from flota.worker.images.errors import RateLimited
from flota.worker.runtime.container import BadContainer, ContainerError, ContainerState, Exit, Phase, signal_number
from flota.worker.runtime.processes import Completed
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.health import Check, Health, Unhealthy, seconds
from flota.worker.tasks.preparing import prepare, renew_files
from flota.worker.tasks.restarting import LocalRestarts
from flota.worker.tasks.state_machine import (
    ASSIGNED,
    ENDINGS,
    FAILED,
    PREPARING,
    RUNNING,
    SHUTDOWN,
    STARTING,
    TRANSITIONS,
    Outcome,
    State,
    Step,
    Work,
    is_over,
    outcome_of,
    resume,
)

_log = structlog.get_logger("tasks")

_GRACE = 10.0
# Seconds between retries after a temporary fault, and how many tries there are before the task fails: the managers may
# then place another one elsewhere.
_PAUSE = 1.0
_ATTEMPTS = 10
# The pause when a registry asks for a longer one.
_MAX_PAUSE = 20.0
# Seconds between checks of a predecessor that has not ended.
_POLL_INTERVAL = 0.05
# Faults with a message for users; those that a retry will not mend, with the exceptions that it may.
_FAULTS = (ContainerError, OverlayError, FlotaError)
_PERMANENT = (BadContainer, BadAddress, FlotaError)
_TRANSIENT = (Unavailable, DeadlineExceeded, ResourceExhausted)
_SIGNAL = ConfigChange.CONFIG_CHANGE_SIGNAL
_LOST = "the container is gone: the node lost it, or was started anew"
_NO_LEASE = "killed: its node could not renew its lease"
_REMOVE = TaskState.TASK_STATE_REMOVE
_HEALTHY, _UNHEALTHY = ContainerHealth.STATE_HEALTHY, ContainerHealth.STATE_UNHEALTHY


class Controller:
    """See the module's docstring. `run` it; `assign` and `remove` set the desired state."""

    def __init__(
        self,
        task: Task,
        parts: TaskDependencies,
        observed: "Callable[[Controller], None]",
        *,
        status: TaskStatus | None = None,
        prepared: PreparedTask | None = None,
        found: ContainerState | None = None,
        predecessor: "Callable[[Controller], Controller | None]" = lambda controller: None,
    ) -> None:
        """`status`, `prepared` and `found`: the task's state and container from an earlier worker.

        `predecessor` gives a task whose program has to end before this one's is started.
        """
        self.task = task
        self.status = status or TaskStatus(state=max(task.status.state, ASSIGNED))
        self.prepared = prepared
        # Start time of this controller, for metrics.
        self.since = asyncio.get_running_loop().time()
        self._parts = parts
        self._observed = observed
        self._predecessor = predecessor
        # Seconds; 0 = it needs none.
        self._lease = lease_of(task.spec.container.mounts) if task.service_id else 0.0
        self._launched = found is not None and (
            found.phase == Phase.RUNNING or (found.phase == Phase.ENDED and self.status.state >= STARTING)
        )
        # Its program ended under no worker: the managers must not be told that it goes on.
        self.found_ended = found is not None and found.phase == Phase.ENDED and self._launched
        # Whether a container or network attachment of the task may exist on this node.
        self._made = found is not None
        self._is_detached = False
        # The container ended before its program was started: it must be removed and created again.
        self._needs_recreation = found is not None and found.phase == Phase.ENDED and not self._launched
        there = found is not None and not self._needs_recreation
        self._stage = resume(self.status.state, container=there, started=self._launched)
        self._pid = found.pid if found is not None else 0
        self._health: Health | None = None
        self._changed = asyncio.Event()
        # The configs that the container has now.
        self._configs = list(task.spec.container.configs)
        self._watching = False
        self._renewing: asyncio.Task[None] | None = None
        self._ends = self._has_end()
        self._skip_grace = False
        # For users: that the program was killed at the end of its grace period.
        self._killed = ""
        # How the program ended, while it is not restarted yet.
        self._crash: Outcome | None = None
        self._restarts = LocalRestarts(task, self.status, time.time())
        self._removed = asyncio.Event()
        # Set when the container is removed, except for what is kept of it.
        self.cleared = asyncio.Event()
        # The asyncio task that runs the steps, while it may be cancelled.
        self._stepping: asyncio.Task[Any] | None = None

    @property
    def id(self) -> str:
        """The task's id, and its container's."""
        return self.task.id

    @property
    def needs_managers(self) -> bool:
        """Whether it must wait for the managers after a restart: it needs secrets and networks from them."""
        return self._stage is not None and self._stage <= PREPARING

    @property
    def runs(self) -> bool:
        """Whether its program runs, as far as observed."""
        return self._launched and self._crash is None and not is_over(self.status.state)

    @property
    def ends(self) -> bool:
        """Whether it is to stop, or has."""
        return self._ends

    @property
    def health(self) -> ContainerHealth | None:
        """Results of its health checks; None without one, and before its program was started. Do not change them."""
        return self._health.found if self._health is not None else None

    def assign(self, task: Task) -> None:
        """Take over the task as the managers have it now."""
        self.task = task
        if self._has_end():
            self.end()
        self._changed.set()
        self._update_configs()

    def remove(self) -> None:
        """The managers have removed the task: end it if it runs, and remove everything of it."""
        self._removed.set()
        self.end()

    def end(self) -> None:
        """End the task as if the managers had asked for it."""
        if not self._ends:
            self._ends = True
            if self._stepping is not None:
                self._stepping.cancel()

    async def kill(self) -> None:
        """End the task without its grace period."""
        self._skip_grace = True
        self.end()
        await self._parts.containers.signal(self.id, signal.SIGKILL)

    async def run(self) -> None:
        """Returns when everything of the task is removed. Cancelled: the worker stops, the container runs on."""
        if not is_over(self.status.state):
            outcome = await self._run_with_lease()
            with self._parts.endings.one():
                await self._leave_networks()
                self._observe(outcome.state, outcome.message, outcome.error, outcome.exit)
        else:
            await self._leave_networks()
        if not self._removed.is_set() and self.task.desired_state != _REMOVE:
            await self._clean_up(keep=True)
            self.cleared.set()
            await self._removed.wait()
        await self._clean_up(keep=False)
        self.cleared.set()
        await self._removed.wait()

    # The steps.

    async def _run_with_lease(self) -> Outcome:
        leases = self._parts.leases
        if leases is None or not self._lease:
            return await self._run_steps()
        if self._launched:
            leases.hold(self.id, self._lease)
        try:
            outcome = await self._run_steps()
        finally:
            leases.release(self.id)
        if outcome.state == FAILED and leases.has_run_out(self.id):
            return replace(outcome, error=_NO_LEASE)
        return outcome

    async def _run_steps(self) -> Outcome:
        try:
            if not self._ends:
                if self._stage is None:
                    return Outcome(FAILED, "failed", _LOST)
                self._stepping = asyncio.current_task()
                return await self._restart_without_managers(await self._follow_transitions(self._stage))
        except asyncio.CancelledError:
            assert self._stepping is not None
            # Cancelled a second time: the worker stops as well.
            if not self._ends or self._stepping.uncancel():
                raise
        finally:
            self._stepping = None
        if self._crash is not None:
            return self._crash
        exit = await self._stop()
        return Outcome(SHUTDOWN, "shutdown", "" if self._parts.again else self._killed, exit)

    async def _restart_without_managers(self, outcome: Outcome) -> Outcome:
        """Restart the program for as long as its policy says so and no manager answers; how it ended at last."""
        now = asyncio.get_running_loop().time
        while self.status.state == RUNNING and not self._parts.again and not self._lease:
            delay = self._restarts.ended(self.task, self.status, outcome, time.time())
            if delay is None:
                break
            self._crash, due = outcome, now() + delay
            await self._leave_networks()
            if await self._parts.managers_take_over(self.id, self.status, 0.0):
                break
            # Managers that return must not prefer it to a replacement task that works.
            self._observe(RUNNING, "ended while no manager answers: waiting to restart", outcome.error, unready=True)
            if await self._parts.managers_take_over(self.id, self.status, due - now()):
                break
            _log.warning("no manager answers: restarting a task", task=self.id, reason=outcome.error)
            self._observe(RUNNING, self._restarts.restarted(outcome, time.time()), unready=True)
            self._is_detached = False
            try:
                await self._parts.containers.remove(self.id, keep_log=True)
                self._configs = list(self.task.spec.container.configs)
                self.prepared = await prepare(self.task, replace(self._parts, again=True))
                self._crash, self._health, self.found_ended = None, None, False
                self._pid = (await self._parts.containers.launch(self.id)).pid
            except (*_FAULTS, OSError) as error:
                _log.warning("cannot restart a task", task=self.id, reason=str(error))
                continue
            outcome = await self._follow_transitions(RUNNING)
        return outcome

    async def _follow_transitions(self, stage: State) -> Outcome:
        while True:
            step = TRANSITIONS[stage]
            while self.task.desired_state < step.wanted:
                self._changed.clear()
                await self._changed.wait()
            outcome = await self._attempt(step)
            if outcome is not None:
                return outcome
            stage = step.leads_to
            # Keep the status that the step reported itself: running, but not ready.
            if stage != self.status.state or not self.status.unready:
                warning = self.prepared.image_warning if self.prepared is not None and stage == RUNNING else ""
                self._observe(stage, step.message, warning)

    async def _attempt(self, step: Step) -> Outcome | None:
        """Do the work of a step, with retries; an outcome if it ended the task."""
        failed = partial(Outcome, step.failure, _state_name(step.failure))
        for attempts in count(1):
            pause = _PAUSE
            try:
                return await self._perform(step.work)
            except Unhealthy as error:
                self._observe(self.status.state, _state_name(self.status.state), str(error), unhealthy=True)
                return failed(str(error), await self._stop())
            except _FAULTS as error:
                is_permanent = isinstance(error, _PERMANENT) and not isinstance(error, _TRANSIENT)
                if is_permanent or attempts == _ATTEMPTS or self._parts.again:
                    return failed(str(error))
                self._observe(self.status.state, f"{_state_name(self.status.state)}: trying again", str(error))
                if isinstance(error, RateLimited):
                    pause = max(pause, min(error.wait, _MAX_PAUSE))
            except Exception as error:  # noqa: BLE001 - a defect must not affect other tasks
                _log.exception("a task failed with an internal error", task=self.id, step=step.work.name.lower())
                return failed(f"a defect of flota: {type(error).__name__}: {error}")
            await asyncio.sleep(pause)
        raise AssertionError("counting ended")

    async def _perform(self, work: Work) -> Outcome | None:
        match work:
            case Work.PREPARE:
                await self._prepare()
            case Work.START:
                return await self._start()
            case Work.WATCH:
                return outcome_of(await self._watch())
        return None

    async def _prepare(self) -> None:
        self._made = True
        if self._needs_recreation:
            await self._parts.containers.remove(self.id)
            self._needs_recreation = False
        self._configs = list(self.task.spec.container.configs)
        self.prepared = await prepare(self.task, self._parts)

    async def _start(self) -> Outcome | None:
        while not self._launched and (other := self._predecessor(self)) is not None:
            self._observe(STARTING, f"waiting for its predecessor {other.id[:12]} on this node")
            await asyncio.sleep(_POLL_INTERVAL)
        if not self._launched and self._lease and self._parts.leases is not None:
            self._observe(STARTING, "waiting for its lease")
            await self._parts.leases.acquire(self.id, self._lease)
        if not self._launched:
            self._launched = True
            try:
                self._pid = (await self._parts.containers.launch(self.id)).pid
            except ContainerError as error:
                return Outcome(FAILED, "failed", str(error))
        check = self._check()
        if check is None:
            return None
        self._observe(STARTING, "waiting for the first successful health check")
        self._health = Health(check, self._execute)
        try:
            exit = await self._exit_or(self._health.until_healthy())
        except Unhealthy as error:
            if not self._parts.again:
                raise
            # A container without a service runs on while unhealthy, as in Docker.
            self._observe(RUNNING, "running, but not ready", str(error), unready=True)
            return None
        return outcome_of(exit) if exit is not None else None

    async def _watch(self) -> Exit:
        self._watching = True
        self._update_configs()
        try:
            return await self._watch_health()
        finally:
            self._watching = False
            await cancel(self._renewing)

    def _update_configs(self) -> None:
        """Start renewing the configs in the running container if the managers have changed them."""
        if self._watching and self._renewing is None and self._configs_changed():
            self._renewing = asyncio.create_task(self._renew_configs())

    def _configs_changed(self) -> bool:
        return list(self.task.spec.container.configs) != self._configs

    async def _renew_configs(self) -> None:
        try:
            while self._configs_changed():
                container = self.task.spec.container
                try:
                    if await renew_files(self.task, self._parts) and container.on_config_change == _SIGNAL:
                        await self._parts.containers.signal(self.id, signal.SIGHUP)
                    self._configs = list(container.configs)
                except (ContainerError, OSError) as error:
                    _log.warning("cannot update a task's configs, retrying", task=self.id, reason=str(error))
                    await asyncio.sleep(_PAUSE)
        finally:
            self._renewing = None

    async def _watch_health(self) -> Exit:
        check = self._check()
        is_restarting = self._restarts and self.status.unready and self._health is None
        if is_restarting and (exit := await self._until_ready_again(check)) is not None:
            return exit
        if check is None:
            return await self._parts.containers.wait(self.id)
        if self._health is None:
            # The container was started under an earlier worker.
            self._health = Health(check, self._execute, _UNHEALTHY if self.status.unready else _HEALTHY)
        health = self._health
        assert self.prepared is not None
        tolerant = self.prepared.healthcheck.action == HealthConfig.ACTION_UNREADY
        exit = await self._exit_or(self._report_readiness(health) if tolerant else health.until_unhealthy())
        assert exit is not None
        return exit

    async def _until_ready_again(self, check: Check | None) -> Exit | None:
        """After a restart in place: report the task as ready once it is healthy; or how it ended. Raises Unhealthy."""
        if check is not None:
            self._health = Health(check, self._execute)
            if (exit := await self._exit_or(self._health.until_healthy())) is not None:
                return exit
        self._observe(RUNNING, self.status.message)
        return None

    async def _report_readiness(self, health: Health) -> None:
        """Report when the task becomes unready and ready: it runs on while unhealthy, but gets no traffic. Runs until
        cancelled."""
        message = self.status.message
        if self.status.unready:
            # Reported by an earlier worker.
            message = TRANSITIONS[STARTING].message
            await health.until_healthy_again()
            self._observe(self.status.state, message)
        while True:
            try:
                await health.until_unhealthy()
            except Unhealthy as error:
                self._observe(self.status.state, "running, but not ready", str(error), unready=True)
            await health.until_healthy_again()
            self._observe(self.status.state, message)

    def _check(self) -> Check | None:
        return Check.of(self.prepared.healthcheck) if self.prepared is not None else None

    def _execute(self, command: Sequence[str], limit: float) -> Awaitable[Completed]:
        return self._parts.containers.execute(self.id, command, limit=limit)

    async def _exit_or(self, checks: Coroutine[Any, Any, None]) -> Exit | None:
        """How the program ended, or None if `checks` finished first. Raises Unhealthy."""
        end = asyncio.create_task(self._parts.containers.wait(self.id))
        checking = asyncio.create_task(checks)
        try:
            await asyncio.wait((end, checking), return_when=asyncio.FIRST_COMPLETED)
            if end.done():
                return end.result()
            checking.result()
            return None
        finally:
            await cancel(end, checking)

    # Ending the task.

    def _has_end(self) -> bool:
        """Whether the managers want it to stop, or regard it as over."""
        return self.task.desired_state in ENDINGS or is_over(self.task.status.state)

    async def _stop(self) -> Exit | None:
        """Stop the program, if it was started."""
        if not self._launched:
            return None
        with self._parts.endings.one():
            return await self._end_program()

    async def _end_program(self) -> Exit | None:
        containers, grace = self._parts.containers, self._grace()
        if self.task.service_id:
            # Drain connections: the other tasks of the service take over.
            await self._parts.networks.close(self.id)
        try:
            if grace > 0:
                await containers.signal(self.id, self._stop_signal())
                try:
                    async with asyncio.timeout(grace):
                        return await containers.wait(self.id)
                except TimeoutError:
                    self._killed = f"killed: it had not ended after its stop grace period of {grace:g} s"
            await containers.signal(self.id, signal.SIGKILL)
            return await containers.wait(self.id)
        except ContainerError:
            # The container does not exist (any longer).
            return None

    def _grace(self) -> float:
        container = self.task.spec.container
        if self._skip_grace:
            return 0.0
        return seconds(container.stop_grace_period) if container.HasField("stop_grace_period") else _GRACE

    def _stop_signal(self) -> int:
        name = self.prepared.stop_signal if self.prepared is not None else self.task.spec.container.stop_signal
        try:
            return signal_number(name)
        except ValueError:
            # The image has an invalid signal; Docker ignores that, too.
            return signal.SIGTERM

    async def _leave_networks(self) -> None:
        if self._made and not self._is_detached:
            await self._retry_until_done(lambda: self._parts.networks.detach(self.id))
            self._is_detached = True

    async def _clean_up(self, *, keep: bool) -> None:
        """Remove the container. With `keep` its log stays, and also its files if it may be started again."""
        again = keep and self._parts.again
        if self._made:
            await self._parts.endings.over()
            await self._retry_until_done(
                lambda: self._parts.containers.remove(self.id, keep_log=keep, keep_files=again)
            )
        if not again:
            self._parts.images.release(self.id)

    async def _retry_until_done(self, work: Callable[[], Awaitable[None]]) -> None:
        """Retry a cleanup until it succeeds."""
        while True:
            try:
                return await work()
            except (ContainerError, OverlayError, OSError) as error:
                _log.warning("cannot clean up after a task, retrying", task=self.id, reason=str(error))
            await asyncio.sleep(_PAUSE)

    # Reporting.

    def _observe(
        self,
        state: State,
        message: str,
        error: str = "",
        exit: Exit | None = None,
        *,
        unhealthy: bool = False,
        unready: bool = False,
    ) -> None:
        known = self.status
        same = (state, message, error, unready) == (known.state, known.message, known.error, known.unready)
        if state < known.state or same:
            return
        now = time.time_ns()
        self.status = status = TaskStatus(state=state, message=message, error=error, unready=unready)
        status.lost = error in (_LOST, _NO_LEASE) or (exit is not None and exit.by_reboot)
        status.timestamp.seconds, status.timestamp.nanos = divmod(now, 1_000_000_000)
        if self._launched:
            status.container.container_id = container_id(self.id)
            status.container.pid = 0 if is_over(state) else self._pid
            status.container.unhealthy = unhealthy or unready
            status.container.healthy = state == RUNNING and self._health is not None and not (unhealthy or unready)
            self._restarts.describe(status)
            self._keep_start_times(known, status)
        if self.prepared is not None and self.prepared.ports and not is_over(state):
            status.ports.ports.extend(self.prepared.ports)
        if exit is not None:
            status.container.exit_code = -1 if exit.code is None else exit.code
            status.container.oom_killed = exit.oom_killed
        self._observed(self)

    def _keep_start_times(self, known: TaskStatus, status: TaskStatus) -> None:
        if known.container.HasField("running_at"):
            status.container.running_at.CopyFrom(known.container.running_at)
        elif known.state < RUNNING == status.state:
            status.container.running_at.CopyFrom(status.timestamp)
        if known.container.HasField("started_at"):
            status.container.started_at.CopyFrom(known.container.started_at)
        elif self._pid:
            status.container.started_at.CopyFrom(status.timestamp)


def _state_name(state: State) -> str:
    return short_name(state).lower()
