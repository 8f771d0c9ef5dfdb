"""Classifies the timestamps in the store, and clamps those that a clock running ahead has written.

The leader measures many waits from stored timestamps. If these lie in the future, because the clock was set back or an
earlier leader's was ahead, each wait would last until the clock has caught up.
"""

import copy
from collections.abc import Iterator
from functools import cache, partial

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.clocks.clock import MAX_SKEW, seconds, timestamp
from flota.manager.clocks.time_slicing import go_through
from flota.manager.store import Store, Transaction
from flota.manager.store.schema import StoreObject
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Cluster, Task, VolumeHome
from flota.v1.schedules_pb2 import JobRun
from flota.v1.stack_pb2 import StackBatch, StackRun

# The fields that hold the start or end of a wait, by the leader's clock. These timestamps are clamped.
WAITS = frozenset({
    "Acknowledgement.until", "Alert.absent_since", "BackupStatus.checked_at", "BackupStatus.damaged_at",
    "BackupStatus.failed_at", "CertificateRetry.earlier_failures", "CertificateRetry.failed_at",
    "CertificateRetry.requested_at", "FollowStatus.failed_at",
    "FollowStatus.looked_at", "FormerMachine.lost_at", "Gate.counted_since", "Gate.since",
    "JobRun.started_at", "NodeStatus.back_by", "NodeStatus.replace_after", "NodeStatus.returned_at",
    "NodeStatus.silent_since", "NodeStatus.since", "Notice.at", "Notifier.announced", "Notifier.failed_at",
    "Notifier.paid_until", "Notifier.sent_at", "Problem.since", "RestoreTest.failed_at", "RestoreTest.passed_at",
    "ScaleStatus.Change.at", "SetAside.reported_at", "Task.not_before", "Task.released_at", "Task.resumed_at",
    "Task.running_since", "TaskStatus.applied_at", "UpdateStatus.completed_at", "UpdateStatus.resumed_at",
    "UpdateStatus.retried_at", "UpdateStatus.started_at", "VolumeMove.began_at",
    "VolumeMove.ready_at", "VolumeMove.since", "VolumeMove.stopped_at",
    "Task.confirmation_asked_at", "Task.confirmed_until", "NodeReboot.since", "NodeReboot.back_since",
    "Rollout.last_progress_at", "Rollout.stable_at", "Task.recovered_at", "Task.blocked_since", "NodeStatus.booted_at",
    "Notifier.rejected_at", "ImagePrefetch.advanced_at", "Task.download_advanced_at", "Rerun.since",
    "ChallengeRecord.created_at", "ShippedTime.since", "ShippedTime.not_before",
})  # fmt: skip
# Expiry times of credentials. Unlike waits, they must never be restarted.
EXPIRIES = frozenset({"BrowserSession.expires_at", "Invitation.expires_at"})
# Timestamps of volume copies, whose age bounds data loss. Clamping would make a copy look newer than it is, so a future
# timestamp is cleared instead.
AGES = frozenset({"VolumeCopy.taken_at"})
# Calendar times, and times that are compared with the dates of certificates or backups. Schedules and backup plans
# follow a corrected clock by their own rules.
CALENDAR = frozenset({
    "BackupStatus.due_at", "BackupStatus.overdue_at", "Cluster.removed_nodes", "JobRun.planned_at",
    "RemovedVolume.removed_at", "RestoreTest.due_at", "ScheduleStatus.next_at", "ScheduleStatus.planned_until",
    "ScheduleStatus.queued", "User.expires_at", "NodeReboot.window", "LostVolume.last_backups",
    "LostVolume.restored_at", "Recovery.began_at", "PastProblem.start", "PastProblem.end", "LostVolume.taken_at",
})  # fmt: skip
# Times that are only displayed, and readings of other nodes' clocks.
DISPLAY = frozenset({
    "Alert.since", "AuditRecord.at", "BackupSearch.time", "BackupSnapshot.time", "ContainerStatus.first_ended_at",
    "ContainerStatus.running_at", "ContainerStatus.started_at", "Decision.at", "FormerMachine.got_at",
    "JobRun.ended_at", "JobStatus.last_execution", "LostVolume.last_backup_at", "Meta.created_at", "Meta.updated_at",
    "Node.obsolete_copies", "NodeUsage.measured_at", "ScheduleStatus.succeeded_at", "Service.asleep_since",
    "Service.rebalance_asked", "ServiceRevision.since", "Task.running_since_on_node", "TaskStatus.timestamp",
    "User.created_at", "User.renewed_at", "Volume.created_at", "VolumeLineage.created_at", "Rollout.succeeded_at",
    "Recovery.finished_at", "LostVolume.synced_at", "Task.unhealthy_at_on_node", "VolumeHome.resumed_at",
    "VolumeHome.replaced_created_at", "WriteFailure.seen_at",
})  # fmt: skip
# Object kinds whose `meta` timestamps are clamped too, because timeouts and delays are measured from them.
_TIMED_BY_META = (Task, Notifier, StackRun, StackBatch)
# Seconds between two clamped events. It keeps their order, and is just above the resolution of a float.
_TICK = 1e-6


async def clamp(store: Store, now: float, reached: float = 0.0) -> int:
    """Clamp the timestamps of objects written by a clock that was ahead, and return the number of such objects.

    A future event time becomes `now`. A deadline stays as far ahead as when it was written. A wait may thus restart,
    but is never cut short. A credential keeps the lifetime that it had left at `reached` (the leader's time before the
    clock step) or at the last transaction, whichever is later.
    """
    reached = max(reached, store.proposed_at)
    ahead: list[StoreObject] = []
    events: set[float] = set()

    def find() -> Iterator[None]:
        for obj in store.everything():
            written_at = seconds(obj.meta.updated_at)
            if written_at > now + MAX_SKEW and (isinstance(obj, _TIMED_BY_META) or _has_waits(obj.DESCRIPTOR)):
                ahead.append(obj)
                events.update(at for at in map(seconds, _waits(obj)) if now < at <= written_at)
            elif reached > now + MAX_SKEW and _expiries(obj):
                ahead.append(obj)
            yield

    await go_through(find())
    clamped = {at: now + rank * _TICK for rank, at in enumerate(sorted(events))}
    await store.batch(partial(_rewrite, found=obj, clamped=clamped, now=now, reached=reached) for obj in ahead)
    return len(ahead)


def _rewrite(tx: Transaction, found: StoreObject, clamped: dict[float, float], now: float, reached: float) -> None:
    obj = copy.deepcopy(tx.table(type(found)).get(found.id))
    if obj is None:
        return
    written_at = seconds(found.meta.updated_at)
    if isinstance(obj, VolumeHome):
        for one in (obj.promoted, *obj.copies):
            if seconds(one.taken_at) > now + MAX_SKEW:
                one.ClearField("taken_at")
    for stamp in _waits(obj):
        if (at := seconds(stamp)) > written_at:
            stamp.CopyFrom(timestamp(now + at - written_at))
        elif at in clamped:
            stamp.CopyFrom(timestamp(clamped[at]))
    for end in _expiries(obj):
        end.CopyFrom(timestamp(now + seconds(end) - max(reached, written_at)))
    tx.update(obj)


def _expiries(obj: StoreObject) -> list[Timestamp]:
    if not isinstance(obj, Cluster):
        return []
    invitations = [user.invitation.expires_at for user in obj.users.values() if user.HasField("invitation")]
    return invitations + [session.expires_at for session in obj.sessions.values()]


def _waits(message: Message) -> Iterator[Timestamp]:
    if isinstance(message, JobRun) and message.HasField("ended_at"):
        # No wait depends on a finished run, and a change would falsify its duration and repeat its event.
        return
    if isinstance(message, _TIMED_BY_META):
        yield message.meta.created_at
    for field, value in message.ListFields():
        if (content := _content_of(field)) is not None and (_name_of(field) in WAITS or _has_waits(content)):
            parts = [value] if isinstance(value, Message) else value.values() if _is_map(field) else value
            for part in parts:
                yield from [part] if isinstance(part, Timestamp) else _waits(part)


@cache
def _has_waits(descriptor: Descriptor) -> bool:
    return not WAITS.isdisjoint(timestamp_fields(descriptor))


def timestamp_fields(descriptor: Descriptor) -> set[str]:
    """The names of all timestamp fields in a message, at any depth."""
    names, seen, pending = set(), {descriptor}, [descriptor]
    while pending:
        for field in pending.pop().fields:
            content = _content_of(field)
            if content == Timestamp.DESCRIPTOR:
                names.add(_name_of(field))
            elif content is not None and content not in seen:
                seen.add(content)
                pending.append(content)
    return names


def _content_of(field: FieldDescriptor) -> Descriptor | None:
    """The type of the messages that a field holds; None for scalars."""
    content: Descriptor | None = field.message_type
    return _content_of(content.fields_by_name["value"]) if content is not None and _is_map(field) else content


def _name_of(field: FieldDescriptor) -> str:
    """Return a field's name in the form that the lists above use."""
    return str(field.full_name).removeprefix("flota.v1.")


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)
