"""Has a service converged to its spec? Computed from the service, its tasks and the nodes. Pure.

A task counts when it runs, or has completed, with the service's current spec. Failures are counted from the start of
the wait: a slot that fails repeatedly will not converge, and the user should learn why. Makes no calls and prints
nothing (client/waiting.py does).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from flota.specs.services.health_checks import is_checked
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import (
    at_rest,
    awaits_restart,
    given_up,
    has_done_its_work,
    is_idle,
    is_job,
    is_outdated,
    is_scheduled,
)
from flota.specs.syntax.units import NANO, nanoseconds_of
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.releases_pb2 import Gate
from flota.v1.task_states import is_replica, short_name
from flota.v1.types_pb2 import NodeAvailability, NodeState, RestartPolicy, TaskState, UpdateStatus

DEFAULT_MONITOR = 5.0
# The wait ends after this many failed tasks in one slot.
TOLERATED_FAILURES = 3

# Seconds that stand for no limit: a release command and a canary have their own.
_AT_THE_GATE = 365 * 86400.0

_MAX_NAMES = 5
_FAILED = (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)
_MOVING = (UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_ROLLBACK_STARTED)
_PAUSED = {UpdateStatus.STATE_PAUSED: "update", UpdateStatus.STATE_ROLLBACK_PAUSED: "rollback"}
# How far a task has come, in tenths.
_STEPS = {
    TaskState.TASK_STATE_NEW: 1,
    TaskState.TASK_STATE_PENDING: 2,
    TaskState.TASK_STATE_ASSIGNED: 3,
    TaskState.TASK_STATE_ACCEPTED: 4,
    TaskState.TASK_STATE_PREPARING: 5,
    TaskState.TASK_STATE_READY: 6,
    TaskState.TASK_STATE_STARTING: 8,
    TaskState.TASK_STATE_RUNNING: 10,
    TaskState.TASK_STATE_COMPLETE: 10,
}


class Goal(Enum):
    """The state of a service to wait for."""

    # All its tasks run (a job: are complete) and have stayed so for the monitor time.
    STABLE = "stable"
    # For the start order of a stack's services: conditions of dependent services, which need not last.
    STARTED = "started"
    HEALTHY = "healthy"
    COMPLETED = "complete"


@dataclass(frozen=True)
class TaskLine:
    """One slot (or node, for global services) as it is now."""

    place: str
    state: str
    tenths: int
    node: str
    note: str


@dataclass(frozen=True)
class Progress:
    """A service's progress towards its goal."""

    done: int
    wanted: int
    word: str
    lines: tuple[TaskLine, ...]
    converged: bool
    # Why it will not converge; empty while it may.
    failure: str
    # The updater's message, for the user.
    message: str
    # The task whose logs may explain the failure.
    failed_task_id: str = ""


@dataclass
class Convergence:
    """Follows one service. Give it every object, then ask for `progress()`."""

    service: Service
    # Failures from before the wait do not count.
    old_failures: set[str] = field(default_factory=set)
    # Ignore the result of an update that had ended before the wait began.
    old_update: str = ""
    # The user requested the rollback; any other rollback is a failure.
    rollback_wanted: bool = False
    goal: Goal = Goal.STABLE
    tasks: dict[str, Task] = field(default_factory=dict)
    nodes: dict[str, Node] = field(default_factory=dict)
    # Tasks that were not confirmed in time. Each counts again when its node has answered.
    doubted: set[str] = field(default_factory=set)
    _failures: dict[str, dict[str, Task]] = field(default_factory=dict)

    def remember_history(self, tasks: Iterable[Task]) -> None:
        """Ignore tasks that have already failed."""
        self.old_failures |= {task.id for task in tasks if task.status.state in _FAILED}

    def observe_task(self, task: Task, removed: bool = False) -> None:
        """A task was created, changed state, or was removed."""
        if removed or not is_replica(task):
            self.tasks.pop(task.id, None)
            return
        self.tasks[task.id] = task
        if task.status.state in _FAILED and task.id not in self.old_failures:
            self._failures.setdefault(_place(task), {})[task.id] = task

    @property
    def monitor(self) -> float:
        """Seconds for which tasks must keep running before the service counts as stable."""
        if self.goal is not Goal.STABLE or is_idle(self.service):
            return 0.0
        update = self.service.spec.update
        return nanoseconds_of(update.monitor) / NANO if update.HasField("monitor") else DEFAULT_MONITOR

    @property
    def is_job(self) -> bool:
        """Jobs end; once they are complete there is nothing to watch."""
        return is_job(self.service)

    @property
    def updating(self) -> bool:
        """An update, or a rollback, is under way; or a gate is closed that the managers have yet to look at."""
        service, state = self.service, self.service.update_status.state
        return state in _MOVING or bool(service.gate.stage and not state and not is_idle(service))

    @property
    def pause(self) -> float:
        """Seconds for which an update may pause by design: its delay, or its monitoring of the last tasks."""
        if not self.updating:
            return 0.0
        if self.service.gate.stage:
            return _AT_THE_GATE
        spec = self.service.spec
        delays = [nanoseconds_of(each.delay) / NANO for each in (spec.update, spec.rollback)]
        monitors = [
            nanoseconds_of(each.monitor) / NANO if each.HasField("monitor") else DEFAULT_MONITOR
            for each in (spec.update, spec.rollback)
        ]
        return max(delays) + max(monitors)

    def standing(self) -> str:
        """The progress in words: how many tasks are ready, and the message of the first other one."""
        progress = self.progress()
        text = f"{progress.done} of {progress.wanted} {progress.word} are there"
        for line in progress.lines:
            if line.tenths < _STEPS[TaskState.TASK_STATE_RUNNING]:
                note = f": {line.note}" if line.note else ""
                return f"{text}, {self.service.spec.annotations.name}.{line.place} is {line.state}{note}"
        return text

    def progress(self, *, lines: bool = True) -> Progress:
        """The current progress; without `lines` it has no line for each task."""
        if is_scheduled(self.service) and not is_idle(self.service):
            # A change starts no run, so there is nothing to wait for.
            return Progress(0, 0, "job tasks", (), True, "", "")
        current = self._current()
        told = tuple(self._line(place, task) for place, task in sorted(current.items(), key=_order)) if lines else ()
        states = self._states()
        done = sum(self._counts(task, states) for task in current.values())
        wanted, word = self._wanted(), "tasks"
        if self.is_job and self.goal in (Goal.STARTED, Goal.HEALTHY):
            wanted, word = min(1, wanted), "job tasks"
        elif self.service.spec.WhichOneof("mode") == "replicated_job":
            done, wanted, word = self._completed(), self.service.spec.replicated_job.total_completions, "job tasks"
        known = (
            wanted > 0 or is_idle(self.service) or self.service.spec.WhichOneof("mode") not in ("global", "global_job")
        )
        converged = known and done >= wanted and not self.updating and not self._leftovers()
        failure, task_id = self._update_failure(), self.service.update_status.failed_task_id
        # An update in progress ends with a verdict of its own.
        if not failure and not converged and not self.updating:
            failure, task_id = self._task_failure()
        return Progress(done, wanted, word, told, converged and not failure, failure, self._message(), task_id)

    def to_confirm(self) -> list[str]:
        """The running tasks on which the result rests. A stored RUNNING only says that no end has been reported."""
        if self.is_job or not self.monitor:
            return []
        running = (task for task in self._current().values() if task.status.state == TaskState.TASK_STATE_RUNNING)
        return [task.id for task in running if self._counts(task) and task.id not in self.doubted]

    def warnings(self) -> list[str]:
        """What a successful wait has to add: unreachable nodes on which the previous version may still run."""
        names = sorted({
            self._hostname(task)
            for task in self.tasks.values()
            if task.status.state == TaskState.TASK_STATE_RUNNING
            and self._is_unreachable(task)
            and is_outdated(self.service, task, self.nodes[task.node_id])
        })  # fmt: skip
        if not names:
            return []
        more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
        where = f"unreachable node{'s' * (len(names) > 1)} {', '.join(names[:_MAX_NAMES])}{more}"
        return [f"service {self.service.spec.annotations.name}: an earlier version may still run on {where}"]

    def advice(self) -> list[str]:
        """What the user can do about a failed update: lines that end with a command."""
        service, status = self.service, self.service.update_status
        name = service.spec.annotations.name
        back = [f"To go back: flota service rollback {name}"] if service.HasField("previous_spec") else []
        again = f"To {'go on' if status.paused_by_user else 'try again'}: flota service resume {name}"
        match status.state:
            case UpdateStatus.STATE_PAUSED if service.gate.stage == Gate.STAGE_CANARY:
                return [f"To update all the same: flota service promote {name}", again, *back]
            case UpdateStatus.STATE_PAUSED:
                return [again, *back]
            case UpdateStatus.STATE_ROLLBACK_PAUSED:
                return [
                    again,
                    f"To go back further: flota service rollback --to REVISION {name} (service history lists them)",
                ]
            case UpdateStatus.STATE_ROLLBACK_COMPLETED if not self.rollback_wanted:
                return [f"It is back at its previous version, as after: flota service rollback {name}"]
            case UpdateStatus.STATE_COMPLETED if self._update_is_news:
                return back
        return []

    def _current(self) -> dict[str, Task]:
        """The task that represents each slot or node: the newest one with the highest desired state."""
        chosen: dict[str, Task] = {}
        for task in self.tasks.values():
            if task.desired_state > TaskState.TASK_STATE_COMPLETE or not self._node_counts(task):
                continue
            if self.is_job and task.job_iteration.index != self.service.job_status.iteration.index:
                continue
            place = _place(task)
            if place not in chosen or _rank(task) > _rank(chosen[place]):
                chosen[place] = task
        # An ended task without a successor represents its slot.
        resting = {} if self.is_job or is_idle(self.service) else at_rest(self.service, self.tasks.values())
        return {_place(task): task for task in resting.values() if self._node_counts(task)} | chosen

    def _node_counts(self, task: Task) -> bool:
        """Tasks of a global service on nodes that are down or drained do not count."""
        if task.slot or not task.node_id or task.node_id not in self.nodes:
            return True
        node = self.nodes[task.node_id]
        return (
            node.status.state != NodeState.NODE_STATE_DOWN
            and node.spec.availability != NodeAvailability.NODE_AVAILABILITY_DRAIN
        )

    def _counts(self, task: Task, states: set[int] | None = None) -> bool:
        there = task.status.state in (states or self._states()) and not self._is_unreachable(task)
        there = (there and not self._is_unconfirmed(task)) or has_done_its_work(self.service, task)
        return there and not is_outdated(self.service, task, self.nodes.get(task.node_id))

    def _is_unconfirmed(self, task: Task) -> bool:
        is_open = task.id in self.doubted and task.HasField("confirmation_asked_at")
        return is_open and task.status.state == TaskState.TASK_STATE_RUNNING

    def _is_unreachable(self, task: Task) -> bool:
        """Whether the task has not ended, and its node is down: what it last reported does not count."""
        ended = task.status.state > TaskState.TASK_STATE_RUNNING
        return not ended and task.node_id in self.nodes and not self._node_is_up(task)

    def _states(self) -> set[int]:
        """The states that meet the goal."""
        running, complete = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE
        match self.goal:
            case Goal.COMPLETED:
                return {complete}
            case Goal.HEALTHY:
                return {running, complete} if self.is_job else {running}
            case Goal.STARTED:
                # With a health check a task is STARTING until it is healthy, though its container already runs.
                checked = is_checked(self.service.spec.task.container.healthcheck)
                return {running, complete} | ({TaskState.TASK_STATE_STARTING} if checked else set())
        return {complete} if self.is_job else {running}

    def _wanted(self) -> int:
        if is_idle(self.service):
            return 0
        if self.service.spec.WhichOneof("mode") in ("global", "global_job"):
            return len(self._current())
        return replicas_of(self.service)

    def _completed(self) -> int:
        iteration = self.service.job_status.iteration.index
        return sum(
            1
            for task in self.tasks.values()
            if task.status.state == TaskState.TASK_STATE_COMPLETE and task.job_iteration.index == iteration
        )

    def _leftovers(self) -> bool:
        """True while tasks of removed slots still run (scaling down)."""
        if is_idle(self.service):
            states = range(TaskState.TASK_STATE_ASSIGNED, TaskState.TASK_STATE_RUNNING + 1)
            return any(task.status.state in states and self._node_is_up(task) for task in self.tasks.values())
        return any(
            task.desired_state == TaskState.TASK_STATE_REMOVE and task.status.state <= TaskState.TASK_STATE_RUNNING
            for task in self.tasks.values()
            if task.slot
        )

    def _node_is_up(self, task: Task) -> bool:
        node = self.nodes.get(task.node_id)
        return node is not None and node.status.state != NodeState.NODE_STATE_DOWN

    def _update_failure(self) -> str:
        status = self.service.update_status
        why = status.failure or status.message
        if status.state == UpdateStatus.STATE_ROLLBACK_COMPLETED and self._update_is_news and not self.rollback_wanted:
            return f"service rolled back: {why}"
        if status.state not in _PAUSED:
            return ""
        wanted = (task for task in self.tasks.values() if task.desired_state <= TaskState.TASK_STATE_RUNNING)
        if (
            self._update_is_news
            or self.service.gate.stage
            or any(is_outdated(self.service, task, self.nodes.get(task.node_id)) for task in wanted)
        ):
            return f"service {_PAUSED[status.state]} paused: {status.message if status.paused_by_user else why}"
        return ""

    def _task_failure(self) -> tuple[str, str]:
        """Why a slot will not get a running task, and the task that failed last."""
        restart = self.service.spec.task.restart
        tolerated = TOLERATED_FAILURES
        if restart.condition == RestartPolicy.CONDITION_NONE:
            tolerated = 1
        elif restart.max_attempts:
            tolerated = min(tolerated, restart.max_attempts + 1)
        for place, failed in sorted(self._failures.items()):
            if len(failed) >= tolerated and not self._is_converged_at(place):
                last = max(failed.values(), key=lambda task: task.meta.version.index)
                times = "once" if len(failed) == 1 else f"{len(failed)} times"
                where = f" (last on {self._hostname(last)})" if last.node_id else ""
                return f"task {self._task_name(last)} failed {times}{where}: {reason(last)}", last.id
        if not self.is_job and not is_idle(self.service):
            for task in given_up(self.service, self.tasks.values()):
                if self._node_counts(task):
                    return f"task {self._task_name(task)} has ended and will not be restarted: {reason(task)}", task.id
        return "", ""

    @property
    def _update_is_news(self) -> bool:
        return update_mark(self.service) != self.old_update

    def _is_converged_at(self, place: str) -> bool:
        task = self._current().get(place)
        return task is not None and self._counts(task)

    def _message(self) -> str:
        status = self.service.update_status
        if self.service.waits_for:
            return f"waits for {self.service.waits_for}"
        if self.service.gate.stage and self.updating:
            return status.message
        return f"rollback: {status.message}" if status.state == UpdateStatus.STATE_ROLLBACK_STARTED else ""

    def _task_name(self, task: Task) -> str:
        return f"{self.service.spec.annotations.name}.{task.slot or self._hostname(task)}"

    def _hostname(self, task: Task) -> str:
        node = self.nodes.get(task.node_id)
        return node.description.hostname if node is not None else task.node_id[:12]

    def _line(self, place: str, task: Task) -> TaskLine:
        state = short_name(task.status.state).lower()
        failed = self._failures.get(place, {})
        note = task.status.error
        if not note and task.status.state == TaskState.TASK_STATE_PENDING:
            note = task.status.message
        if not note and failed and not self._counts(task):
            last = max(failed.values(), key=lambda each: each.meta.version.index)
            note = f"{len(failed)} failed: {reason(last)}"
        if awaits_restart(task):
            state = "restarting"
        tenths = _STEPS.get(task.status.state, 0)
        if self._is_unconfirmed(task):
            state, tenths, note = "unconfirmed", tenths - 1, "its node has not confirmed that it still runs"
        name = str(task.slot) if task.slot else self._hostname(task)
        return TaskLine(name, state, tenths, self._hostname(task) if task.slot else "", note)


def reason(task: Task) -> str:
    """Why a task has ended, in one line."""
    status = task.status
    text = status.error or status.message
    if not text and status.container.exit_code:
        text = f"exit code {status.container.exit_code}"
    return " ".join(text.split()) or "no reason given"


def update_mark(service: Service) -> str:
    """Identifies an update."""
    status = service.update_status
    return f"{status.state} {status.started_at.ToNanoseconds()} {status.resumed_at.ToNanoseconds()}"


def _place(task: Task) -> str:
    return str(task.slot) if task.slot else task.node_id or task.id


def _order(item: tuple[str, Task]) -> tuple[int, str]:
    return item[1].slot, item[0]


def _rank(task: Task) -> tuple[bool, int, int]:
    """Live tasks before dead ones, then the newer spec, then the newer task."""
    return task.status.state <= TaskState.TASK_STATE_RUNNING, task.spec_version.index, task.meta.version.index
