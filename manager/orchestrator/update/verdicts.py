"""Evaluates the outcome of each slot of an update, using only the store. Pure.

A slot is judged by its first new task: the first task of the new version created since the update began. A task that
was lost or shut down before the end of the monitor time says nothing about the version. Its replacement is judged
instead, or the other slots if the restart policy allows no replacement. With the default monitor time, a crash of any
new task fails its slot, unless an earlier version has crashed after a similar run.
"""

import math
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from flota.manager.availability import is_given_up
from flota.manager.clock import seconds
from flota.manager.orchestrator.lost_nodes.replacing import lost_after
from flota.manager.orchestrator.restart import STOP_TIMEOUT, why_ended
from flota.manager.orchestrator.slots import Decision, Slot, World
from flota.manager.orchestrator.tasks import is_node_ready, must_leave
from flota.manager.orchestrator.update.plan import UpdatePlan
from flota.manager.volumes.placement.homes import homes_of
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.node_names import node_name
from flota.specs.rollout.lifecycle import (
    Phase,
    awaits_ports,
    classify,
    ended_by_itself,
    is_in_service,
    is_paced_by_ports,
    is_unschedulable,
    is_up,
    was_assigned,
)
from flota.specs.rollout.monitoring import Observation, Result, launched_at, monitor, ran_for, stopped_at
from flota.specs.rollout.slots import CLOSED_PORTS, RUN_ONCE, name_of
from flota.specs.rollout.updates import is_open, is_rolling_back
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import ended_as_expected, is_outdated, may_end, place_of, reason
from flota.specs.syntax.units import NANO, format_duration
from flota.v1.objects_pb2 import Node, Service, Task, VolumeMove
from flota.v1.task_states import is_presumed_lost, is_replica, is_terminal, is_wanted, short_name
from flota.v1.types_pb2 import TaskState, UpdateConfig
from flota.v1.volume_moves import is_moving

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


def usual_run(service: Service, tasks: Iterable[Task]) -> float:
    """Return `UpdatePlan.usual_run`. Runs that end after a number of requests vary, so half an earlier run suffices."""
    crashed = (task for task in tasks if is_terminal(task) and classify(task) is Phase.FAILED and is_replica(task))
    # A program does not kill itself by design.
    runs = (
        ran_for(task) or 0.0
        for task in crashed
        if task.status.container.exit_code != _KILLED and not _is_of_new_version(service, task)
    )
    return min((min(run / 2, _LONG_RUN) for run in runs if run >= STABLE_AFTER), default=math.inf)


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


def judge(service: Service, slot: Slot, plan: UpdatePlan, world: World, decision: Decision) -> Verdict | None:
    """Return the slot's current outcome, or None if it has no task that the update must monitor."""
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
    limit = plan.deadline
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


def in_words(verdict: Verdict, plan: UpdatePlan, world: World) -> str:
    """Return a human-readable description of a slot's failure."""
    task = verdict.task
    node = world.node(task.node_id)
    name = name_of(task, node)
    if task.slot and node is not None:
        name += f" on {node_name(node)}"
    if verdict.outcome is Outcome.LOST and (
        is_terminal(task) or node is None or is_node_ready(node) or is_given_up(node)
    ):
        return f"{name} {why_ended(task, node)}, and its restart policy allows no other"
    if classify(task) is Phase.PORTS_CLOSED:
        return f"{name} {CLOSED_PORTS}"
    if verdict.outcome is Outcome.FAILED:
        if task.status.state == TaskState.TASK_STATE_COMPLETE:
            text = f"{name} exited with status 0 within the monitor time"
            service = world.tables.services.get(task.service_id)
            if service is None or not may_end(service):
                # The remaining old tasks would fail the next attempt in the same way.
                has_more = any(map(is_in_service, world.tables.tasks.by("service", task.service_id)))
                return f"{text}; {RUN_ONCE}" + ", with --update-monitor 0" * has_more
            flag = "--rollback-monitor" if is_rolling_back(service) else "--update-monitor"
            return f"{text}, in place of a task that kept running; if it is meant to run once, set {flag} 0"
        return f"{name} {why_failed(task, node)}"
    if was_assigned(task) and not is_node_ready(node):
        return f"{name} is on a node that does not answer"
    if is_up(task):
        return f"{name} was not confirmed as running by its node"
    note = task.status.error or task.status.message
    if not was_assigned(task):
        return f"{name} found no node within {duration(plan.deadline)}: {note}"
    if awaits_ports(task):
        note += _way_forward(task, plan, world)
    return f"{name} did not start within {duration(plan.deadline)}: {short_name(task.status.state).lower()}, {note}"


def _way_forward(task: Task, plan: UpdatePlan, world: World) -> str:
    """A task that needs an old task's lock, or a peer of its own version, looks like a hung one. The user can tell."""
    tasks = list(filter(is_wanted, world.tables.tasks.by("service", task.service_id)))
    slots = len(set(map(place_of, filter(is_replica, tasks))))
    flags = "--update-order stop-first " * plan.start_first
    flags += f"--update-parallelism {slots} " * (slots > 1)
    if not (any(map(is_in_service, tasks)) and flags):
        return ""
    remedy = f"to go on: flota service update {flags}{task.service_annotations.name}"
    if plan.action == UpdateConfig.FAILURE_ACTION_ROLLBACK:
        remedy = f"repeat the change with {flags.strip()}"
    return f" (if it cannot listen until the old tasks have stopped, {remedy})"


def why_failed(task: Task, node: Node | None) -> str:
    """Describe the fault of a task that has failed the monitor time. The task may still run."""
    if ended_by_itself(task):
        return why_ended(task, node)
    if task.status.container.local_restarts:
        return task.status.message
    return f"failed: {reason(task)}" if classify(task) is Phase.UNHEALTHY else "failed its health check for a while"


def duration(time: float) -> str:
    """Format seconds in the duration syntax of command-line flags."""
    return format_duration(round(time * NANO))
