"""The state transitions of an update. Each transition returns a modified copy of the service. Pure."""

import copy
from collections.abc import Collection

from flota.manager.clocks.clock import timestamp
from flota.manager.operations.updates import rollback_volumes
from flota.manager.operations.updates.decision_log import UPDATE, note
from flota.specs.messages.diagnostics import Wording, write_field
from flota.specs.rollout.followed_images import record_rollback
from flota.specs.rollout.port_setting import keep_choice_after_failure
from flota.specs.rollout.updates import awaits_user as awaits_user
from flota.specs.rollout.updates import has_failed as has_failed
from flota.specs.rollout.updates import is_paused as is_paused
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.rollout.updates import is_under_way as is_under_way
from flota.specs.volumes.shipped_times import note_shipped_times
from flota.v1.objects_pb2 import Service, Task
from flota.v1.releases_pb2 import Gate
from flota.v1.types_pb2 import RolloutCause, UpdateStatus

type Cause = RolloutCause.ValueType
TASK_FAILED = RolloutCause.ROLLOUT_CAUSE_TASK_FAILED

# Maps each in-progress state to its paused state.
_PAUSED = {
    UpdateStatus.STATE_UPDATING: UpdateStatus.STATE_PAUSED,
    UpdateStatus.STATE_ROLLBACK_STARTED: UpdateStatus.STATE_ROLLBACK_PAUSED,
}
_RESUMED = {paused: under_way for under_way, paused in _PAUSED.items()}


def begun(service: Service, message: str, now: float) -> Service:
    """Start an update, or reopen a completed one for a node that missed it. A reopened update keeps `completed_at`."""
    before = service.update_status
    if before.state == UpdateStatus.STATE_ROLLBACK_COMPLETED:
        changed = _in_state(service, UpdateStatus.STATE_ROLLBACK_STARTED, "rollback in progress", now)
        changed.update_status.started_at.CopyFrom(timestamp(now))
        return changed
    changed = _in_state(service, UpdateStatus.STATE_UPDATING, message, now)
    changed.update_status.CopyFrom(
        UpdateStatus(state=UpdateStatus.STATE_UPDATING, message=message, started_at=timestamp(now))
    )
    if before.state == UpdateStatus.STATE_COMPLETED:
        changed.update_status.completed_at.CopyFrom(before.completed_at)
    return changed


def begun_by_now(service: Service, now: float) -> Service:
    """Reset the update's start time to `now`.

    Needed if this leader's clock is behind the stored start time: new tasks would otherwise predate the update.
    """
    changed = copy.deepcopy(service)
    changed.update_status.started_at.CopyFrom(timestamp(now))
    return changed


def without_tasks(service: Service, now: float) -> Service:
    """End the update of a service without tasks: a rollback completes, and an update's status is cleared."""
    if is_rolling_back(service):
        return completed(service, now)
    changed = _in_state(service, UpdateStatus.STATE_UNSPECIFIED, "update ended: the service has no tasks", now)
    changed.ClearField("update_status")
    return changed


def with_message(service: Service, message: str, now: float) -> Service:
    """Set the update's message, and restart its deadlines."""
    changed = _in_state(service, service.update_status.state, message, now)
    changed.update_status.resumed_at.CopyFrom(timestamp(now))
    return changed


def completed(service: Service, now: float, remark: str = "") -> Service:
    """Mark the update or rollback as completed."""
    state = UpdateStatus.STATE_ROLLBACK_COMPLETED if is_rolling_back(service) else UpdateStatus.STATE_COMPLETED
    changed = _in_state(service, state, f"{_noun(service)} completed{remark}", now)
    changed.update_status.completed_at.CopyFrom(timestamp(now))
    changed.update_status.ClearField("prefetch")
    return changed


def failed(
    service: Service,
    because: str,
    failure: Wording,
    task_id: str,
    now: float,
    *,
    roll_back: bool,
    replicas: Collection[Task] = (),
    refusal: str = "",
    cause: Cause = TASK_FAILED,
    has_previous_volumes: bool = True,
) -> Service:
    """Pause the update, or roll it back if `roll_back` is set and there is a previous spec.

    `because` is appended to the status message. `refusal` says why a rollback is impossible. `replicas` are
    the service's tasks, which show where the previous version listens.
    """
    if refusal:
        because += f"; it cannot be rolled back: {refusal}"
    if roll_back and not refusal and service.HasField("previous_spec"):
        changed = _in_state(service, UpdateStatus.STATE_ROLLBACK_STARTED, f"update rolled back {because}", now)
        changed.update_status.started_at.CopyFrom(timestamp(now))
        changed.spec.CopyFrom(service.previous_spec)
        note_shipped_times(changed, service.spec, now)
        # The previous spec may be from a time when the service was stopped.
        changed.spec.stopped = service.spec.stopped
        if remark := keep_choice_after_failure(changed.spec, service.spec, replicas):
            failure += "; the rollback has " + remark
        if has_previous_volumes:
            rollback_volumes.restore_previous(changed)
        else:
            changed.ClearField("previous_volumes")
            failure += "; the rollback keeps the new volumes, as a former one no longer exists"
        for left in rollback_volumes.left_by_renewal(service, changed) + rollback_volumes.replaced_by(
            service, replicas
        ):
            failure += "; " + left
        changed.spec_version.CopyFrom(service.previous_spec_version)
        changed.standing = service.previous_standing
        changed.ClearField("previous_spec")
        changed.ClearField("previous_spec_version")
        leave_gate(changed)
        record_rollback(changed, service)
    else:
        changed = _in_state(service, _PAUSED[service.update_status.state], f"{_noun(service)} paused {because}", now)
    write_field(changed.update_status, "failure", failure)
    changed.update_status.cause, changed.update_status.failed_task_id = cause, task_id
    return changed


def paused(service: Service, now: float) -> Service:
    """Pause an update at a user's request."""
    changed = _in_state(service, _PAUSED[service.update_status.state], f"{_noun(service)} paused by a user", now)
    changed.update_status.paused_by_user = True
    return changed


def resumed(service: Service, now: float) -> Service:
    """Continue a paused update. After a failure, the slots that failed are judged again."""
    changed = _in_state(service, _RESUMED[service.update_status.state], f"{_noun(service)} in progress", now)
    # The service may have fallen asleep during the pause, and a sleeping service runs no release command or canary.
    changed.ClearField("asleep_since")
    status = changed.update_status
    status.resumed_at.CopyFrom(timestamp(now))
    if not status.paused_by_user:
        status.retried_at.CopyFrom(timestamp(now))
        write_field(status, "failure", "")
        status.failed_task_id = ""
        status.ClearField("cause")
        status.ClearField("prefetch")
        if service.gate.stage:
            gate = service.gate
            retry = Gate(stage=gate.stage, attempt=gate.attempt + 1, unpassed=gate.unpassed, barrier=gate.barrier)
            changed.gate.CopyFrom(retry)
    status.paused_by_user = False
    return changed


def with_new_ports(service: Service, now: float) -> Service:
    """Restart the deadlines of an update in progress. A rollback counts as retried, so that its command can succeed."""
    changed = copy.deepcopy(service)
    changed.update_status.resumed_at.CopyFrom(timestamp(now))
    if is_rolling_back(service):
        changed.update_status.retried_at.CopyFrom(timestamp(now))
    return changed


def leave_gate(service: Service) -> None:
    """Open the gate for a rollback, because the previous version does not need to pass it again."""
    if service.gate.stage:
        service.gate.stage, service.gate.percent = Gate.STAGE_OPEN, 0


def _noun(service: Service) -> str:
    return "rollback" if is_rolling_back(service) else "update"


def _in_state(service: Service, state: UpdateStatus.State.ValueType, message: str, now: float) -> Service:
    changed = copy.deepcopy(service)
    changed.update_status.state = state
    changed.update_status.message = message
    note(changed, UPDATE, message, now)
    return changed
