"""Predicts the effects of rebooting or draining one node now. Changes nothing.

The node is marked in a transaction that is never committed. The orchestrator's rules then determine which tasks move,
and a separate scheduler instance places their replacements.
"""

import asyncio
import copy
from collections.abc import Iterator
from random import Random

from flota.manager.clocks.clock import Clock
from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.eligibility.nodes import is_available
from flota.manager.findings.reboots import checks
from flota.manager.findings.reboots.checks import Facts
from flota.manager.homes.placement import homes
from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.moves import relocation
from flota.manager.orchestrator.supervision import disruption
from flota.manager.orchestrator.supervision.relocation_policy import moves_before_reboot, starts_first
from flota.manager.scheduler.loop import Scheduler
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.manager.store import ReadTables, Store
from flota.manager.volumes.handover.groups import Group, groups_on
from flota.manager.volumes.moves import targets
from flota.manager.volumes.moves.decide import cause_of
from flota.specs.messages.diagnostics import Wording, setting, write_field
from flota.specs.nodes.node_names import node_name
from flota.specs.services.service_tasks import is_job
from flota.specs.task_states import is_one_off, is_replica, is_wanted
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.reboots_pb2 import MaintenancePlan, NodeReboot, PlannedTask
from flota.v1.types_pb2 import NodeAvailability, RestartPolicy, TaskState

_MOVES, _NO_ROOM = PlannedTask.OUTCOME_MOVES, PlannedTask.OUTCOME_NO_ROOM
_AWAY, _STOPS = PlannedTask.OUTCOME_AWAY, PlannedTask.OUTCOME_STOPS
_MAX_REASONS = 3


async def plan_reboot(store: Store, clock: Clock, node: Node, facts: Facts, *, unattended: bool) -> MaintenancePlan:
    """Plan a reboot. With `unattended`, it is refused if it causes downtime for a service that does not allow that."""
    plan = MaintenancePlan(
        refusal=checks.refusal(node, store, facts),
        waits=checks.waits(node, store, facts, clock.now()),
        quorum=str(checks.quorum_without(node, store, facts) or ""),
    )
    held = copy.deepcopy(node)
    held.reboot.phase, held.reboot.boot_id = NodeReboot.PHASE_MOVING, node.description.boot_id
    plan.tasks.extend(await _Forecast(store, clock, held, is_drain=False).tasks())
    plan.waits.extend(f"{task.name} finds {task.reason}" for task in plan.tasks if task.outcome == _NO_ROOM)
    write_field(plan, "refusal", plan.refusal or next(_harm(plan, node, store, unattended), ""))
    return plan


async def plan_drain(store: Store, clock: Clock, node: Node, facts: Facts) -> MaintenancePlan:
    """Plan a drain. A drain is never refused or delayed."""
    drained = copy.deepcopy(node)
    drained.spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN
    quorum = str(checks.quorum_without(node, store, facts) or "")
    return MaintenancePlan(quorum=quorum, tasks=await _Forecast(store, clock, drained, is_drain=True).tasks())


def _harm(plan: MaintenancePlan, node: Node, tables: ReadTables, unattended: bool) -> Iterator[Wording]:
    """Yield the reasons why tasks that stay on the node forbid the reboot."""
    for task in plan.tasks:
        service = tables.services.get(task.service_id)
        if service is None or is_job(service) or task.outcome not in (_AWAY, _STOPS):
            continue
        if task.outcome == _AWAY and node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE:
            if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_PAUSE:
                yield f"it is paused, so {task.name} would not start again: make it active first"
        elif unattended and not service.spec.allow_downtime and not _is_dispensable(task, service, node, tables):
            allowance = setting("--allow-downtime", "x-flota.allow_downtime")
            yield f"{task.name} would be down, and its service does not have " + allowance


def _is_dispensable(task: PlannedTask, service: Service, node: Node, tables: ReadTables) -> bool:
    """Whether the task will be restarted, and its service stays available in the meantime."""
    if task.outcome == _STOPS or task.volumes:
        return False
    return any(one.node_id != node.id for one in checks.ready_tasks(service, tables))


class _Forecast:
    """The outcome for each task of a node that is marked as drained, or as about to be rebooted."""

    def __init__(self, store: Store, clock: Clock, marked: Node, *, is_drain: bool) -> None:
        self._node, self._is_drain = marked, is_drain
        self._tables = store.trial()
        self._tables.update(marked)
        # A fixed seed breaks ties between nodes the same way each time.
        self._world = World(self._tables, clock.now(), Random(marked.id))
        self._scheduler = Scheduler(store, clock, self._world.rng, self._tables)

    async def tasks(self) -> list[PlannedTask]:
        snapshot = await self._scheduler.read_tables()
        groups = groups_on(self._node.id, self._tables) if self._is_drain else []
        groups = [group for group in groups if cause_of(group, self._tables) is not None]
        with_volumes = {task.id for group in groups for task in group.future}
        planned: dict[str, PlannedTask] = {}
        moving: dict[str, tuple[Service, Task]] = {}
        for service, task in checks.tasks_on(self._node, self._tables):
            if task.desired_state > TaskState.TASK_STATE_COMPLETE:
                continue
            one = planned[task.id] = PlannedTask(task_id=task.id, service_id=service.id, name=checks.short_name(task))
            if (stay := self._why_not_moved(service, task)) is not None:
                one.MergeFrom(stay)
                one.has_no_other_node = self._is_drain and not self._has_other_node(service)
                await asyncio.sleep(0)
            elif task.id not in with_volumes:
                moving[task.id] = service, task
        await self._place(moving, planned)
        for group in groups:
            outcome = self._move_volumes(group, snapshot)
            for task in group.future:
                if task.id in planned and not planned[task.id].outcome:
                    planned[task.id].MergeFrom(outcome)
            await asyncio.sleep(0)
        return list(planned.values())

    def _has_other_node(self, service: Service) -> bool:
        return any(eligible_nodes(service.spec, filter(is_available, self._tables.nodes), self._tables))

    def _why_not_moved(self, service: Service, task: Task) -> PlannedTask | None:
        if is_one_off(task) or is_job(service):
            reason = "it is interrupted" if self._is_drain else "the reboot waits for its end"
            if self._is_drain and not is_one_off(task):
                reason += f" unless it ends within {disruption.JOB_TIMEOUT / 60:g} minutes"
            return PlannedTask(outcome=_STOPS, reason=reason)
        if task.spec.restart.condition == RestartPolicy.CONDITION_NONE:
            return PlannedTask(outcome=_STOPS, reason="its restart condition is none")
        if not is_replica(task):
            return PlannedTask(outcome=_STOPS, reason="it belongs to an update")
        if not task.slot:
            return PlannedTask(outcome=_STOPS if self._is_drain else _AWAY, reason="its service is global")
        if self._is_drain or moves_before_reboot(service, task, self._node, self._tables):
            return None
        bindings = homes.bindings(task, self._tables)
        volumes = sorted({one.volume for one in bindings if not one.is_path})
        staying = f"volume {', '.join(volumes)}" if volumes else ", ".join(one.what for one in bindings)
        reason = f"{staying} stays on the node" if staying else "its placement allows no move"
        return PlannedTask(outcome=_AWAY, volumes=volumes, reason=reason)

    async def _place(self, moving: dict[str, tuple[Service, Task]], planned: dict[str, PlannedTask]) -> None:
        successors: dict[str, Task] = {}
        for service, task in moving.values():
            # A task that is being moved already has a replacement task.
            others = (one for one in self._world.in_slot(service.id, task.slot) if one.replaces == task.id)
            placed = next((one for one in others if one.moves and one.node_id and is_wanted(one)), None)
            if placed is not None and placed.node_id != self._node.id:
                planned[task.id].MergeFrom(_moves(service, targets.name_of(placed.node_id, self._tables)))
                continue
            [new] = relocation.begin(service, task, self._world, "", "").create
            new.status.state = TaskState.TASK_STATE_PENDING
            new.networks.extend(task.networks)
            successors[new.id] = new
            await asyncio.sleep(0)
        outcome = self._scheduler.decide(successors.values(), self._world.now)
        for new_id, info, *_ in outcome.placed:
            service, task = moving[successors[new_id].replaces]
            planned[task.id].MergeFrom(_moves(service, node_name(info.node)))
        for new_id, why in outcome.unplaced:
            unplaced = planned[successors[new_id].replaces]
            unplaced.outcome = _NO_ROOM
            write_field(unplaced, "reason", outcome.with_steps(new_id, why or unplaced.reason))

    def _move_volumes(self, group: Group, snapshot: NodeSnapshot) -> PlannedTask:
        """Choose a target node as volumes/moves/loop.py does, but without asking the nodes for their free space."""
        reasons = []
        for node in targets.in_order(group, snapshot, self._tables, self._world.now):
            if why := targets.misfit(group, node, snapshot, self._tables):
                reasons.append(f"{node_name(node)}: {why}")
                continue
            for task in group.future:
                if task.id:
                    snapshot.nodes.expect(f"after {task.id}", snapshot.nodes.nodes[node.id], snapshot.demand_of(task))
            reason = f"with volume {', '.join(group.names)}; it is down during the last pass"
            return PlannedTask(outcome=_MOVES, target=node_name(node), volumes=group.names, reason=reason)
        why = "; ".join(reasons[:_MAX_REASONS]) or "there is no other node"
        return PlannedTask(outcome=_NO_ROOM, volumes=group.names, reason=f"no suitable node ({why})")


def _moves(service: Service, target: str) -> PlannedTask:
    order = "the new task starts first" if starts_first(service) else "it stops before the new task starts"
    return PlannedTask(outcome=_MOVES, target=target, reason=order)
