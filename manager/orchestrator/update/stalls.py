"""Determines why an update cannot start any slot, and how long it may wait before it fails. Pure."""

import math
from dataclasses import dataclass

from flota.manager.clocks.clock import seconds
from flota.manager.operations.updates.update_status import Cause, is_under_way
from flota.manager.orchestrator.model.decisions import Slot, World
from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.update.failure_messages import duration
from flota.manager.orchestrator.update.verdicts import deadline_while_unreachable
from flota.manager.store import tasks_of
from flota.specs.constraints import placement_selects
from flota.specs.defaults import mode_of
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import Phase, classify, is_started_and_healthy
from flota.specs.rollout.monitoring import stopped_at
from flota.specs.services.quorums import has_members
from flota.specs.task_states import ORCHESTRATED
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import Dependency, RolloutCause, UpdateStatus


@dataclass(frozen=True)
class Stall:
    """A blocked update. It fails with `reason` at `limit` seconds after the Unix time `since`."""

    reason: str
    since: float
    limit: float
    cause: Cause


def is_excluded(service: Service, slot: Slot, world: World) -> bool:
    """Whether the slot belongs to a global service whose current constraints or platforms exclude the slot's node."""
    node = world.node(slot.key) if isinstance(slot.key, str) else None
    return node is not None and not placement_selects(service.spec, node)


def stall_of(service: Service, live: list[Slot], to_do: list[Slot], plan: UpdatePlan, world: World) -> Stall | None:
    """Return the reason why the update cannot start any slot in `to_do`, or None if it can."""
    began = seconds(service.update_status.started_at)
    if mode_of(service.spec) == "global" and all(is_excluded(service, slot, world) for slot in live):
        reason = f"no node took a task of the new version within {duration(plan.deadline)}"
        return Stall(reason, began, plan.deadline, RolloutCause.ROLLOUT_CAUSE_NO_NODE)
    if not to_do:
        return None
    if world.held and service.update_status.state == UpdateStatus.STATE_UPDATING:
        return stall_for_others(service, plan, world)
    unreachable = [node for slot in to_do if (node := _unreachable_node(slot, world)) is not None]
    # A slot without a running task, or a quorum's member, counts against parallelism, and may block all other slots.
    is_quorum = has_members(service.spec)
    in_the_way = any(
        _unreachable_node(slot, world) and (is_quorum or not any(map(is_started_and_healthy, slot.live)))
        for slot in to_do
    )
    if len(unreachable) < len(to_do) and not in_the_way:
        return None
    since = max(began, *(seconds(node.status.since) for node in unreachable))
    name = node_name(unreachable[0])
    limit = deadline_while_unreachable(service, plan, world)
    reason = f"{name} did not answer within {duration(limit)}, and its task may still run"
    return Stall(reason, since, limit, RolloutCause.ROLLOUT_CAUSE_NODE_UNREACHABLE)


def stall_for_others(service: Service, plan: UpdatePlan, world: World) -> Stall:
    """Return the stall of an update that is waiting for its dependencies."""
    # A running job that the service depends on extends the default deadline, but not an explicit deadline.
    progress = _last_progress(service, world, with_jobs=not service.spec.update.HasField("deadline"))
    since = max(seconds(service.update_status.started_at), progress)
    reason = f"it waited {duration(plan.deadline)} for {world.held}"
    return Stall(reason, since, plan.deadline, RolloutCause.ROLLOUT_CAUSE_DEPENDENCY)


def _last_progress(service: Service, world: World, with_jobs: bool) -> float:
    """Return the Unix time of the last progress of the service's dependencies. Infinite while one is progressing.

    A dependency's update has its own deadline. A job counts as progressing while it runs, but not while it keeps
    failing.
    """
    last = 0.0
    for dependency in service.spec.depends_on:
        other = world.tables.services.by_name(dependency.service)
        if other is None:
            continue
        if is_under_way(other):
            return math.inf
        if dependency.condition != Dependency.CONDITION_COMPLETED or not with_jobs:
            continue
        if other.waits_for:
            last = max(last, _last_progress(other, world, with_jobs))
        for task in tasks_of(world.tables, other.id, ORCHESTRATED):
            if classify(task) is Phase.READY:
                return math.inf
            if not task.restarts.short_runs:
                last = max(last, stopped_at(task))
    return last


def _unreachable_node(slot: Slot, world: World) -> Node | None:
    nodes = (world.node(task.node_id) for task in slot.live)
    return next((node for node in nodes if node is not None and not is_node_ready(node)), None)
