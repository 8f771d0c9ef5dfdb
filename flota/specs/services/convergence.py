"""Converts the rollout that the leader has stored into the progress shown while waiting for a service."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import chain

from flota.specs.findings import Finding
from flota.specs.incremental import Steps, at_once, select
from flota.specs.messages.diagnostics import Diagnostic, Wording, quoting, read_field, read_list
from flota.specs.messages.wording import readable
from flota.specs.rollout import status, updates
from flota.specs.rollout.lifecycle import awaits_ports, is_unschedulable
from flota.specs.rollout.port_hints import port_hint
from flota.specs.rollout.slots import Goal as Goal
from flota.specs.rollout.slots import (
    Nodes,
    Slot,
    Survey,
    has_closed_ports,
    host_of,
    is_global,
    is_met,
    meets,
    state_word,
    survey_in_steps,
    way_back,
)
from flota.specs.services.service_tasks import is_idle, is_job, is_scheduled, reason
from flota.specs.services.task_warnings import (
    about_closed_ports,
    about_killed,
    about_placement,
    was_killed,
)
from flota.specs.task_states import is_release, is_terminal, is_wanted
from flota.specs.volumes.left_files import about_left_files
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.types_pb2 import RolloutCause, TaskState

# Seconds that the countdown shows until the leader has stored the end of the monitor time.
_LAST_MOMENT = 0.1
_ABORTED = Rollout(
    phase=Rollout.PHASE_FAILED,
    cause=RolloutCause.ROLLOUT_CAUSE_ROLLED_BACK,
    message="service rolled back: its update was aborted",
)
# The length of the progress bar for each task state, in tenths.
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


@dataclass(frozen=True)
class TaskLine:
    """The progress line of one slot (or one node, for a global service)."""

    place: str
    state: str
    tenths: int
    node: str
    note: str
    # The last error, if the note reports earlier failures.
    last_error: str = ""

    @property
    def cause(self) -> str:
        """The note without its count of failures."""
        return readable(self.last_error or self.note)


@dataclass(frozen=True)
class Progress:
    """A service's progress towards its goal."""

    done: int
    wanted: int
    word: str
    lines: tuple[TaskLine, ...]
    converged: bool
    # The reason why the wait has failed. Empty while the service may still converge.
    failure: str
    # A message that tells the user what the service is waiting for.
    message: str
    # The task whose logs may explain the failure.
    failed_task_id: str = ""
    # The message explains why there is no progress.
    is_stalled: bool = False
    # The remark on ports that the leader has added to the message. A display shows it once.
    hint: str = ""


@dataclass
class Convergence:
    """Tracks the convergence of one service. The caller keeps its objects up to date and calls `progress()`."""

    service: Service
    # Ids of tasks that had terminated before the wait. Only a newer failure counts as a crash loop.
    old_failures: set[str] = field(default_factory=set)
    # The `update_mark` when the wait began. The result of an update that had ended by then is ignored.
    old_update: str = ""
    # The user requested the rollback; any other rollback is a failure.
    rollback_wanted: bool = False
    goal: Goal = Goal.STABLE
    tasks: dict[str, Task] = field(default_factory=dict)
    nodes: Nodes = field(default_factory=dict[str, Node])
    # The leader's verdict. Tasks and nodes only supply details, and the conditions of `depends_on`.
    stored: Rollout = field(default_factory=Rollout)
    # Ids of tasks that their nodes did not confirm as running in time. They count as not ready until confirmed.
    doubted: set[str] = field(default_factory=set)
    # The rollout used by the last call of `progress`.
    rollout: Rollout = field(default_factory=Rollout)
    # The caller asserts that only `observe_task` has changed this object's inputs since the last call of `progress`.
    # That call's results then hold for all other slots, so that a wait is linear in the number of changes.
    only_tasks_changed: bool = False
    _changed: list[Task] = field(default_factory=list)
    _survey: Survey = field(default_factory=lambda: Survey([], 0, []))
    # By place: the surveyed slots, their lines, and the places that have reached the goal.
    _slots: dict[str, Slot] = field(default_factory=dict)
    _lines: dict[str, TaskLine] = field(default_factory=dict)
    _done: set[str] = field(default_factory=set)
    # When the monitor time is expected to end, on the caller's clock.
    _stable_at: float = 0.0
    # The ids of the tasks that were last seen stopping, and the tasks that were killed during the wait.
    _stopping: set[str] = field(default_factory=set)
    _killed: list[Task] = field(default_factory=list)

    def remember_history(self, tasks: Iterable[Task]) -> None:
        """Ignore tasks that have already failed."""
        self.old_failures |= {task.id for task in tasks if is_terminal(task)}

    def observe_task(self, task: Task, removed: bool = False) -> None:
        """Record that a task was created, updated or removed."""
        if self.only_tasks_changed:
            self._changed.append(task)
        if removed:
            self.tasks.pop(task.id, None)
        else:
            self.tasks[task.id] = task

    def progress(self, now: float = 0.0, *, lines: bool = True) -> Progress:
        """Return the current progress. If `lines` is false, omit the per-task lines."""
        return at_once(self.progress_in_steps(now, lines=lines))

    def progress_in_steps(self, now: float = 0.0, *, lines: bool = True) -> Steps[Progress]:
        """Like `progress`, but yields so as not to block a manager's event loop."""
        yield from self._resurvey(lines)
        service, found = self.service, self._survey
        done, wanted = len(self._done), found.desired
        rollout = self._verdict()
        if rollout.stable_at != self.rollout.stable_at:
            self._stable_at = now + status.monitor_time(service)
        self.rollout = rollout
        is_replicated_job = service.spec.HasField("replicated_job") or is_scheduled(service)
        # The leader stores a rollout shortly after the tasks, so it may still count a task that has just failed.
        is_doubted = done < rollout.ready or bool(self.doubted and any(map(self._is_unconfirmed, found.slots)))
        converged = status.is_converged(rollout) and not is_doubted
        if self.goal is not Goal.STABLE and not is_idle(service) and not is_scheduled(service):
            lacks_completions = self.goal is Goal.COMPLETED and done < wanted
            converged = not lacks_completions and is_met(service, found, self.goal)
            wanted = min(1, wanted) if is_job(service) and self.goal is not Goal.COMPLETED else wanted
        is_by_update = updates.is_paused(service) or rollout.cause == RolloutCause.ROLLOUT_CAUSE_ROLLED_BACK
        failure = rollout.message if self._has_failed() and (is_by_update or not converged) else ""
        return Progress(
            done,
            wanted,
            "job tasks" if is_replicated_job and not is_idle(service) else "tasks",
            tuple(map(self._lines.__getitem__, sorted(self._lines))) if lines else (),
            converged and not failure,
            failure,
            self._message(),
            rollout.failed_task_id,
        )

    def _resurvey(self, lines: bool) -> Steps[None]:
        """Survey the slots that may have changed."""
        service, changed, self._changed = self.service, self._changed, []
        # The survey of a global service depends on all of its tasks.
        if self.only_tasks_changed and not is_global(service):
            places = set(map(_place, changed))
            former = (task for place in places if place in self._slots for task in self._slots[place].history)
            ids = dict.fromkeys(task.id for task in chain(former, changed))
        else:
            self._slots, self._lines, self._done = {}, {}, set()
            places, ids = set(), dict.fromkeys(chain(self.tasks, self._stopping))
        tasks = list(filter(None, map(self.tasks.get, ids)))
        yield from self._note_kills(ids, tasks)
        part = Survey([], 0, []) if is_scheduled(service) else (yield from survey_in_steps(service, tasks, self.nodes))
        slots = {_place(slot.task): slot for slot in part.slots}
        for place in places - slots.keys():
            self._slots.pop(place, None)
            self._lines.pop(place, None)
        self._slots |= slots
        self._lines |= {place: self._line(slot) for place, slot in slots.items()} if lines else {}
        self._done -= places
        self._done.update(place for place, slot in slots.items() if self._is_done(slot))
        self._survey = replace(part, slots=list(self._slots.values()))

    def _is_done(self, slot: Slot) -> bool:
        if self.goal is Goal.STABLE:
            return slot.phase == Rollout.PHASE_SUCCEEDED
        return meets(self.service, slot, self.goal)

    def _note_kills(self, ids: Iterable[str], tasks: list[Task]) -> Steps[None]:
        """Look at the tasks with these ids, of which `tasks` still exist."""
        self._killed += (task for task in tasks if task.id in self._stopping and was_killed(task))
        stopping = yield from select(tasks, lambda task: not is_wanted(task) and not is_terminal(task))
        self._stopping.difference_update(ids)
        self._stopping.update(task.id for task in stopping)

    def _verdict(self) -> Rollout:
        """Return the part of the stored rollout that concerns this wait."""
        service = self.service
        if not status.is_about(self.stored, service):
            return Rollout(phase=Rollout.PHASE_PROGRESSING)
        is_unwanted = updates.is_paused(service) or (updates.is_rolled_back(service) and not self.rollback_wanted)
        if not (is_unwanted and self._update_is_news):
            return status.apart_from_update(self.stored)
        # Another user's rollback is a success for the leader, but has undone the awaited change.
        return self.stored if updates.is_unsuccessful(service) else _ABORTED

    def _has_failed(self) -> bool:
        rollout = self.rollout
        if rollout.cause == RolloutCause.ROLLOUT_CAUSE_CRASH_LOOP:
            return rollout.failed_task_id not in self.old_failures
        is_paused = rollout.phase == Rollout.PHASE_BLOCKED and updates.is_paused(self.service)
        return is_paused or rollout.phase == Rollout.PHASE_FAILED

    def seconds_left(self, now: float) -> float:
        """Return the remaining monitor time of a converged service, in seconds on the caller's clock."""
        if self.goal is not Goal.STABLE or not status.is_monitoring(self.rollout):
            return 0.0
        return max(_LAST_MOMENT, self._stable_at - now)

    def standing(self, progress: Progress) -> str:
        """Describe the progress: the number of ready tasks, and the state of the first task that is not running."""
        text = self._count(progress)
        if self.rollout.cause == RolloutCause.ROLLOUT_CAUSE_AVAILABILITY and len(self._survey.slots) > progress.wanted:
            # The message of a blocked scale-down names the task that is not ready, and the way on.
            return f"{text}, {self.rollout.message}"
        if status.awaits_node_for_command(self.rollout):
            return self.rollout.message
        for line in (self._line(self._slots[place]) for place in sorted(self._slots)):
            if line.tenths < _STEPS[TaskState.TASK_STATE_RUNNING]:
                note = f": {line.note}" if line.note else ""
                return f"{text}, {self.service.spec.annotations.name}.{line.place} is {line.state}{note}"
        return f"{text}, {self.waits_for()}" if self.rollout.message else text

    def waits_for(self) -> str:
        """Return the rollout's message without the way back, which the end of a failed wait names."""
        return self.rollout.message.replace(way_back(self.service), "")

    def hint(self) -> str:
        """Return the remark on a task's ports that the rollout's message has, if any."""
        return str(self._hint())

    def _hint(self) -> Wording:
        waiting = (slot for slot in self._survey.slots if awaits_ports(slot.task) or has_closed_ports(slot.task))
        hints = (port_hint(slot.task, slot.history) for slot in waiting)
        return next((hint for hint in hints if hint and str(hint) in self.rollout.message), "")

    def with_steps(self, text: str) -> Diagnostic:
        """Return the record of a text that may quote the rollout's message, with or without the way back."""
        message = read_field(self.rollout, "message")
        shorter = message.edited(lambda part: part.replace(way_back(self.service), ""))
        # The message has no record if it quotes output, or was stored before 0.12.0.
        return quoting(text, message, shorter, self._hint())

    def _count(self, progress: Progress) -> str:
        state = "ready" if self.goal is Goal.STABLE else self.goal.value
        if self.goal is Goal.STABLE and is_job(self.service):
            state = Goal.COMPLETED.value
        if progress.done > progress.wanted:
            return f"{progress.done - progress.wanted} of {progress.done} {progress.word} have yet to be removed"
        return f"{progress.done} of {progress.wanted} {progress.word} are {state}"

    def to_confirm(self) -> list[str]:
        """Return the ids of tasks to confirm with their nodes. A stored RUNNING state may be stale."""
        if self.goal is not Goal.STABLE or not status.monitor_time(self.service):
            return []
        ready = (slot.task for slot in self._survey.slots if slot.phase == Rollout.PHASE_SUCCEEDED)
        return [task.id for task in ready if not is_terminal(task) and task.id not in self.doubted]

    def warnings(self) -> list[str]:
        """Return warnings about what a successful wait has skipped, and about programs that misbehaved."""
        texts: list[Wording] = [*read_list(self.rollout, "skipped"), *about_killed(self._killed, self.nodes)]
        if self.goal is Goal.STABLE and self.rollout.phase == Rollout.PHASE_SUCCEEDED:
            texts += about_closed_ports(self.service, self._survey.slots, self.nodes)
        for task in filter(is_release, self.tasks.values()):
            if task.spec_version == self.service.spec_version:
                texts += about_left_files(task)
        return [Finding(f"service {self.service.spec.annotations.name}: " + text) for text in texts]

    def placement_advice(self) -> list[str]:
        """Return a hint if a task finds no node: what it asks for, and the command that explains each node."""
        unplaced = (slot.task for slot in self._survey.slots if slot.cause == RolloutCause.ROLLOUT_CAUSE_NO_NODE)
        if status.awaits_node_for_command(self.rollout):
            unplaced = (task for task in self.tasks.values() if is_release(task) and is_unschedulable(task))
        task = next(unplaced, None)
        return [] if task is None else [about_placement(self.service, task)]

    def advice(self) -> list[Diagnostic]:
        """Return hints, each ending with a command, on how to proceed after a failure."""
        was_asked_for = self.rollback_wanted and updates.is_rolled_back(self.service)
        applies = updates.is_paused(self.service) or (self._update_is_news and not was_asked_for)
        return updates.advice(self.service) if applies else []

    @property
    def _update_is_news(self) -> bool:
        return updates.update_mark(self.service) != self.old_update

    def _is_unconfirmed(self, slot: Slot) -> bool:
        task = slot.task
        is_open = task.id in self.doubted and task.HasField("confirmation_asked_at")
        return is_open and slot.phase == Rollout.PHASE_SUCCEEDED and not is_terminal(task)

    def _message(self) -> str:
        """Return the message to show immediately. `Stability` shows other messages only once progress stalls."""
        rollout, service = self.rollout, self.service
        is_at_gate = bool(service.gate.stage) and status.is_updating(service)
        if service.waits_for or is_at_gate or (status.is_converged(rollout) and not rollout.cause):
            return rollout.message
        is_rolling_back = updates.is_rolling_back(service) and updates.is_under_way(service)
        return f"rollback: {service.update_status.message}" if is_rolling_back else ""

    def _line(self, slot: Slot) -> TaskLine:
        task = slot.task
        state, tenths, note = state_word(task), _STEPS.get(task.status.state, 0), task.status.error
        if not note and task.status.state == TaskState.TASK_STATE_PENDING:
            note = task.status.message
        last_error = ""
        if not note and slot.failures and slot.failed is not None and slot.failed.id not in self.old_failures:
            last_error = reason(slot.failed)
            note = f"{slot.failures} failed: {last_error}"
        if self._is_unconfirmed(slot):
            state, tenths, note = "unconfirmed", tenths - 1, "its node has not confirmed that it still runs"
            last_error = ""
        host = host_of(task, slot.node)
        return TaskLine(str(task.slot or host), state, tenths, host if task.slot else "", note, last_error)


def _place(task: Task) -> str:
    """Return a key for the task's slot, or for its node if it has none, that sorts slots by number."""
    return f"{task.slot:020}{'' if task.slot else task.node_id}"
