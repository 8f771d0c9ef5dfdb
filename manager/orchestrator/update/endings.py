"""Ends an update: completes it, or pauses it or rolls it back after a failure. Pure.

An update completes only if no slot has kept the old version and the new version has run for the monitor time. A failed
rollback is always paused (model/update_plan.py).
"""

from flota.manager.clocks.clock import seconds
from flota.manager.operations.updates import update_status
from flota.manager.operations.updates.update_status import TASK_FAILED, Cause
from flota.manager.orchestrator.model.decisions import Slot
from flota.manager.orchestrator.model.update_failure import fail_update
from flota.manager.orchestrator.update.failure_messages import in_words
from flota.manager.orchestrator.update.progress import Progress
from flota.manager.orchestrator.update.verdicts import Outcome, Verdict, proof_of
from flota.specs.messages.diagnostics import Wording
from flota.specs.rollout import serving
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.rollout.monitoring import is_crash_looping
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import RolloutCause, UpdateConfig


def fail(
    progress: Progress, failure: Wording, task_id: str = "", because: str = "", cause: Cause = TASK_FAILED
) -> Service:
    """Return the service with its update paused or rolled back, as its failure action says."""
    service, world = progress.service, progress.world
    because = because or f"at its deadline: {failure}"
    roll_back = progress.plan.action == UpdateConfig.FAILURE_ACTION_ROLLBACK
    return fail_update(service, because, failure, task_id, world, cause, roll_back=roll_back)


def fail_by(progress: Progress, verdict: Verdict) -> Service:
    """Fail the update, and name the task of this verdict as the reason."""
    failure = in_words(progress.service, verdict, progress.plan, progress.world)
    task_id = verdict.task.id
    if verdict.outcome is Outcome.LATE:
        return fail(progress, failure, task_id, cause=RolloutCause.ROLLOUT_CAUSE_DEADLINE)
    if verdict.outcome is Outcome.LOST:
        return fail(progress, failure, task_id, f"because no task of the new version succeeded: {failure}")
    return fail(progress, failure, task_id, f"due to failure or early termination of task {task_id}")


def finish(progress: Progress) -> Service | None:
    """End an update with no slots left. Returns None while it has to wait for a task.

    It fails if tolerated failures left no working task of the new version.
    """
    service, now = progress.service, progress.world.now
    if any(_is_starting(progress, slot) for slot in progress.live):
        return None
    if not progress.live:
        return update_status.without_tasks(service, now)
    if progress.dirty:
        return fail_by(progress, progress.verdicts[progress.dirty[0].key])
    if (late := _late_while_nothing_serves(progress)) is not None:
        return fail_by(progress, late)
    lost = [verdict for verdict in progress.verdicts.values() if verdict.outcome in (Outcome.AWAY, Outcome.LOST)]
    unsuccessful = [*progress.failures, *lost]
    if unsuccessful and len(unsuccessful) == len(progress.verdicts):
        outcomes = _outcomes_of_current_tasks(progress)
        if Outcome.PROVEN not in outcomes:
            return None if Outcome.WATCHED in outcomes else fail_by(progress, unsuccessful[0])
    return update_status.completed(service, now, _remark(progress, len(lost)))


def _is_starting(progress: Progress, slot: Slot) -> bool:
    """Whether the slot's task is no restart, and may still become ready within the deadline."""
    task = slot.live[0]
    if task.HasField("not_before") or classify(task) not in (Phase.PENDING, Phase.STARTING):
        return False
    return not progress.decision.has_passed(seconds(task.meta.created_at) + progress.plan.deadline, progress.world)


def _late_while_nothing_serves(progress: Progress) -> Verdict | None:
    """Return the verdict on a task that did not open its ports in time, unless another task serves.

    Passive replicas pass the monitor time, but do not show that the version works.
    """
    for verdict in progress.failures:
        if verdict.outcome is Outcome.LATE and serving.has_yet_to_serve(verdict.task):
            return None if any(serving.is_serving(task) for slot in progress.live for task in slot.live) else verdict
    return None


def _outcomes_of_current_tasks(progress: Progress) -> set[Outcome | None]:
    """Judge the tasks that have replaced the failed ones.

    A slot in a crash loop proves nothing. Among several such slots, one is always within its monitor time.
    """
    world = progress.world
    tasks = (task for slot in progress.live for task in slot.live if not is_crash_looping(task, slot.tasks, world.now))
    return {proof_of(progress.service, task, progress.plan, world, progress.decision) for task in tasks}


def _remark(progress: Progress, lost: int) -> str:
    """Describe what went wrong in an update that completes. Empty if nothing did."""
    remarks = []
    if progress.failures:
        remarks.append(f"{len(progress.failures)} of {len(progress.verdicts)} new tasks failed")
    if lost:
        remarks.append(f"{lost} of {len(progress.verdicts)} new tasks were lost with their node and may not restart")
    if progress.skipped:
        remarks.append(f"{len(progress.skipped)} of {len(progress.live)} slots found no node")
    return f", though {' and '.join(remarks)}" if remarks else ""
