"""Evaluates how far an update has come: which slots are busy, have failed, or are still to do. Pure.

A slot is busy until its new task runs or fails, and then for the configured delay. No further slot starts until the
first batch has been ready for the monitor time. A slot whose new task is unschedulable is skipped, unless the update
stopped its old task or no other slot can test the version. So is one whose old task waits to leave a drained node.
"""

from dataclasses import replace
from functools import cached_property

from flota.manager.orchestrator.model.decisions import Decision, Key, Slot, World
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.supervision import replacement
from flota.manager.orchestrator.update import quorum
from flota.manager.orchestrator.update.prefetch import Prefetch
from flota.manager.orchestrator.update.verdicts import Outcome, Verdict, is_skippable, is_stranded, judge, usual_run
from flota.specs.rollout.lifecycle import is_started_and_healthy, is_unschedulable
from flota.specs.rollout.monitoring import ran_since
from flota.specs.services.quorums import has_members
from flota.specs.services.service_tasks import ended_as_expected
from flota.specs.syntax.wait_for_ports import declared_ports
from flota.specs.task_states import is_wanted
from flota.specs.volumes import kept_paths
from flota.specs.volumes.claims import Kind, claims_of
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateConfig


class Progress:
    """An update's state in one decision. `live` are all slots, and `dirty` those with an outdated or a surplus task.

    The evaluation asks `decision` for the timers and the nodes' confirmations that it still waits for.
    """

    def __init__(self, service: Service, live: list[Slot], dirty: list[Slot], world: World, decision: Decision) -> None:
        self.service = service
        self.live = live
        self.dirty = dirty
        self.world = world
        self.decision = decision
        tasks = world.tables.tasks.by("service", service.id)
        self.plan = replace(UpdatePlan.of(service), usual_run=usual_run(service, tasks))
        self.prefetch = Prefetch(service, self.plan, world)
        judged = list(judge(service, live, self.plan, world, decision))
        self.stranded = self._stranded_slots(judged)
        self.skipped = self._skipped_slots(judged) | self.stranded
        self.verdicts = {slot.key: verdict for slot, verdict in judged if slot.key not in self.skipped}
        self.failures = [verdict for verdict in self.verdicts.values() if verdict.is_bad]
        self.busy = {slot.key for slot in live if self._is_busy(slot)}
        self.seeking_peers = self._slots_seeking_peers()
        # Empty slots that this decision fills. Their tasks are evaluated by the next decision.
        self.filled = decision.added_slots(live)

    @cached_property
    def to_do(self) -> list[Slot]:
        """The slots that the update has yet to finish."""
        return [slot for slot in self.dirty if not self._is_left_behind(slot)]

    def has_too_many_failures(self) -> bool:
        """Whether the failed and late slots exceed `max_failure_ratio`, and the failure action is not `continue`."""
        is_too_many = self.plan.is_too_many(len(self.failures), self._slot_count)
        return is_too_many and self.plan.action != UpdateConfig.FAILURE_ACTION_CONTINUE

    def failed_pulls(self) -> str:
        """Describe why too many nodes cannot get the new images. Empty if they can."""
        new_tasks = ((slot, up_to_date_task(self.service, slot, self.world)) for slot in self.dirty)
        return self.prefetch.failure(new_tasks, self._slot_count, self.decision)

    def awaits_new_tasks(self) -> bool:
        """Whether a slot is busy, or a new task has yet to pass or fail its monitor time."""
        outcomes = {verdict.outcome for verdict in self.verdicts.values()}
        if self.busy or self.filled or outcomes & {Outcome.STARTING, Outcome.WATCHED}:
            return True
        # Only a task on an unreachable node can still prove the version.
        return Outcome.AWAY in outcomes and Outcome.PROVEN not in outcomes and not self.to_do

    def first_batch(self) -> set[Key]:
        """Return the first batch's slots. They count against parallelism until the batch passes the monitor time."""
        verdicts = self.verdicts
        if any(slot.has_healthy_task for slot in self.dirty):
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

    @cached_property
    def _slot_count(self) -> int:
        """The number of slots that the update concerns."""
        return len(self.verdicts.keys() | {slot.key for slot in self.dirty})

    def _skipped_slots(self, judged: list[tuple[Slot, Verdict]]) -> set[Key]:
        skippable = {slot.key for slot, verdict in judged if is_skippable(slot, verdict, self.world)}
        can_others_test = len(skippable) < len(judged) or any(slot.key not in skippable for slot in self.dirty)
        return skippable if can_others_test else set()

    def _stranded_slots(self, judged: list[tuple[Slot, Verdict]]) -> set[Key]:
        """Return the slots that wait on a drained node, provided that other slots can test the version and serve."""
        stranded = {slot.key for slot, verdict in judged if is_stranded(slot, verdict, self.world)}
        # A drain stops a member itself, when its quorum can spare it.
        if not stranded or has_members(self.service.spec):
            return set()
        useless = {slot.key for slot, one in judged if one.is_bad or is_skippable(slot, one, self.world)} | stranded
        starting = {slot.key for slot, verdict in judged if verdict.outcome is Outcome.STARTING}
        serving = {slot.key for slot in self.live if slot.has_healthy_task or slot.key in starting} - useless
        old_tasks = (task for slot in self.live if slot.key in stranded for task in slot.live)
        if all(slot.key in useless for slot in self.dirty) and any(map(_has_local_data, old_tasks)):
            # Only their stop is left. Replicas with data may form an undeclared quorum, so most have to remain.
            return stranded if 2 * len(serving) > len(self.live) else set()
        return stranded if serving else set()

    def _is_busy(self, slot: Slot) -> bool:
        """Whether the slot counts against parallelism."""
        verdict = self.verdicts.get(slot.key)
        if verdict is None or verdict.outcome in (Outcome.LATE, Outcome.AWAY, Outcome.LOST):
            return False
        task = verdict.task
        if verdict.outcome is Outcome.STARTING or (task.on_trial and is_started_and_healthy(task)):
            return True
        return not self.decision.has_passed(ran_since(task) + self.plan.delay, self.world)

    def _slots_seeking_peers(self) -> set[Key]:
        """Return the slots whose new task may need other members of its cluster in order to start (quorum.py)."""
        seeking = {
            key
            for key in self.busy
            if quorum.may_seek_peers(self.verdicts[key].task, self.live, self.plan, self.world, self.decision)
        }
        if declared_ports(self.service.spec.wait_for_ports) == set():
            # Nothing shows whether a task that runs has found its peers.
            seeking |= self.first_batch() - self.busy
        return seeking

    def _is_left_behind(self, slot: Slot) -> bool:
        """Whether the update skips a failed slot, in which no new task could replace the old one."""
        verdict = self.verdicts.get(slot.key)
        if verdict is None or not verdict.is_bad:
            return False
        new_task = up_to_date_task(self.service, slot, self.world)
        if verdict.outcome is Outcome.LATE or new_task is None or is_unschedulable(new_task):
            return True
        is_rejected = verdict.task.status.state == TaskState.TASK_STATE_REJECTED
        return is_rejected and replacement.awaits_images(new_task, slot.live, self.world)


def _has_local_data(task: Task) -> bool:
    is_local = (claim.kind is not Kind.SHARE for claim in claims_of(task).reusable.written)
    return any(is_local) or bool(kept_paths.held(kept_paths.reported(task.status.container)))


def up_to_date_task(service: Service, slot: Slot, world: World) -> Task | None:
    """Return the most advanced of the slot's wanted tasks that have the current spec."""
    tasks = [task for task in slot.live if not world.is_outdated(service, task) and is_wanted(task)]
    return max(tasks, key=lambda task: (task.desired_state, task.status.state, not task.on_trial), default=None)
