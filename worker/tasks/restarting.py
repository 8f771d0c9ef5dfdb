"""The rules by which a node restarts a task in place while no manager answers. Pure.

The task keeps its id and addresses, so other nodes still reach it. Like a replacement task, it gets a new container,
and inherits its slot's counts of attempts and short runs. Times are Unix seconds.
"""

from flota.specs.services.restart_policy import delay_after, short_runs_after
from flota.specs.task_states import is_sent_as_set_aside
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import RestartPolicy, TaskStatus
from flota.worker.tasks.state_machine import COMPLETE, ENDINGS, Outcome

# Minimum restart delay in seconds. It is longer than an election, so that a failover causes no local restart.
_LEAST_DELAY = 2.0


class LocalRestarts:
    """The local restarts of one task. `status` is the status that an earlier worker recorded."""

    def __init__(self, task: Task, status: TaskStatus, now: float) -> None:
        self._times = [now] * status.container.local_restarts
        self._short_runs = task.restarts.short_runs
        self._first_end = status.container.first_ended_at.ToNanoseconds() / 1e9

    def __len__(self) -> int:
        return len(self._times)

    def ended(self, task: Task, status: TaskStatus, outcome: Outcome, now: float) -> float | None:
        """Record an exit. Return the restart delay in seconds, or None if the policy allows no restart."""
        policy, succeeded = task.spec.restart, outcome.state == COMPLETE
        self._first_end = self._first_end or (outcome.exit.at if outcome.exit is not None else 0.0) or now
        if task.desired_state in ENDINGS or policy.condition == RestartPolicy.CONDITION_NONE:
            return None
        if is_sent_as_set_aside(task) or (outcome.exit is not None and outcome.exit.by_reboot):
            # A replacement task may be running.
            return None
        if succeeded and (policy.condition != RestartPolicy.CONDITION_ANY or task.desired_state == COMPLETE):
            return None
        if policy.max_attempts and self._attempts(task, now) >= policy.max_attempts:
            return None
        started = self._times[-1] if self._times else status.container.started_at.ToNanoseconds() / 1e9
        self._short_runs = short_runs_after(self._short_runs, now - started)
        return max(_LEAST_DELAY, delay_after(policy, self._short_runs, succeeded))

    def restarted(self, outcome: Outcome, now: float) -> str:
        """Count a restart; returns the status message."""
        self._times.append(now)
        times = "once" if len(self) == 1 else f"{len(self)} times"
        return f"restarted {times} by its node while no manager answered, last after: {outcome.error or 'exit code 0'}"

    def describe(self, status: TaskStatus) -> None:
        """Record the first exit and the restart count in a new status."""
        status.container.local_restarts = len(self)
        if self._first_end:
            status.container.first_ended_at.FromNanoseconds(round(self._first_end * 1e9))

    def _attempts(self, task: Task, now: float) -> int:
        window = task.spec.restart.window.ToNanoseconds() / 1e9
        if not window:
            return task.restarts.attempts + len(self)
        return sum(when >= now - window for when in (*task.restarts.recent, *self._times))
