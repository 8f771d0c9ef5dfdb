"""Decides when a wait for several services is over: all have succeeded, one has failed, or the wait times out. Pure."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from flota.specs.incremental import Steps, at_once
from flota.specs.messages.diagnostics import Diagnostic, Wording, joined, read_field
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.specs.rollout import status
from flota.specs.services.convergence import Convergence, Progress
from flota.specs.syntax.units import NANO, format_duration
from flota.v1.rollouts_pb2 import Rollout

# Seconds without progress after which the observer is shown why a service is waiting.
_EXPLAIN_AFTER = 1.0
_SHORTEST_WAIT = 0.1


class Stuck(Exception):
    """The services will not converge; the message is for the user."""

    def __init__(self, reason: Wording, task_id: str = "", advice: Sequence[Wording] = ()) -> None:
        """`task_id` is the task whose logs may explain the failure. `advice` has hints for the user."""
        super().__init__(reason)
        self.task_id, self.advice = task_id, advice


class Observer(Protocol):
    """Receives the progress at each check."""

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None: ...

    def note(self, text: str) -> None: ...


def failure_of(convergence: Convergence, progress: Progress) -> Stuck:
    """Build the error for a service that has failed to converge."""
    name, task = convergence.service.spec.annotations.name, convergence.tasks.get(progress.failed_task_id)
    cause = diagnostic_of_status(task.status) if task is not None else Diagnostic()
    code = cause.code or read_field(convergence.rollout, "message").code or Reason.NOT_CONVERGING
    reason = Diagnostic(f"service {name} does not converge: ", code, {**cause.names, "name": name})
    reason += convergence.with_steps(progress.failure)
    return Stuck(reason, progress.failed_task_id, convergence.advice())


class Stability:
    """The state of one wait. The caller keeps `services` up to date, and calls `check` on changes and when `next_check`
    expires.
    """

    def __init__(
        self,
        services: Mapping[str, Convergence],
        now: float,
        stall_timeout: float | None,
        awaited: Collection[str] | None = None,
    ) -> None:
        """The wait fails after `stall_timeout` seconds without progress, plus expected pauses. None means no limit.

        The wait is over when the services in `awaited` (ids, by default all) are stable. Progress of the other services
        only resets the timeout.
        """
        self._services, self._stall_timeout = services, stall_timeout
        self._awaited = services.keys() if awaited is None else awaited
        # By service id: the result of the last `observe`.
        self.progress: dict[str, Progress] = {}
        # By service id: the leader's timestamp of the last progress, and the local time at which it was observed.
        self._moved: dict[str, tuple[float, float]] = {}
        self._began = self._now = now

    @property
    def counting_down(self) -> bool:
        """Whether any service has all its tasks ready, but is still within its monitor time."""
        return any(map(self._seconds_left, self.progress))

    @property
    def stalled_since(self) -> float:
        """The time from which the stall timeout is measured. It may be in the future."""
        rollouts = [each.rollout for each in self._services.values()]
        if any(rollout.working for rollout in rollouts):
            return math.inf
        pause = max((rollout.expected_pause.ToNanoseconds() / NANO for rollout in rollouts), default=0.0)
        return max([self._began, *(seen for _, seen in self._moved.values())]) + pause

    def next_check(self, now: float) -> float | None:
        """Seconds until a time limit must be checked; None = no limit is pending."""
        dues = [self._now + left for left in map(self._seconds_left, self.progress) if left]
        dues += [at for id in self._unfinished() if (at := self._moved[id][1] + _EXPLAIN_AFTER) > self._now]
        if (deadline := self._deadline()) < math.inf:
            dues.append(max(now + _SHORTEST_WAIT, deadline))
        return max(0.0, min(dues) - now) if dues else None

    def check(self, now: float, observer: Observer | None = None) -> bool:
        """Whether all services are stable according to their last reports (see `to_confirm`). Raises Stuck."""
        at_once(self.observe(now, observer))
        return self.is_over()

    def observe(self, now: float, observer: Observer | None = None) -> Steps[None]:
        """Refresh the progress of each service, and show it to `observer`."""
        self._now = now
        for id, convergence in self._services.items():
            was_working = convergence.rollout.working
            self.progress[id] = yield from convergence.progress_in_steps(now, lines=observer is not None)
            stamp = status.seconds_of(convergence.rollout.last_progress_at)
            if was_working or id not in self._moved or stamp != self._moved[id][0]:
                self._moved[id] = stamp, now
            if observer is not None:
                self._show(id, observer)
            yield

    def is_over(self) -> bool:
        """Whether the last `observe` found the awaited services stable. Raises Stuck."""
        for id in self._awaited:
            if self.progress[id].failure:
                raise failure_of(self._services[id], self.progress[id])
        left = self._unfinished()
        if left and self._stall_timeout is not None and self._now >= self._deadline():
            raise self.timed_out(left)
        return not left and not any(map(self._seconds_left, self._awaited))

    def timed_out(self, ids: Sequence[str]) -> Stuck:
        """Build the error for a wait that has timed out because of these services."""
        reasons = joined(map(self._standing, ids))
        since = format_duration(round((self._stall_timeout or 0.0) * NANO))
        advice = [line for id in ids for line in self._services[id].placement_advice()]
        return Stuck(f"timed out after {since} without progress: " + reasons, advice=advice)

    def _standing(self, id: str) -> Diagnostic:
        convergence = self._services[id]
        return convergence.with_steps(f"service {self._name(id)}: {convergence.standing(self.progress[id])}")

    def to_confirm(self) -> list[str]:
        """The tasks that their nodes have to confirm as running before the wait reports success."""
        return [task_id for id in self._awaited for task_id in self._services[id].to_confirm()]

    def doubt(self, task_ids: Collection[str]) -> None:
        """Mark tasks as unconfirmed. Their services do not converge until the tasks are confirmed or replaced."""
        for convergence in self._services.values():
            convergence.doubted |= convergence.tasks.keys() & task_ids

    def _unfinished(self) -> list[str]:
        return [id for id in self._awaited if id in self.progress and not self.progress[id].converged]

    def _seconds_left(self, id: str) -> float:
        return self._services[id].seconds_left(self._now) if self.progress[id].converged else 0.0

    def _deadline(self) -> float:
        services = [self._services[id] for id in self._unfinished()]
        # A release command that has a node, and a canary, have deadlines of their own.
        placed = (each.service for each in services if not status.awaits_node_for_command(each.rollout))
        is_at_gate = any(service.gate.stage and status.is_updating(service) for service in placed)
        if self._stall_timeout is None or is_at_gate or not services:
            return math.inf
        return self.stalled_since + self._stall_timeout

    def _name(self, id: str) -> str:
        return self._services[id].service.spec.annotations.name

    def _show(self, id: str, observer: Observer) -> None:
        progress, rollout = self.progress[id], self._services[id].rollout
        if progress.converged and rollout.phase == Rollout.PHASE_SUCCEEDED and rollout.cause:
            observer.note(f"{self._name(id)}: {rollout.message}")
            return
        is_waiting = rollout.phase == Rollout.PHASE_BLOCKED or self._now >= self._moved[id][1] + _EXPLAIN_AFTER
        if is_waiting and rollout.message and not progress.converged and not progress.failure:
            convergence = self._services[id]
            progress = replace(progress, message=convergence.waits_for(), is_stalled=True, hint=convergence.hint())
        observer.show(self._name(id), progress, self._seconds_left(id) if progress.converged else None)
        if is_waiting:
            for line in self._services[id].placement_advice():
                observer.note(line)
