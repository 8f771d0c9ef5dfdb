"""Evaluates the outcome of each slot of an update, using only the store. Pure.

A slot is judged by its first new task: the first task of the new version created since the update began. A task that
was lost or shut down before the end of the monitor time says nothing about the version. Its replacement is judged
instead, or the other slots if the restart policy allows no replacement. With the default monitor time, a crash of any
new task fails its slot, unless the last completed version has crashed after a similar run. A slot that served keeps
starting until a task of the new version serves, in any slot.
"""

import math
import signal
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement import maintenance
from flota.manager.homes.placement.homes import homes_of
from flota.manager.orchestrator.model.decisions import Decision, Slot, World
from flota.manager.orchestrator.model.tasks import is_node_ready, must_leave
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.supervision.lost_nodes.replacing import lost_after
from flota.manager.orchestrator.supervision.restart import STOP_TIMEOUT
from flota.manager.reports.availability import is_given_up
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.rollout.lifecycle import (
    Phase,
    awaits_ports,
    classify,
    ended_by_itself,
    is_paced_by_ports,
    is_unschedulable,
    was_assigned,
)
from flota.specs.rollout.monitoring import Observation, Result, launched_at, monitor, ran_for, stopped_at
from flota.specs.rollout.serving import (
    has_yet_to_serve,
    of_completed_version,
    ports_served_by_version,
    runs_without_serving,
)
from flota.specs.rollout.updates import is_open, is_rolling_back
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import ended_as_expected, is_outdated
from flota.specs.task_states import is_presumed_lost, is_replica, is_terminal, is_wanted
from flota.specs.volumes.volume_moves import is_moving
from flota.v1.objects_pb2 import Service, Task, VolumeMove
from flota.v1.types_pb2 import TaskState

# Seconds after an election during which no deadline expires, so that nodes can report what happened without a leader.
NEW_LEADER_GRACE = 15.0
# Seconds between checks of a task whose node is unreachable.
_RECHECK_INTERVAL = 1.0
# Seconds after which a run counts as long, however long those of earlier versions were.
_LONG_RUN = 60.0
_KILLED = 128 + signal.SIGKILL


class Outcome(Enum):
    """The state of a slot's first new task."""

    STARTING = auto()
    # The task is running, but the monitor time is not over or its node has not confirmed it yet.
    WATCHED = auto()
    PROVEN = auto()
    FAILED = auto()
    # The task was not scheduled, started or confirmed before the deadline.
    LATE = auto()
    # The task was lost with its node and cannot be replaced. AWAY means that the node may still return.
    AWAY = auto()
    LOST = auto()


@dataclass(frozen=True)
class Verdict:
    """A slot's outcome, and the task that determined it."""

    outcome: Outcome
    task: Task

    @property
    def is_bad(self) -> bool:
        return self.outcome in (Outcome.FAILED, Outcome.LATE)


def first_new_task(service: Service, slot: Sequence[Task], plan: UpdatePlan | None = None) -> Task | None:
    """Return the task that determines a slot's outcome in an unfinished update. `slot` is sorted oldest first."""
    if not is_open(service):
        return None
    began = seconds(service.update_status.started_at)
    new = [task for task in slot if seconds(task.meta.created_at) >= began and _is_of_new_version(service, task)]
    counted = [task for task in new if not _is_excused(service, task)]
    if len(counted) > 1 and (plan := plan or UpdatePlan.of(service)).strict:
        for task in counted:
            if classify(task) is not Phase.COMPLETED and _observe(service, task, plan, 0.0).result is Result.FAILED:
                return task
    return next(iter(counted or new[-1:]), None)


def may_have_exited_by_design(task: Task) -> bool:
    """Whether the task has exited after a long run. A program does not kill itself by design."""
    has_exited = is_terminal(task) and ended_by_itself(task) and task.status.container.exit_code != _KILLED
    return has_exited and (ran_for(task) or 0.0) >= STABLE_AFTER


def usual_run(service: Service, tasks: Collection[Task]) -> float:
    """Return `UpdatePlan.usual_run`. Runs that end after a number of requests vary, so half an earlier run suffices."""
    crashed = [task for task in tasks if may_have_exited_by_design(task) and classify(task) is Phase.FAILED]
    began = seconds(service.update_status.started_at)
    usual = [
        task
        for task in of_completed_version(service, crashed)
        if seconds(task.meta.created_at) < began or not _is_of_new_version(service, task)
    ]
    if is_rolling_back(service) and service.standing == Service.STANDING_PROVEN:
        # The restored version has completed its update too. Its later tasks may be those of a failed rollback.
        others = (task for task in tasks if task.spec_version == service.previous_spec_version)
        replaced_at = min((seconds(task.meta.created_at) for task in others), default=0.0)
        own = (task for task in crashed if _is_of_new_version(service, task))
        usual += [task for task in own if seconds(task.meta.created_at) < replaced_at]
    return min((min((ran_for(task) or 0.0) / 2, _LONG_RUN) for task in usual if is_replica(task)), default=math.inf)


def _observe(service: Service, task: Task, plan: UpdatePlan, now: float) -> Observation:
    strict = plan.strict and not (is_terminal(task) and (ran_for(task) or 0.0) >= plan.usual_run)
    return monitor(task, plan.monitor, now, strict=strict, since=seconds(service.update_status.retried_at))


def _is_of_new_version(service: Service, task: Task) -> bool:
    # Scaling in the middle of an update changes the spec version, too.
    same = task.spec_version == service.spec_version
    return same or (task.spec == service.spec.task and not is_outdated(service, task, None))


def _is_excused(service: Service, task: Task) -> bool:
    """Whether the task says nothing about its version: it was stopped or lost early, or a user has asked to retry."""
    if not ended_by_itself(task):
        return not task.proven and (is_terminal(task) or not is_wanted(task))
    return stopped_at(task) < seconds(service.update_status.retried_at) and not ended_as_expected(service, task)


def judge(
    service: Service, slots: Sequence[Slot], plan: UpdatePlan, world: World, decision: Decision
) -> Iterator[tuple[Slot, Verdict]]:
    """Yield the current outcome of each slot that has a task which the update must monitor."""

    @cache
    def served() -> set[int]:
        new = (task for slot in slots for task in slot.tasks if not world.is_outdated(service, task))
        return ports_served_by_version(service, new)

    for slot in slots:
        verdict = _judge_slot(service, slot, plan, world, decision)
        task = slot.live[-1]
        is_passing = verdict is None or verdict.outcome in (Outcome.WATCHED, Outcome.PROVEN)
        is_closed = is_passing and has_yet_to_serve(task) and not world.is_outdated(service, task)
        if is_closed and served().isdisjoint(task.served_ports):
            verdict = _until_served(service, slot, task, plan, world, decision) or verdict
        if verdict is not None:
            yield slot, verdict


def _until_served(
    service: Service, slot: Slot, task: Task, plan: UpdatePlan, world: World, decision: Decision
) -> Verdict | None:
    """Judge a task whose slot has served, while no task of its version has."""
    if awaits_ports(task):
        return _judge_task(service, slot, task, plan, world, decision)
    if not runs_without_serving(task):
        return None
    since = max(map(seconds, (task.running_since, task.released_at, service.update_status.started_at)))
    is_late = is_overdue(service, since, deadline_of(service, task, plan), world, decision)
    return Verdict(Outcome.LATE if is_late else Outcome.STARTING, task)


def deadline_of(service: Service, task: Task, plan: UpdatePlan) -> float:
    """Return the seconds that a task has to start. In a rollback, it has as long to listen as in an update."""
    if not is_rolling_back(service) or not (awaits_ports(task) or runs_without_serving(task)):
        return plan.deadline
    return max(plan.deadline, UpdatePlan.of(Service(spec=service.spec)).deadline)


def _judge_slot(service: Service, slot: Slot, plan: UpdatePlan, world: World, decision: Decision) -> Verdict | None:
    task = first_new_task(service, slot.tasks, plan)
    if task is not None and (verdict := _judge_task(service, slot, task, plan, world, decision)):
        return verdict
    if (task := _inherited_task(service, slot, plan, world)) is None:
        return None
    if is_terminal(task) and is_wanted(task):
        # Evaluate the replacement instead: the update may fix this failure, for example with new registry credentials.
        return Verdict(Outcome.STARTING, task)
    return _judge_task(service, slot, task, plan, world, decision)


def is_unproven(task: Task, period: float, at: float) -> bool:
    """Whether the task replaces another, and had not passed the monitor time at the Unix time `at`."""
    return bool(task.replaces) and monitor(task, period, at).result is not Result.PASSED


def _inherited_task(service: Service, slot: Slot, plan: UpdatePlan, world: World) -> Task | None:
    """Return the slot's up-to-date task from an earlier attempt, if the task had not yet passed the monitor time.

    The task counts as part of this update's first batch.
    """
    task, status = slot.live[0], service.update_status
    if len(slot.live) > 1 or not is_unproven(task, plan.monitor, seconds(status.started_at)):
        return None
    if is_rolling_back(service) or status.HasField("completed_at"):
        return None
    has_ended_since = ended_by_itself(task) and stopped_at(task) >= seconds(status.started_at)
    if task.moves or is_unschedulable(task) or not (is_wanted(task) or has_ended_since):
        return None
    return None if world.is_outdated(service, task) else task


def _judge_task(
    service: Service, slot: Slot, task: Task, plan: UpdatePlan, world: World, decision: Decision
) -> Verdict | None:
    if _is_excused(service, task):
        if is_wanted(task):
            # The task's replacement is about to be created.
            return Verdict(Outcome.STARTING, task)
        # An unwanted task remains in `slot.live` only if the restart policy allows no replacement.
        return _without_successor(service, task, plan, world, decision) if task in slot.live else None
    if proof := proof_of(service, task, plan, world, decision):
        return Verdict(proof, task)
    node = world.node(task.node_id)
    limit = deadline_of(service, task, plan)
    since = max(map(seconds, (task.meta.created_at, task.not_before, task.released_at, task.running_since)))
    if was_assigned(task) and not is_node_ready(node):
        limit = deadline_while_unreachable(service, plan, world)
        decision.wake(world.now + _RECHECK_INTERVAL)
    elif is_paced_by_ports(task):
        return Verdict(Outcome.STARTING, task)
    elif task.desired_state == TaskState.TASK_STATE_READY and not task.standby:
        # The time that the old task takes to stop does not count against the deadline.
        old = world.tables.tasks.get(task.replaces)
        if old is not None:
            since = max(since, seconds(old.meta.updated_at))
            if not is_terminal(old):
                limit += old.spec.container.stop_grace_period.seconds + STOP_TIMEOUT
    if was_assigned(task) and not _has_lost_task(slot, task, world):
        # The update may have skipped the slot for a long time, while it had no node.
        since = max(since, launched_at(task) if awaits_ports(task) else seconds(task.status.applied_at))
    if classify(task) is Phase.PORTS_CLOSED:
        # A server may close its port shortly before it exits by design, long after its start.
        since = max(since, seconds(task.status.applied_at))
    if task.desired_state == TaskState.TASK_STATE_READY:
        # A prepared task waits for the slowest node's download.
        since = max(since, seconds(service.update_status.prefetch.advanced_at))
    since = max(since, maintenance.held_until(task, world.tables, world.now))
    for home in homes_of(task, world.tables):
        # The time spent moving the task's volume does not count against the deadline.
        if is_moving(home):
            since = world.now
        elif home.move.phase in (VolumeMove.PHASE_ARRIVED, VolumeMove.PHASE_DONE):
            since = max(since, seconds(home.move.since))
    return Verdict(Outcome.LATE if is_overdue(service, since, limit, world, decision) else Outcome.STARTING, task)


def is_skippable(slot: Slot, verdict: Verdict, world: World) -> bool:
    """Whether the slot has no node for a reason unrelated to the update, so that other slots need not wait for it."""
    task = verdict.task
    is_unplaced = verdict.outcome in (Outcome.STARTING, Outcome.LATE) and slot.live == [task] and is_unschedulable(task)
    return is_unplaced and not _has_lost_task(slot, task, world)


def is_stranded(slot: Slot, verdict: Verdict, world: World) -> bool:
    """Whether the slot's new task finds no node, while its old task runs on only because a drain cannot move it."""
    task, others = verdict.task, slot.others(verdict.task)
    if verdict.outcome not in (Outcome.STARTING, Outcome.LATE) or not is_unschedulable(task) or task.room_after:
        return False
    return bool(others) and all(must_leave(world.node(old.node_id)) for old in others)


def _has_lost_task(slot: Slot, task: Task, world: World) -> bool:
    """Whether the update stopped a predecessor of `task` that could otherwise have kept running on its node."""
    if must_leave(world.node(task.former_node_id)):
        return False
    former = [other for other in slot.tasks if other is not task and other.node_id == task.former_node_id]
    # If the predecessor is no longer stored, assume that the update stopped it.
    return not former or not (ended_by_itself(former[-1]) or former[-1].evicted or former[-1].status.lost)


def _without_successor(service: Service, task: Task, plan: UpdatePlan, world: World, decision: Decision) -> Verdict:
    """Judge a lost task that has no replacement. A presumed-lost task resumes if its node returns in time."""
    node = world.node(task.node_id)
    if not is_presumed_lost(task) or is_terminal(task) or node is None or is_given_up(node):
        return Verdict(Outcome.LOST, task)
    since, limit = seconds(task.meta.updated_at), deadline_while_unreachable(service, plan, world)
    return Verdict(Outcome.LOST if is_overdue(service, since, limit, world, decision) else Outcome.AWAY, task)


def deadline_while_unreachable(service: Service, plan: UpdatePlan, world: World) -> float:
    """Return the deadline for a slot whose node is unreachable.

    The new version is not at fault, so a short deadline is extended to wait for the node or a replacement task, unless
    lost-after is never.
    """
    never = lost_after(service, world.cluster) == math.inf
    return plan.deadline if never else max(plan.deadline, UPDATE_DEADLINE_SECONDS)


def proof_of(service: Service, task: Task, plan: UpdatePlan, world: World, decision: Decision) -> Outcome | None:
    """Return the outcome of a task that has run. None while it starts, or while its node cannot vouch for it."""
    if ended_as_expected(service, task):
        return Outcome.PROVEN
    observation = _observe(service, task, plan, world.now)
    match observation.result:
        case Result.FAILED:
            return Outcome.FAILED
        case Result.UNKNOWN:
            return None
        case _ if classify(task) is Phase.PORTS_CLOSED and plan.monitor and (plan.strict or not task.proven):
            return None
        case Result.PASSED if task.proven or observation.until == math.inf:
            return Outcome.PROVEN
    if not is_node_ready(world.node(task.node_id)):
        return None
    until = max(observation.until, world.tables.waits_restart_at + plan.monitor)
    if plan.monitor:
        until = max(until, world.reported_by(task))
    if not decision.has_passed(until, world):
        return Outcome.WATCHED
    if not plan.monitor or decision.has_confirmation(task, until, world):
        return Outcome.PROVEN
    is_late = is_overdue(service, until, deadline_while_unreachable(service, plan, world), world, decision)
    return Outcome.LATE if is_late else Outcome.WATCHED


def is_overdue(service: Service, since: float, limit: float, world: World, decision: Decision) -> bool:
    """Whether `limit` seconds have passed since `since` or the last resume. If not, schedule a decision for then."""
    since = max(since, seconds(service.update_status.resumed_at), world.tables.waits_restart_at)
    return decision.has_passed(max(since + limit, world.leads_since + NEW_LEADER_GRACE), world)
