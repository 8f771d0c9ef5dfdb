"""Begins and continues the replacement of an update's slots, within its parallelism. Pure.

A slot takes a turn from the service's disruption budget (supervision/disruption.py), which applies the parallelism. A
slot that is down does not wait for new tasks that may need it as a peer (quorum.py).

supervision/replacement.py has the steps within a slot. A start-first update stops the old task first if it holds a
resource that the new task needs, such as a host port. No old task stops before the new images are on the nodes
(prefetch.py).
"""

from functools import cached_property
from typing import NamedTuple

from flota.manager.clocks.clock import seconds
from flota.manager.operations.changes import Group
from flota.manager.operations.updates import update_status
from flota.manager.operations.updates.decision_log import UPDATE, short
from flota.manager.orchestrator.model.decisions import Key, Slot, World
from flota.manager.orchestrator.model.tasks import is_gone
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.moves.relocation import pair_of
from flota.manager.orchestrator.readiness import task_ports
from flota.manager.orchestrator.supervision import replacement
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.slots import drop, has_ended
from flota.manager.orchestrator.update import quorum
from flota.manager.orchestrator.update.progress import Progress, up_to_date_task
from flota.manager.orchestrator.update.stalls import is_excluded
from flota.manager.orchestrator.update.verdicts import Outcome, is_unproven
from flota.manager.reports.availability import availability
from flota.specs.rollout import serving
from flota.specs.rollout.lifecycle import (
    Phase,
    classify,
    is_started_and_healthy,
    is_started_and_wanted,
    is_unschedulable,
    may_get_traffic,
    was_assigned,
)
from flota.specs.rollout.monitoring import is_crash_looping, ran_since, stopped_at
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeAvailability, TaskState, UpdateStatus


class Batch:
    """The slots that one decision works on. It writes only those in `resting`, which have no other writes."""

    def __init__(self, progress: Progress, resting: set[Key], budget: Budget) -> None:
        self._progress = progress
        self._service = progress.service
        self._plan = progress.plan
        self._world = progress.world
        self._decision = progress.decision
        self._resting = resting
        self._budget = budget
        # The slots that count against the parallelism.
        self._taken_turns = progress.busy | progress.filled | progress.first_batch()
        self._is_progressing = any(not is_unschedulable(progress.verdicts[key].task) for key in progress.busy)
        # The new tasks that fit on a node only once their slot's old task has stopped.
        self._lacking_resources: list[tuple[Slot, Task]] = []

    def advance(self) -> None:
        """Add the writes for the slots that are still to do."""
        to_do = self._progress.to_do
        excluded = {slot.key: slot for slot in to_do if is_excluded(self._service, slot, self._world)}
        included = (slot for slot in to_do if slot.key not in excluded)
        for slot in sorted(included, key=lambda slot: _rank_of(slot, self._plan, self._world)):
            self._advance_slot(slot)
        self._fall_back_to_stop_first()
        if excluded and len(excluded) == len(to_do):
            self._stop_excluded(excluded)
        if all(slot.key in self._progress.stranded for slot in to_do) and not self._progress.awaits_new_tasks():
            self._stop_stranded(to_do)

    def _advance_slot(self, slot: Slot) -> None:
        if slot.key not in self._resting:
            if not slot.has_healthy_task:
                self._taken_turns.add(slot.key)
            return
        new_task = up_to_date_task(self._service, slot, self._world)
        if new_task is None:
            self._begin(slot)
        elif pair_of(slot) is None:
            self._continue(slot, new_task)

    def _begin(self, slot: Slot) -> None:
        """Create the slot's new task, if the slot gets a turn."""
        if slot.key not in self._progress.busy and self._take_turn(slot):
            writes = replacement.begin_update(self._service, slot, self._world, start_first=self._plan.start_first)
            self._decision.groups.append(writes)
            self._is_progressing = True

    def _continue(self, slot: Slot, new_task: Task) -> None:
        """Stop the slot's old task, once the new one may take over."""
        if self._progress.prefetch.holds(slot, new_task):
            self._is_progressing = True
        elif self._may_take_over(slot, new_task):
            why = f"replaced by {short(new_task.id)}, which is up to date"
            writes = replacement.hand_over(new_task, slot.others(new_task), self._world, why)
            self._stop_old_task(slot, new_task, writes)
            self._is_progressing = True
        elif new_task.room_after:
            self._lacking_resources.append((slot, new_task))

    def _take_turn(self, slot: Slot) -> bool:
        """Take a turn for the slot. Returns False if it has to wait."""
        if self._may_turn_out_passive(slot):
            self._taken_turns.add(slot.key)
            return False
        taken = self._taken_turns
        if self._is_needed_as_peer(slot):
            taken = taken - self._progress.seeking_peers
        if self._is_held() or not self._budget.acquire(slot, taken):
            return False
        self._taken_turns.add(slot.key)
        return True

    def _may_turn_out_passive(self, slot: Slot) -> bool:
        """Whether the slot's task is still starting, so that nobody knows whether its replacement has to serve."""
        task = slot.live[0]
        return task.id in self._tasks_of_unknown_role and not is_crash_looping(task, slot.tasks, self._world.now)

    @cached_property
    def _tasks_of_unknown_role(self) -> set[str]:
        return task_ports.tasks_of_unknown_role(self._service, self._world)

    def _is_needed_as_peer(self, slot: Slot) -> bool:
        """Whether the slot is down, and new tasks may be waiting for it to join their cluster."""
        seeking = self._progress.seeking_peers
        if not seeking or not quorum.is_down(self._service, slot, self._world, self._decision):
            return False
        seekers = (verdict.task for key, verdict in self._progress.verdicts.items() if key in seeking)
        return quorum.may_join(slot, seekers, self._plan, self._world, self._decision)

    def _is_held(self) -> bool:
        """Whether no further slot may begin: a user paused the update, or it waits for another service."""
        is_rollback = self._service.update_status.state == UpdateStatus.STATE_ROLLBACK_STARTED
        return update_status.is_paused(self._service) or (bool(self._world.held) and not is_rollback)

    def _may_take_over(self, slot: Slot, new_task: Task) -> bool:
        """Whether the other tasks of the slot may stop now."""
        others = slot.others(new_task)
        if not any(other.desired_state == TaskState.TASK_STATE_RUNNING and was_assigned(other) for other in others):
            # No old task is running, but one may start soon. Stop it only if the new task has a node.
            return replacement.has_place(new_task)
        if new_task.standby or not self._plan.start_first:
            return replacement.may_stop_first(new_task, others, self._world)
        verdict = self._progress.verdicts.get(slot.key)
        if verdict is not None and verdict.outcome is Outcome.FAILED and not is_unschedulable(new_task):
            # The failure is tolerated, so the update continues once the trial time has passed.
            return self._decision.has_passed(ran_since(verdict.task) + self._plan.trial, self._world)
        # In a rollback, the original task may never have stopped serving.
        return may_get_traffic(new_task) or self._decision.has_started(new_task, self._plan.trial, self._world)

    def _stop_old_task(self, slot: Slot, new_task: Task, writes: list[Group]) -> None:
        """Add `writes`, unless another replica has failed since the slot got its turn. It then begins again later."""
        if not is_started_and_healthy(new_task) and not self._budget.acquire(slot):
            writes = replacement.withdraw(self._service, slot, self._world, "the service cannot spare the old task now")
        self._decision.groups += writes

    def _fall_back_to_stop_first(self) -> None:
        """Stop the old tasks whose resources the new ones need, if no replacement in progress will free any."""
        if not self._lacking_resources or self._is_progressing:
            return
        if replacement.may_free_resources(self._service, self._world, self._decision):
            return
        for slot, new_task in self._lacking_resources:
            writes = replacement.fall_back_to_stop_first(self._service, slot, new_task, self._world)
            self._stop_old_task(slot, new_task, writes)

    def _stop_stranded(self, slots: list[Slot]) -> None:
        """Stop the old version on drained nodes, once all other slots have proven the new one."""
        why = "it is outdated, its node is drained, and no other node can take its slot"
        for slot in slots:
            new_task = up_to_date_task(self._service, slot, self._world)
            if slot.key in self._resting and new_task is not None and self._take_turn(slot):
                self._decision.groups += replacement.hand_over(new_task, slot.others(new_task), self._world, why)

    def _stop_excluded(self, excluded: dict[Key, Slot]) -> None:
        """Stop a global service's tasks on the nodes that its new constraints exclude.

        These slots come last in the update, and follow its parallelism and delay.
        """
        progress = self._progress
        if progress.busy or not any(slot.has_healthy_task for slot in progress.live if slot.key not in excluded):
            return
        self._taken_turns |= self._recently_vacated_nodes()
        if any(verdict.outcome is Outcome.WATCHED for verdict in progress.verdicts.values()):
            return
        why = "its node does not fulfil the service's new constraints or platforms"
        for slot in excluded.values():
            if slot.key in self._resting and self._take_turn(slot):
                shutdown = TaskState.TASK_STATE_SHUTDOWN
                self._decision.groups += drop(self._service, slot.live, shutdown, self._world, why, UPDATE)

    def _recently_vacated_nodes(self) -> set[Key]:
        """Return the nodes whose task this update has stopped, and that are still stopping or within the delay."""
        world = self._world
        began = seconds(self._service.update_status.started_at)
        live = {slot.key for slot in self._progress.live}
        nodes: set[Key] = set()
        for task in world.tables.tasks.by("service", self._service.id):
            if task.interrupted and task.node_id not in live and seconds(task.meta.updated_at) >= began:
                has_stopped = is_gone(task, world.node(task.node_id))
                if not has_stopped or not self._decision.has_passed(stopped_at(task) + self._plan.delay, world):
                    nodes.add(task.node_id)
        return nodes


class Rank(NamedTuple):
    """A slot's place in an update. False sorts first, and an earlier field outranks the later ones."""

    # Passive slots go first, or an old task would take over from the active one.
    has_served_ports: bool
    has_healthy_task: bool
    # Its task has neither terminated, nor has to leave its node.
    keeps_its_task: bool
    is_serving: bool
    # A task in a crash loop runs part of the time. If it counted as reliable, each new bad version could replace a
    # healthy replica instead of the crashing one.
    is_reliable: bool
    # A paused node takes no new task.
    is_on_paused_node: bool
    has_run_long: bool


def _rank_of(slot: Slot, plan: UpdatePlan, world: World) -> Rank:
    """Return the slot's sort key. An update replaces the least reliable slots first.

    A newer spec therefore first takes over the slots that a superseded update was changing.
    """
    task = slot.live[0]
    node = world.node(task.node_id)
    running = list(filter(is_started_and_wanted, slot.live))
    recent = [other for other in running if is_unproven(other, max(plan.monitor, STABLE_AFTER), world.now)]
    has_fault = any(classify(other) in (Phase.UNHEALTHY, Phase.PORTS_CLOSED) for other in running)
    has_restarted = any(other.restarts.attempts for other in recent)
    return Rank(
        has_served_ports=not task.declares_ports and any(map(serving.served_ports, slot.live)),
        has_healthy_task=slot.has_healthy_task,
        keeps_its_task=not has_ended(task, world),
        is_serving=any(map(serving.is_serving, slot.live)),
        is_reliable=not has_fault and not has_restarted,
        is_on_paused_node=node is not None and availability(node) == NodeAvailability.NODE_AVAILABILITY_PAUSE,
        has_run_long=not recent,
    )
