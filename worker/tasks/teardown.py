"""Stops a task's program, detaches the task from its networks, and removes its container."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.overlay import OverlayError
from flota.specs.services.hooks import steps_of
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask, StopProgress
from flota.v1.types_pb2 import TaskStatus
from flota.worker.runtime.container import ContainerError, Exit, signal_number
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.hooks import STEP_SUFFIX, HookFailed, run_commands
from flota.worker.tasks.readiness.health import seconds

_log = structlog.get_logger("tasks")
_DEFAULT_GRACE_PERIOD = 10.0
# Seconds that the hooks, and then the program, get if a stop was interrupted before its signal, unless the whole grace
# period is shorter. That period may have run out while no worker ran.
_LEAST_TIME_AFTER_INTERRUPTION = 10.0
_RETRY_INTERVAL = 1.0
# Seconds after SIGKILL until a task counts as stuck. Freeing the memory of a large process takes a few seconds.
KILL_TIMEOUT = 10.0
# Seconds until a task counts as stuck while it is detached, unmounted or deleted. The timeout is long because hundreds
# of tasks may be queued.
CLEAN_UP_TIMEOUT = 120.0
STUCK = "its processes do not end after SIGKILL"


class Teardown:
    """The steps that end one task. Its controller decides when each of them runs."""

    def __init__(
        self, task_id: str, parts: TaskDependencies, has_resources: bool, record: Callable[[], None] = lambda: None
    ) -> None:
        """`record` stores `ending` and `progress` for the next worker."""
        self._record = record
        self._id = task_id
        self._parts = parts
        # Whether a container or network attachment of the task may exist on this node.
        self._has_resources = has_resources
        self._is_detached = False
        self.skips_grace_period = False
        # While the program is being stopped: the state and error that the next worker uses instead of the exit code.
        self.ending: TaskStatus | None = None
        # None until the program's grace period begins.
        self.progress: StopProgress | None = None
        # The task's error if its program was killed at the end of the grace period, or a hook has failed.
        self.kill_reason = ""
        # The ID of the container that survived SIGKILL and is no longer awaited: the task's or a `pre_start` step's.
        self._stuck_id = ""
        self._has_steps = False
        # Whether the program had ended before `stop`: by itself, or by an earlier worker's signal.
        self.had_ended = False
        # Set while a teardown step is overdue. The step continues, but a node that leaves or shuts down no longer waits
        # for it.
        self.hangs = asyncio.Event()

    @property
    def is_stuck(self) -> bool:
        """Whether the task's processes survived SIGKILL and are no longer awaited."""
        return bool(self._stuck_id)

    def note_resources(self) -> None:
        """Call this before a container or a network attachment is created for the task."""
        self._has_resources = True
        self._is_detached = False

    def skip_grace_period(self) -> None:
        self.skips_grace_period = True

    def adopt_stop(self, ending: TaskStatus | None, progress: StopProgress | None) -> None:
        """Take over the stop that an earlier worker has begun."""
        self.ending = ending
        self.progress = progress

    def record_ending(self, ending: TaskStatus) -> None:
        """Store how the task will end. The next worker would take the program's exit for a crash or for a success."""
        self.ending = ending
        self._record()

    def forget_stop(self) -> None:
        """Drop the record of a finished stop, because the program is restarted in place."""
        self.ending = None
        self.progress = None
        self._record()

    async def stop(self, task: Task, prepared: PreparedTask | None) -> Exit | None:
        """Run the hooks of `pre_stop` and send the stop signal; SIGKILL follows when the grace period is over.

        An interrupted stop continues from `progress`.
        Returns None if the container does not exist, or if it is stuck.
        """
        containers = self._parts.containers
        with self._parts.endings.one():
            if task.service_id:
                # Drain connections: the other tasks of the service take over.
                with self._overdue_after(CLEAN_UP_TIMEOUT):
                    await self._parts.networks.close(self._id)
            self.had_ended = not self.skips_grace_period and not containers.is_alive(self._id)
            try:
                if not self.skips_grace_period and (self.progress is not None or _grace_period(task) > 0):
                    progress = await self._signal_once(task, prepared)
                    if (exit := await self._wait_for_grace_period(progress)) is not None:
                        return exit
                await containers.signal(self._id, signal.SIGKILL)
                return await self._wait_after_kill(task, self._id)
            except ContainerError:
                return None

    async def _signal_once(self, task: Task, prepared: PreparedTask | None) -> StopProgress:
        """Run the hooks and send the stop signal, unless it is known to have been sent.

        Queue workers finish their job after one signal, and drop it after a second.
        """
        containers, now = self._parts.containers, asyncio.get_running_loop().time
        is_resumed = self.progress is not None
        if self.progress is None:
            grace = _grace_period(task)
            self.progress = StopProgress(
                grace_period=grace, deadline=now() + grace, signal=_stop_signal(task, prepared)
            )
        progress = self.progress
        if progress.signalled:
            return progress
        least_time = min(progress.grace_period, _LEAST_TIME_AFTER_INTERRUPTION)
        if task.spec.container.pre_stop and not self.had_ended:
            self._record()
            limit = max(round(progress.deadline - now()), least_time) if is_resumed else progress.grace_period
            try:
                await run_commands("pre_stop", task, containers, limit)
            except HookFailed as error:
                progress.hook_error = str(error) if containers.is_alive(self._id) else ""
        if is_resumed:
            progress.deadline = max(progress.deadline, now() + least_time)
        await containers.signal(self._id, progress.signal)
        # Recorded only afterwards: if the worker dies in between, a second signal is better than none.
        progress.signalled = True
        if not self.had_ended:
            self._record()
        return progress

    async def _wait_for_grace_period(self, progress: StopProgress) -> Exit | None:
        """Return the program's exit, or None at the end of the grace period."""
        self.kill_reason = progress.hook_error
        with suppress(TimeoutError):
            async with asyncio.timeout_at(progress.deadline):
                return await self._parts.containers.wait(self._id)
        killed = f"killed: it had not ended after its stop grace period of {progress.grace_period:g} s"
        self.kill_reason = "; ".join(filter(None, (killed, progress.hook_error)))
        return None

    async def wait_for_step(self, task: Task) -> None:
        """Wait for a `pre_start` step that survived SIGKILL, under the same rules as for the program."""
        self._has_steps = bool(steps_of(task))
        if self._has_steps and self._parts.containers.is_alive(self._id + STEP_SUFFIX):
            await self._wait_after_kill(task, self._id + STEP_SUFFIX)

    async def _wait_after_kill(self, task: Task, container_id: str) -> Exit | None:
        """Wait for a killed container to exit. Returns None if the wait times out.

        A process in a hung system call survives SIGKILL, and may still complete a write.
        """
        written = claims_of(task).written.mounts
        cause = f"{STUCK}; flota waits for them, because they may write to {written[0].source}" if written else STUCK
        # The timeout lets a replacement start. It applies only to service tasks without writable mounts.
        timeout = KILL_TIMEOUT if task.service_id and not written else None
        overdue = self._overdue_after(KILL_TIMEOUT) if timeout is None else nullcontext()
        with overdue, conditions.during(Code.TASK_STUCK, self._id, cause), suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return await self._parts.containers.wait(container_id)
        self._stuck_id = container_id
        return None

    async def leave_networks(self) -> None:
        """Detach the task from its networks, retrying until that succeeds."""
        if self._has_resources and not self._is_detached:
            with self._overdue_after(CLEAN_UP_TIMEOUT):
                await self._retry(lambda: self._parts.networks.detach(self._id))
            self._is_detached = True

    async def archive_log(self, task: Task, status: TaskStatus) -> None:
        """Move the log to the archive, before the final `clean_up` deletes it."""
        if self._has_resources:
            with self._overdue_after(CLEAN_UP_TIMEOUT):
                await self._parts.archive_log(task, status)

    async def clean_up(self, *, keep: bool) -> None:
        """Remove the container. `keep` preserves its log, and also its files if it may be started again."""
        may_restart = keep and self._parts.is_standalone
        if self.is_stuck:
            stuck = conditions.during(Code.TASK_STUCK, self._id, STUCK, after=0)
            with self._overdue_after(0), stuck, suppress(ContainerError):
                await self._parts.containers.wait(self._stuck_id)
        if self._has_resources:
            await self._parts.endings.over()
            with self._overdue_after(CLEAN_UP_TIMEOUT):
                if self._has_steps:
                    await self._retry(lambda: self._parts.containers.remove(self._id + STEP_SUFFIX))
                await self._retry(
                    lambda: self._parts.containers.remove(self._id, keep_log=keep, keep_files=may_restart)
                )
        if not may_restart:
            self._parts.images.release(self._id)

    @contextmanager
    def _overdue_after(self, timeout: float) -> Iterator[None]:
        timer = asyncio.get_running_loop().call_later(timeout, self.hangs.set)
        try:
            yield
        finally:
            timer.cancel()
            self.hangs.clear()

    async def _retry(self, work: Callable[[], Awaitable[None]]) -> None:
        hanging = f"it cannot be removed: detaching or unmounting it has not ended after {CLEAN_UP_TIMEOUT:g} s"
        report = partial(conditions.report, Code.TASK_STUCK, self._id, hanging, after=0)
        try:
            while True:
                overdue = asyncio.get_running_loop().call_later(CLEAN_UP_TIMEOUT, report)
                try:
                    return await work()
                except (ContainerError, OverlayError, OSError) as error:
                    _log.warning("cannot clean up after a task, retrying", task=self._id, reason=str(error))
                    conditions.report(Code.TASK_STUCK, self._id, f"it cannot be removed: {error}")
                finally:
                    overdue.cancel()
                await asyncio.sleep(_RETRY_INTERVAL)
        finally:
            conditions.clear(Code.TASK_STUCK, self._id)


def _grace_period(task: Task) -> float:
    container = task.spec.container
    return seconds(container.stop_grace_period) if container.HasField("stop_grace_period") else _DEFAULT_GRACE_PERIOD


def _stop_signal(task: Task, prepared: PreparedTask | None) -> int:
    try:
        return signal_number(prepared.stop_signal if prepared is not None else task.spec.container.stop_signal)
    except ValueError:
        # Like Docker, ignore an invalid stop signal in the image.
        return signal.SIGTERM
