"""Restarts a task that has crashed while no manager answers. For the managers, the task stays RUNNING.

restarting.py has the rules that say whether and when the program may start again.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import structlog

from flota.overlay import OverlayError
from flota.rpc.errors import FlotaError
from flota.v1.objects_pb2 import Task
from flota.worker.kept_files.task_copies import hand_on_writes, save_writes
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.config_renewal import ConfigRenewal
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.program import Program
from flota.worker.tasks.readiness import ReadinessMonitor
from flota.worker.tasks.restarting import LocalRestarts
from flota.worker.tasks.state_machine import RUNNING, Outcome
from flota.worker.tasks.status import StatusTracker
from flota.worker.tasks.teardown import Teardown

_log = structlog.get_logger("tasks")


@dataclass
class RestartInPlace:
    """The restarts of one task. `task` returns the managers' current version of it, and `now` the Unix time."""

    task: Callable[[], Task]
    now: Callable[[], float]
    parts: TaskDependencies
    program: Program
    status: StatusTracker
    readiness: ReadinessMonitor
    configs: ConfigRenewal
    teardown: Teardown
    history: LocalRestarts
    # The outcome of the program's last run, while it waits for its restart.
    crash: Outcome | None = None

    async def until_managers_answer(
        self,
        outcome: Outcome,
        post_start: Callable[[], Awaitable[Outcome | None]],
        watch: Callable[[], Awaitable[Outcome]],
    ) -> Outcome:
        """Restart the program while its policy allows and no manager answers. Return its last outcome.

        `post_start` runs the hooks of a restarted program, and `watch` waits for its end.
        """
        while await self._wait_for_restart(outcome):
            _log.warning("no manager answers: restarting a task", task=self.task().id, reason=outcome.error)
            self.status.observe(RUNNING, self.history.restarted(outcome, self.now()), unready=True)
            try:
                failure = await self._restart(post_start)
            except (ContainerError, OverlayError, FlotaError, OSError) as error:
                _log.warning("cannot restart a task", task=self.task().id, reason=str(error))
                continue
            outcome = failure or await watch()
        return outcome

    async def _wait_for_restart(self, outcome: Outcome) -> bool:
        """Wait for the restart delay. Return False if the policy allows no restart, or if the managers take over."""
        if self.status.current.state != RUNNING or self.teardown.is_stuck:
            return False
        delay = self.history.ended(self.task(), self.status.current, outcome, self.now())
        if delay is None:
            return False
        loop = asyncio.get_running_loop()
        due = loop.time() + delay
        self.crash = outcome
        await self.teardown.leave_networks()
        if await self.parts.managers_take_over(self.task().id, self.status.current, 0.0):
            return False
        # Report it as not ready, so that returning managers do not prefer this task to a working replacement.
        message = "ended while no manager answers: waiting to restart"
        self.status.observe(RUNNING, message, outcome.error, unready=True, cause=outcome.cause)
        return not await self.parts.managers_take_over(self.task().id, self.status.current, due - loop.time())

    async def _restart(self, post_start: Callable[[], Awaitable[Outcome | None]]) -> Outcome | None:
        """Start the program in a new container. Return an outcome if its `post_start` hooks fail."""
        self.teardown.note_resources()
        await hand_on_writes(self.task(), self.status.current, self.parts.files.saving)
        await save_writes(self.task(), self.status.current, self.parts.files.saving)
        await self.program.remove_ended_container()
        self.teardown.forget_stop()
        self.configs.mark_current()
        await self.program.prepare(self.task(), self.status.current, restarts_in_place=True)
        await self.program.run_steps()
        self.crash = None
        self.readiness.forget_health()
        with self.readiness.resolving_itself(self.program.prepared):
            await self.program.launch()
            return await post_start()
