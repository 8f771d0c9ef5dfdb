"""The updater: replaces outdated tasks slot by slot, until the update is completed, paused or rolled back.

Pure and level-triggered: all state is in the service's `update_status` and its tasks. verdicts.py evaluates each slot.

A slot is busy until its new task runs or fails, and then for the configured delay. Busy slots count against the
service's disruption budget (disruption.py). Slots without a working task go first, so that a newer spec first takes
over the slots that a superseded update was changing. No further slot starts until the first batch has been ready for
the monitor time. A slot whose new task is unschedulable is skipped, unless the update stopped its old task or no other
slot can test the version. A slot that is down does not wait for new tasks that may need it as a peer (quorum.py).

replacement.py has the steps within a slot. A start-first update stops the old task first if it holds a resource that
the new task needs, such as a host port. No old task stops before the new images are on the nodes (prefetch.py).

If the share of failed or late slots exceeds `max_failure_ratio`, the update is paused or rolled back. A failed rollback
is always paused. An update completes only if no slot has kept the old version and the new version has run for the
monitor time.

No task is replaced until the version has passed its gate (gate.py). When a user pauses an update, slots in progress are
finished and no new ones start.

Based on SwarmKit's manager/orchestrator/update.
"""

import copy
from dataclasses import dataclass, replace
from functools import cached_property

from flota.manager.availability import availability
from flota.manager.changes import Group
from flota.manager.clock import seconds
from flota.manager.orchestrator.model import gate_status, update_status
from flota.manager.orchestrator.model.decision_log import UPDATE, short
from flota.manager.orchestrator.model.decisions import Decision, Key, Slot, World
from flota.manager.orchestrator.model.tasks import is_gone
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.model.update_status import TASK_FAILED, Cause
from flota.manager.orchestrator.moves.relocation import pair_of
from flota.manager.orchestrator.readiness.guess import passive_replicas
from flota.manager.orchestrator.supervision import replacement
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.slots import drop, has_ended
from flota.manager.orchestrator.update import quorum
from flota.manager.orchestrator.update.failure_messages import in_words
from flota.manager.orchestrator.update.prefetch import Prefetch
from flota.manager.orchestrator.update.stalls import is_excluded, stall_of
from flota.manager.orchestrator.update.verdicts import (
    Outcome,
    Verdict,
    is_overdue,
    is_skippable,
    is_unproven,
    judge,
    proof_of,
    usual_run,
)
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
from flota.specs.rollout.updates import is_open
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import ended_as_expected
from flota.specs.syntax.wait_for_ports import declared_ports
from flota.v1.objects_pb2 import Service, Task
from flota.v1.task_states import is_terminal, is_wanted
from flota.v1.types_pb2 import NodeAvailability, RolloutCause, TaskState, UpdateConfig, UpdateStatus

_RUNNING, _SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN
_CLOCK_ROUNDING = 0.001


def decide(
    service: Service, live: list[Slot], at_rest: list[Slot], world: World, decision: Decision, budget: Budget
) -> None:
    """Add the update's next writes to `decision`.

    `live` are all slots. `at_rest` are the slots with no other writes.
    """
    if update_status.has_failed(service) or gate_status.is_closed(service):
        decision.groups += [group for slot in at_rest for group in replacement.withdraw(service, slot, world)]
        return
    dirty = [slot for slot in live if _is_dirty(service, slot, world)]
    resting = {slot.key for slot in at_rest}
    message = f"waits for {world.held}" if world.held else "update in progress"
    stored = service
    if not is_open(service):
        if not any(world.is_outdated(service, task) for slot in dirty for task in slot.live):
            _drop_doubles(service, [slot for slot in dirty if slot.key in resting], world, decision)
            return
        service = update_status.begun(service, message, world.now)
    elif seconds(service.update_status.started_at) > world.now + _CLOCK_ROUNDING:
        service = update_status.begun_by_now(service, world.now)
    elif service.update_status.state == UpdateStatus.STATE_UPDATING and message != service.update_status.message:
        service = update_status.with_message(service, message, world.now)
    service = _Step(service, live, dirty, resting, world, decision, budget).take() or service
    if service is not stored:
        # Write the service first, so that an update's tasks are never older than its start time.
        decision.groups.insert(0, Group(service.id, update=[service]))


@dataclass
class _Step:
    """One decision for an update in progress."""

    service: Service
    live: list[Slot]
    dirty: list[Slot]
    resting: set[Key]
    world: World
    decision: Decision
    budget: Budget

    def __post_init__(self) -> None:
        service, live, world, decision = self.service, self.live, self.world, self.decision
        self.plan = replace(
            UpdatePlan.of(service), usual_run=usual_run(service, world.tables.tasks.by("service", service.id))
        )
        self.prefetch = Prefetch(service, self.plan, world)
        judged = list(judge(service, live, self.plan, world, decision))
        self.skipped = {slot.key for slot, verdict in judged if is_skippable(slot, verdict, world)}
        if len(self.skipped) == len(judged) and all(slot.key in self.skipped for slot in self.dirty):
            # No other slot can test the version.
            self.skipped.clear()
        self.verdicts = {slot.key: verdict for slot, verdict in judged if slot.key not in self.skipped}
        self.busy = {slot.key for slot in live if self._is_busy(slot)}
        self.seeking_peers = {
            key for key in self.busy if quorum.may_seek_peers(self.verdicts[key].task, live, self.plan, world, decision)
        }
        if declared_ports(service.spec.wait_for_ports) == set():
            # Nothing shows whether a task that runs has found its peers.
            self.seeking_peers |= self._first_batch() - self.busy
        # Empty slots that this decision fills. Their tasks are evaluated by the next decision.
        self.filled = decision.added_slots(live)

    def take(self) -> Service | None:
        """Add the slots' writes to the decision. Returns the updated service if the update has completed or failed."""
        plan, by_user = self.plan, update_status.is_paused(self.service)
        concerned = len(self.verdicts.keys() | {slot.key for slot in self.dirty})
        bad = [verdict for verdict in self.verdicts.values() if verdict.is_bad]
        new_tasks = ((slot, _newest_clean(self.service, slot, self.world)) for slot in self.dirty)
        if not by_user and (failure := self.prefetch.failure(new_tasks, concerned, self.decision)):
            return self._fail(failure, because=f"as {failure}")
        if plan.is_too_many(len(bad), concerned) and plan.action != UpdateConfig.FAILURE_ACTION_CONTINUE:
            return None if by_user else self._fail_by(bad[0])
        to_do = [slot for slot in self.dirty if not self._is_left_behind(slot)]
        outcomes = {verdict.outcome for verdict in self.verdicts.values()}
        unproven = bool(outcomes & {Outcome.STARTING, Outcome.WATCHED})
        unproven |= Outcome.AWAY in outcomes and Outcome.PROVEN not in outcomes and not to_do
        if not self.busy and not self.filled and not unproven and not by_user:
            stall = stall_of(self.service, self.live, to_do, plan, self.world)
            if stall is None and not to_do:
                self._record_proofs()
                return None if any(map(self._is_starting, self.live)) else self._finish(bad)
            if stall is not None and is_overdue(self.service, stall.since, stall.limit, self.world, self.decision):
                return self._fail(stall.reason, cause=stall.cause)
        self._advance(to_do, self.busy | self.filled | self._first_batch())
        self._record_proofs()
        return None

    def _is_busy(self, slot: Slot) -> bool:
        """Whether the slot counts against parallelism."""
        verdict = self.verdicts.get(slot.key)
        if verdict is None or verdict.outcome in (Outcome.LATE, Outcome.AWAY, Outcome.LOST):
            return False
        task = verdict.task
        if verdict.outcome is Outcome.STARTING or (task.on_trial and is_started_and_healthy(task)):
            return True
        return not self.decision.has_passed(ran_since(task) + self.plan.delay, self.world)

    def _is_starting(self, slot: Slot) -> bool:
        """Whether the slot's task is no restart, and may still become ready within the deadline."""
        task = slot.live[0]
        if task.HasField("not_before") or classify(task) not in (Phase.PENDING, Phase.STARTING):
            return False
        return not self.decision.has_passed(seconds(task.meta.created_at) + self.plan.deadline, self.world)

    def _first_batch(self) -> set[Key]:
        """Return the first batch's slots. They count against parallelism until the batch passes the monitor time."""
        verdicts = self.verdicts
        if any(map(_has_healthy_task, self.dirty)):
            # A task that exits with 0, as in an added slot, does not prove that the version can replace a running task.
            verdicts = {
                key: verdict for key, verdict in verdicts.items() if not ended_as_expected(self.service, verdict.task)
            }
        outcomes = [verdict.outcome for verdict in verdicts.values()]
        # An update that was reopened for a node that missed it has already proven its version.
        is_proven = self.service.update_status.HasField("completed_at")
        # If the delay is at least the monitor time, the slots are already busy for long enough.
        if is_proven or self.plan.trial <= self.plan.delay or outcomes.count(Outcome.PROVEN) >= self.plan.parallelism:
            return set()
        if Outcome.WATCHED not in outcomes and Outcome.STARTING not in outcomes:
            return set()
        return {key for key, verdict in verdicts.items() if verdict.outcome in (Outcome.WATCHED, Outcome.PROVEN)}

    def _is_left_behind(self, slot: Slot) -> bool:
        """Whether the update skips a failed slot, in which no new task could replace the old one."""
        verdict = self.verdicts.get(slot.key)
        if verdict is None or not verdict.is_bad:
            return False
        clean = _newest_clean(self.service, slot, self.world)
        if verdict.outcome is Outcome.LATE or clean is None or is_unschedulable(clean):
            return True
        rejected = verdict.task.status.state == TaskState.TASK_STATE_REJECTED
        return rejected and replacement.awaits_images(clean, slot.live, self.world)

    def _advance(self, to_do: list[Slot], reserved: set[Key]) -> None:
        """Begin and continue the slots in `to_do`. The slots in `reserved` have not given up their turn yet."""
        service, plan, world, decision = self.service, self.plan, self.world, self.decision
        under_way = any(not is_unschedulable(self.verdicts[key].task) for key in self.busy)
        stuck: list[tuple[Slot, Task]] = []
        excluded = {slot.key: slot for slot in to_do if is_excluded(service, slot, world)}
        for slot in sorted(to_do, key=lambda slot: _turn(slot, plan, world)):
            if slot.key in excluded:
                continue
            if slot.key not in self.resting:
                if not _has_healthy_task(slot):
                    reserved.add(slot.key)
                continue
            clean = _newest_clean(service, slot, world)
            if clean is None:
                if slot.key not in self.busy and self._begins(slot, reserved):
                    decision.groups.append(replacement.begin_update(service, slot, world, start_first=plan.start_first))
                    under_way = True
            elif pair_of(slot) is not None:
                continue
            elif self.prefetch.holds(slot, clean):
                under_way = True
            elif self._may_take_over(slot, clean):
                why = f"replaced by {short(clean.id)}, which is up to date"
                self._stop_old_task(slot, clean, replacement.hand_over(clean, slot.others(clean), world, why))
                under_way = True
            elif clean.room_after:
                stuck.append((slot, clean))
        if stuck and not under_way and not replacement.may_free_resources(service, world, decision):
            # No replacement in progress will free resources for the stuck tasks.
            for slot, clean in stuck:
                self._stop_old_task(slot, clean, replacement.fall_back_to_stop_first(service, slot, clean, world))
        only_these_are_left = bool(excluded) and len(excluded) == len(to_do) and not self.busy
        if only_these_are_left and any(_has_healthy_task(slot) for slot in self.live if slot.key not in excluded):
            self._retire(list(excluded.values()), reserved)

    def _begins(self, slot: Slot, reserved: set[Key]) -> bool:
        """Take a turn for the slot, if one is free."""
        if self._lets_start(slot):
            reserved.add(slot.key)
            return False
        seekers = (verdict.task for key, verdict in self.verdicts.items() if key in self.seeking_peers)
        is_down = self.seeking_peers and quorum.is_down(self.service, slot, self.world, self.decision)
        is_needed = is_down and quorum.may_join(slot, seekers, self.plan, self.world, self.decision)
        if self._is_held() or not self.budget.acquire(slot, reserved - self.seeking_peers if is_needed else reserved):
            return False
        reserved.add(slot.key)
        return True

    def _lets_start(self, slot: Slot) -> bool:
        """Whether the slot's task keeps its turn, until it shows whether its replacement will have to serve."""
        task = slot.live[0]
        return task.id in self._undecided and not is_crash_looping(task, slot.tasks, self.world.now)

    @cached_property
    def _undecided(self) -> set[str]:
        return passive_replicas.undecided(self.service, self.world)

    def _stop_old_task(self, slot: Slot, clean: Task, writes: list[Group]) -> None:
        """Add `writes`, unless another replica has failed since the slot got its turn. It then begins again later."""
        if not is_started_and_healthy(clean) and not self.budget.acquire(slot):
            writes = replacement.withdraw(self.service, slot, self.world, "the service cannot spare the old task now")
        self.decision.groups += writes

    def _is_held(self) -> bool:
        """Whether no further slot may begin: a user paused the update, or it waits for another service."""
        going_back = self.service.update_status.state == UpdateStatus.STATE_ROLLBACK_STARTED
        return update_status.is_paused(self.service) or (bool(self.world.held) and not going_back)

    def _may_take_over(self, slot: Slot, clean: Task) -> bool:
        """Whether the other tasks of the slot may stop now."""
        others = slot.others(clean)
        if not any(other.desired_state == _RUNNING and was_assigned(other) for other in others):
            # No old task is running, but one may start soon. Stop it only if the new task has a node.
            return replacement.has_place(clean)
        if clean.standby or not self.plan.start_first:
            return replacement.may_stop_first(clean, others, self.world)
        verdict = self.verdicts.get(slot.key)
        if verdict is not None and verdict.outcome is Outcome.FAILED and not is_unschedulable(clean):
            # The failure is tolerated, so the update continues once the trial time has passed.
            return self.decision.has_passed(ran_since(verdict.task) + self.plan.trial, self.world)
        # In a rollback, the original task may never have stopped serving.
        return may_get_traffic(clean) or self.decision.has_started(clean, self.plan.trial, self.world)

    def _retire(self, slots: list[Slot], reserved: set[Key]) -> None:
        """Stop a global service's tasks on the nodes that its new constraints exclude.

        These slots come last in the update, and follow its parallelism and delay.
        """
        service, world = self.service, self.world
        began = seconds(service.update_status.started_at)
        keys = {slot.key for slot in self.live}
        for task in world.tables.tasks.by("service", service.id):
            if task.interrupted and task.node_id not in keys and seconds(task.meta.updated_at) >= began:
                gone = is_gone(task, world.node(task.node_id))
                if not gone or not self.decision.has_passed(stopped_at(task) + self.plan.delay, self.world):
                    reserved.add(task.node_id)
        if any(verdict.outcome is Outcome.WATCHED for verdict in self.verdicts.values()):
            return
        why = "its node does not fulfil the service's new constraints or platforms"
        for slot in slots:
            if slot.key in self.resting and self._begins(slot, reserved):
                self.decision.groups += drop(service, slot.live, _SHUTDOWN, world, why, UPDATE)

    def _record_proofs(self) -> None:
        """Set `proven` on tasks that passed the monitor time, so that the result survives the loss of their node."""
        for verdict in self.verdicts.values():
            task = verdict.task
            runs_once = is_terminal(task) and not task.replaces_running
            if verdict.outcome is Outcome.PROVEN and not task.proven and not runs_once:
                proven = copy.deepcopy(task)
                proven.proven = True
                self.decision.amendments.append(proven)

    def _finish(self, bad: list[Verdict]) -> Service | None:
        """Finish an update with no slots left.

        It fails if tolerated failures left no working task of the new version.
        """
        service, world = self.service, self.world
        if not self.live:
            return update_status.without_tasks(service, world.now)
        if self.dirty:
            return self._fail_by(self.verdicts[self.dirty[0].key])
        late = (verdict for verdict in bad if verdict.outcome is Outcome.LATE)
        closed = next((verdict for verdict in late if serving.has_yet_to_serve(verdict.task)), None)
        if closed is not None and not any(serving.is_serving(task) for slot in self.live for task in slot.live):
            # Passive replicas pass the monitor time, but do not show that the version works.
            return self._fail_by(closed)
        # A slot in a crash loop proves nothing. Among several such slots, one is always within its monitor time.
        current = (
            task for slot in self.live for task in slot.live if not is_crash_looping(task, slot.tasks, world.now)
        )
        lost = [verdict for verdict in self.verdicts.values() if verdict.outcome in (Outcome.AWAY, Outcome.LOST)]
        ran = len(bad) + len(lost) < len(self.verdicts)
        if (bad or lost) and not ran:
            proofs = {proof_of(service, other, self.plan, world, self.decision) for other in current}
            if Outcome.PROVEN not in proofs:
                return None if Outcome.WATCHED in proofs else self._fail_by((bad or lost)[0])
        remarks = [
            f"{len(verdicts)} of {len(self.verdicts)} new tasks {fate}"
            for verdicts, fate in ((bad, "failed"), (lost, "were lost with their node and may not restart"))
            if verdicts
        ]
        if self.skipped:
            remarks.append(f"{len(self.skipped)} of {len(self.live)} slots found no node")
        return update_status.completed(service, world.now, f", though {' and '.join(remarks)}" if remarks else "")

    def _fail_by(self, verdict: Verdict) -> Service:
        failure, task_id = in_words(self.service, verdict, self.plan, self.world), verdict.task.id
        if verdict.outcome is Outcome.LATE:
            return self._fail(failure, task_id, cause=RolloutCause.ROLLOUT_CAUSE_DEADLINE)
        if verdict.outcome is Outcome.LOST:
            return self._fail(failure, task_id, f"because no task of the new version succeeded: {failure}")
        return self._fail(failure, task_id, f"due to failure or early termination of task {task_id}")

    def _fail(self, failure: str, task_id: str = "", because: str = "", cause: Cause = TASK_FAILED) -> Service:
        because = because or f"at its deadline: {failure}"
        roll_back = self.plan.action == UpdateConfig.FAILURE_ACTION_ROLLBACK
        refusal = self.world.rollback_refusal(self.service) if roll_back else ""
        return update_status.failed(
            self.service, because, failure, task_id, self.world.now, roll_back=roll_back, refusal=refusal, cause=cause
        )


def _is_dirty(service: Service, slot: Slot, world: World) -> bool:
    if len(slot.live) > 1 and pair_of(slot) is None:
        return True
    return any(world.is_outdated(service, task) for task in slot.live)


def _has_healthy_task(slot: Slot) -> bool:
    """Whether the slot has a healthy task. If not, a superseded update may have been replacing it."""
    return any(map(is_started_and_healthy, slot.live))


def _turn(slot: Slot, plan: UpdatePlan, world: World) -> tuple[bool, ...]:
    """The sort key for slots: the least reliable come first, and working slots on paused nodes last.

    A task in a crash loop runs part of the time, but is ranked as failing. Otherwise each new bad version could replace
    a healthy replica instead of the crashing one. Passive slots come before all others, or an old task would take over
    from the active one.
    """
    task = slot.live[0]
    node = world.node(task.node_id)
    is_paused = node is not None and availability(node) == NodeAvailability.NODE_AVAILABILITY_PAUSE
    running = list(filter(is_started_and_wanted, slot.live))
    recent = [other for other in running if is_unproven(other, max(plan.monitor, STABLE_AFTER), world.now)]
    has_fault = any(classify(other) in (Phase.UNHEALTHY, Phase.PORTS_CLOSED) for other in running)
    is_failing = has_fault or any(other.restarts.attempts for other in recent)
    has_served_ports = not task.declares_ports and any(map(serving.served_ports, slot.live))
    is_serving = any(map(serving.is_serving, slot.live))
    has_task = _has_healthy_task(slot), not has_ended(task, world)
    return has_served_ports, *has_task, is_serving, not is_failing, is_paused, not recent


def _newest_clean(service: Service, slot: Slot, world: World) -> Task | None:
    clean = [task for task in slot.live if not world.is_outdated(service, task) and is_wanted(task)]
    return max(clean, key=lambda task: (task.desired_state, task.status.state, not task.on_trial), default=None)


def _drop_doubles(service: Service, slots: list[Slot], world: World, decision: Decision) -> None:
    """If a slot has up-to-date tasks, keep the most advanced one, and shut down the slot's other live tasks.

    Retrying a commit can create such duplicates.
    """
    for slot in slots:
        if (clean := _newest_clean(service, slot, world)) is not None:
            why = f"surplus task: {short(clean.id)} runs in its slot"
            decision.groups += drop(service, slot.others(clean), _SHUTDOWN, world, why)
