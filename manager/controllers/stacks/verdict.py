"""Judges the services of a release during one wait, and names the event for its state machine. Pure."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from flota.manager.controllers.stacks.members import is_reverted
from flota.manager.orchestrator.dependencies import stopped_dependency
from flota.manager.orchestrator.rollout import gate_status
from flota.manager.orchestrator.update import update_status
from flota.manager.store import ReadTables, tasks_of
from flota.specs.services.convergence import Convergence, Goal
from flota.specs.services.hooks import has_release_task
from flota.specs.services.service_tasks import is_job, is_scheduled
from flota.specs.services.stability import Stability, Stuck
from flota.specs.stack_releases import Event
from flota.v1.objects_pb2 import Service, Task
from flota.v1.releases_pb2 import Gate
from flota.v1.stack_pb2 import Release
from flota.v1.task_states import ORCHESTRATED, is_release
from flota.v1.types_pb2 import TaskState

# Seconds without progress, beyond an update's own delays, after which a newer commit may supersede a release.
STUCK_TIMEOUT = 20.0


@dataclass(frozen=True)
class Wait:
    """What a release waits for. All keys are ids of services."""

    goals: Mapping[str, Goal] = field(default_factory=dict)
    # The services that have to pass `stage` of their gates.
    gates: Collection[str] = ()
    stage: "Gate.Stage.ValueType" = Gate.STAGE_OPEN
    # The members whose failure ends the wait, whether or not it is for them.
    judged: Mapping[str, Release.Member] = field(default_factory=dict)
    # False if the release cannot be held any longer, so that a paused update is a failure.
    can_hold: bool = True


class Observation(NamedTuple):
    """The event, and for a hold its reason and what a user can do."""

    event: Event
    reason: str = ""
    advice: tuple[str, ...] = ()


class Failure(Stuck):
    """A service has failed the release."""

    def __init__(self, stuck: Stuck, service_id: str, *, is_final: bool = False, is_reverted: bool = False) -> None:
        """`is_final` says that the service no longer has the release's spec, so the release cannot continue."""
        super().__init__(str(stuck), stuck.task_id, stuck.advice)
        self.service_id, self.is_final, self.is_reverted = service_id, is_final or is_reverted, is_reverted


class Judge:
    """The caller keeps `services` up to date, and calls `check` after changes and after `next_check`."""

    def __init__(
        self, tables: ReadTables, wait: Wait, services: Mapping[str, Convergence], now: float, timeout: float | None
    ) -> None:
        """The wait fails after `timeout` seconds without progress."""
        self._tables, self._wait, self._services, self._timeout = tables, wait, services, timeout
        self._awaited = {id: services[id] for id in wait.goals}
        self.stability = Stability(self._awaited, now, timeout)
        self._is_held = False
        self._snapshot: object = None
        self._moved_at = self._stuck_at = now

    def next_check(self, now: float) -> float | None:
        """Seconds until a time limit has to be checked; None if there is none."""
        if self._is_held:
            return None
        limits = [self._stuck_at, *([self._moved_at + self._timeout] if self._timeout and self._wait.gates else [])]
        delays = [self.stability.next_check(now), *(at - now for at in limits if at > now)]
        return min((delay for delay in delays if delay is not None), default=None)

    def check(self, now: float) -> Observation | None:
        """None when the wait is over. Raises Failure."""
        services = [each.service for each in self._services.values()]
        self._check_members()
        hold = next(filter(None, map(self._hold_by, self._services.values())), None)
        if self._is_held and hold is None:
            # The time of a hold counts towards no timeout.
            self.stability, self._snapshot = Stability(self._awaited, now, self._timeout), None
        self._is_held = hold is not None
        if hold is None and self._is_stable(now) and all(map(self._has_passed, self._wait.gates)):
            return None
        if any(map(self._runs_command, services)):
            return Observation(Event.COMMAND)
        if hold is not None:
            return hold
        if canaries := [service for service in services if service.gate.stage == Gate.STAGE_CANARY]:
            return next(filter(None, map(_manual_step, canaries)), Observation(Event.CANARY))
        return Observation(Event.NO_PROGRESS if self._is_stuck(now) else Event.PROGRESS)

    def _check_members(self) -> None:
        for id, member in self._wait.judged.items():
            convergence = self._services[id]
            status, prefix = convergence.service.update_status, f"service {member.name} does not converge"
            if not member.restored and is_reverted(member, convergence.service):
                reason = f"{prefix}: service rolled back: {status.failure or 'a user has aborted its update'}"
                raise Failure(Stuck(reason, status.failed_task_id), id, is_reverted=True)
            if self._hold_by(convergence) is None and (progress := convergence.progress(lines=False)).failure:
                raise Failure(Stuck(f"{prefix}: {progress.failure}", progress.failed_task_id, convergence.advice()), id)

    def _hold_by(self, convergence: Convergence) -> Observation | None:
        service, name = convergence.service, convergence.service.spec.annotations.name
        if not self._wait.can_hold:
            return None
        if service.spec.stopped and service.id in self._wait.gates and not self._has_passed(service.id):
            reason = f"service {name} is stopped, so its release command has not run"
            return Observation(Event.HOLD, reason, (f"To run it: flota service start {name}",))
        if service.id in self._wait.judged and (stopped := stopped_dependency(service, self._tables)):
            reason = f"service {name} waits for service {stopped}, which is stopped"
            return Observation(Event.HOLD, reason, (f"To continue: flota service start {stopped}",))
        if service.id in self._wait.judged and update_status.awaits_user(service) and not service.spec.stopped:
            status = service.update_status
            reason = f"service {name}: update paused: {status.message if status.paused_by_user else status.failure}"
            return Observation(Event.HOLD, reason, tuple(convergence.advice()))
        return None

    def _is_stable(self, now: float) -> bool:
        try:
            return self.stability.check(now)
        except Stuck as stuck:
            progress = {id: each.progress(lines=False) for id, each in self._awaited.items()}
            worst = max(progress, key=lambda id: (bool(progress[id].failure), not progress[id].converged))
            raise Failure(stuck, worst) from None

    def _has_passed(self, id: str) -> bool:
        service = self._services[id].service
        if self._wait.stage == Gate.STAGE_RELEASE:
            return service.gate.stage != Gate.STAGE_RELEASE
        # A stopped service gets no requests to judge.
        return service.spec.stopped or gate_status.has_passed_canary(service)

    def _runs_command(self, service: Service) -> bool:
        is_one_time_job = is_job(service) and not is_scheduled(service)
        if not is_one_time_job and not has_release_task(service.spec):
            return False
        tasks = tasks_of(self._tables, service.id, ORCHESTRATED)
        return any(_is_on_a_node(task) and (is_one_time_job or is_release(task)) for task in tasks)

    def _is_stuck(self, now: float) -> bool:
        """Raises Failure if a wait for gates has timed out; `Stability` watches the other waits."""
        snapshot = [
            (
                each.service.gate.stage,
                each.service.gate.attempt,
                [(id, one.status.state) for id, one in each.tasks.items()],
            )
            for each in self._services.values()
        ]
        if snapshot != self._snapshot:
            self._snapshot, self._moved_at = snapshot, now
        pauses = (each.pause for each in self._services.values() if not each.service.gate.stage)
        self._stuck_at = self._moved_at + STUCK_TIMEOUT + max(pauses, default=0.0)
        for id in self._wait.gates if self._timeout and now >= self._moved_at + self._timeout else ():
            service = self._services[id].service
            # The gate of a service that has begun its update has deadlines of its own.
            if not self._has_passed(id) and not update_status.is_under_way(service):
                raise Failure(Stuck(f"service {service.spec.annotations.name} waits for {service.waits_for}"), id)
        return now >= self._stuck_at and not self.stability.counting_down


def _is_on_a_node(task: Task) -> bool:
    is_wanted = task.desired_state in (TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE)
    return is_wanted and TaskState.TASK_STATE_ASSIGNED <= task.status.state <= TaskState.TASK_STATE_RUNNING


def _manual_step(service: Service) -> Observation | None:
    """A hold without advice: the client keeps waiting, because the canary is still being judged."""
    steps, gate = service.spec.canary.steps, service.gate
    if gate.step >= len(steps) or steps[gate.step].duration.ToNanoseconds() or not gate.HasField("counted_since"):
        return None
    return Observation(Event.HOLD, f"the canary of service {service.spec.annotations.name} runs until it is promoted")
