"""A notifier's outbox: which message is sent next, and when. Pure.

Chat, mail and webhooks get all waiting notices in one message, under a rate limit. A pager gets one event for each
notice, with a deduplication key. A heartbeat has no notices, and is due every minute.
"""

import copy
import hashlib
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from flota.base.backoff import doubled
from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.controllers.notifications.shortening import footer, shortened
from flota.specs.messages.notifications import is_heartbeat, is_pager, topics_text
from flota.specs.messages.wording import readable
from flota.v1.notifications_pb2 import Alert, Notice, Notifier

# Seconds that a notice waits for others with the same cause.
GATHER = 2.0
# The rate limit: at most BURST messages at once, and then one every PERIOD seconds.
BURST, PERIOD = 10, 300.0
FIRST_RETRY, MAX_RETRY = 5.0, 600.0
# healthchecks.io may ignore more than five requests a minute.
HEARTBEAT_INTERVAL, HEARTBEAT_RETRY = 60.0, 15.0
# Keeps a notifier far below the size limit of a Raft entry.
MAX_NOTICES = 200
_MAX_LINES, _MAX_TEXT = 20, 300
# PagerDuty refuses a longer summary.
_MAX_EVENT_LENGTH = 1024


@dataclass(frozen=True)
class Message:
    title: str
    body: str
    # Apprise's notification type: failure, warning, success or info. For an incident, success resolves it.
    kind: str
    # The deduplication key of a pager's incident.
    incident: str = ""
    # For a receiver that takes only a part of the body: its entries, the most important first, and the number of
    # notices that it stands for.
    entries: tuple[str, ...] = field(default=(), compare=False)
    total: int = field(default=0, compare=False)


class Rejection(str):
    """Why a receiver has refused a message for good. Any other error of a delivery is temporary."""


HEARTBEAT_MESSAGE = Message("", "", "heartbeat")


def one_line(text: str) -> str:
    return " ".join(text.split())[:_MAX_TEXT]


def post(notifier: Notifier, notice: Notice, now: float) -> None:
    """Append the notice to the outbox. For a pager it replaces the waiting notice of the same alert."""
    if is_pager(notifier):
        _remove(notifier, {waiting.number for waiting in notifier.outbox if waiting.key == notice.key})
    notifier.last_notice += 1
    added = notifier.outbox.add(number=notifier.last_notice, at=timestamp(now))
    added.MergeFrom(notice)
    added.text = one_line(notice.text)
    if len(notifier.outbox) > MAX_NOTICES:
        # Drop the oldest notice of the busiest topic, so that a flood does not push out the report of its cause.
        ((busiest, _),) = Counter(map(_topic, notifier.outbox)).most_common(1)
        _remove(notifier, {next(one.number for one in notifier.outbox if _topic(one) == busiest)})
        notifier.dropped += 1


def _topic(notice: Notice) -> str:
    return notice.key.partition("/")[0]


def _remove(notifier: Notifier, numbers: set[int]) -> None:
    for index in reversed(range(len(notifier.outbox))):
        if notifier.outbox[index].number in numbers:
            del notifier.outbox[index]


def send_at(notifier: Notifier, now: float) -> float:
    """The wall time at which the next message is due; infinite if there is none."""
    if is_heartbeat(notifier):
        return _heartbeat_at(notifier, now)
    if not notifier.outbox:
        return math.inf
    retry_at = (
        seconds(notifier.failed_at) + doubled(FIRST_RETRY, MAX_RETRY, notifier.failures - 1)
        if notifier.failures
        else 0.0
    )
    if not is_pager(notifier):
        return max(seconds(notifier.outbox[0].at) + GATHER, _limited_until(notifier), retry_at)
    # A new event skips the backoff of an earlier event, which may keep failing.
    due = _event_at(notifier, _next_event(notifier))
    return due if due > seconds(notifier.failed_at) else max(due, retry_at)


def _heartbeat_at(notifier: Notifier, now: float) -> float:
    last = seconds(notifier.failed_at if notifier.failures else notifier.sent_at)
    if last > now:
        # The clock was set back, or the previous leader's clock was ahead.
        return now
    if notifier.failures:
        return last + HEARTBEAT_RETRY
    # Heartbeats follow a fixed schedule, so the duration of a request does not add to the interval.
    return last + HEARTBEAT_INTERVAL - (last - seconds(notifier.meta.created_at)) % HEARTBEAT_INTERVAL


def _limited_until(notifier: Notifier) -> float:
    return seconds(notifier.paid_until) - (BURST - 1) * PERIOD


def _event_at(notifier: Notifier, notice: Notice) -> float:
    """Return when a pager event is due.

    The rate limit delays only resolve events, so that a flapping problem stays one incident.
    """
    at = seconds(notice.at)
    return at + PERIOD if notice.over and at < _limited_until(notifier) else at


def _next_event(notifier: Notifier) -> Notice:
    """Return the next pager event. Critical problems come first, then warnings, then resolve events."""
    return min(notifier.outbox, key=lambda notice: (notice.over, notice.warning, _event_at(notifier, notice)))


def _incident(cluster_id: str, key: str) -> str:
    """Return a deduplication key that is the same under every leader, and differs between swarms."""
    return "flota-" + hashlib.sha256(f"{cluster_id} {key}".encode()).hexdigest()[:32]


def message_of(notifier: Notifier, cluster_id: str) -> Message:
    """Build the notifier's next message. The notifier must have one pending."""
    if is_heartbeat(notifier):
        return HEARTBEAT_MESSAGE
    if not is_pager(notifier):
        return _digest(notifier)
    notice = _next_event(notifier)
    kind = "success" if notice.over else "warning" if notice.warning else "failure"
    body = shortened(_entry(notice), _MAX_EVENT_LENGTH)
    # Notices that a leader of release 0.2.0 stored have no key.
    return Message(_title(notice), body, kind, _incident(cluster_id, notice.key or notice.text), total=1)


def _entry(notice: Notice) -> str:
    """The notice's text, and indented below it the severity, the fix and the consequences."""
    lines = [("Resolved: " if notice.over else "Escalated: " if notice.escalated else "") + notice.text]
    if notice.fix:
        lines.append(f"Severity: {'warning' if notice.warning else 'critical'}. Fix: {notice.fix}")
    return readable("\n  ".join([*lines, *(f"Consequence: {text}" for text in notice.consequences)]))


def _title(notice: Notice) -> str:
    return f"flota: {notice.text.partition(': ')[0]}"


def _digest(notifier: Notifier) -> Message:
    """The whole outbox as one message. If there are too many lines, the least important are only counted."""
    notices = notifier.outbox
    resolved, deployed = sum(one.over for one in notices), sum(one.announcement for one in notices)
    counts = {"new": len(notices) - resolved - deployed, "resolved": resolved, "deployed": deployed}
    summary = ", ".join(f"{count} {word}" for word, count in counts.items() if count)
    title = _title(notices[0]) if len(notices) == 1 and not resolved else f"flota: {summary}"
    lines = list(map(_entry, notices if len(notices) <= _MAX_LINES else _most_important(notices)))
    if left_out := len(notices) - len(lines) + notifier.dropped:
        lines.append(footer(left_out))
    kind, entries = "failure" if counts["new"] else "success", tuple(map(_entry, _most_important(notices)))
    return Message(title, "\n".join(lines), kind, entries=entries, total=len(notices) + notifier.dropped)


def _most_important(notices: Sequence[Notice]) -> list[Notice]:
    """Return the latest notices of up to _MAX_LINES alerts: open alerts first, and round-robin by topic.

    A lost node is therefore named even if hundreds of services fail with it.
    """
    latest = {notice.key or notice.number: notice for notice in notices}
    turns = Counter[str]()
    ranks: dict[int, tuple[bool, int, bool]] = {}
    for notice in sorted(latest.values(), key=lambda one: (one.over, one.warning, -one.number)):
        turns[_topic(notice)] += 1
        ranks[notice.number] = notice.over or notice.announcement, turns[_topic(notice)], notice.warning
    return sorted(latest.values(), key=lambda notice: ranks[notice.number])[:_MAX_LINES]


def messages_for_test(notifier: Notifier) -> list[Message]:
    """The messages of `flota notify test`. A pager gets an incident, which is then resolved."""
    if is_heartbeat(notifier):
        return [HEARTBEAT_MESSAGE]
    title, body = "flota: test", f"Notifier {notifier.name} works. Its topics: {topics_text(notifier)}."
    if is_pager(notifier):
        return [Message(title, body, kind, _incident(notifier.id, "test")) for kind in ("warning", "success")]
    return [Message(title, body, "info")]


def after_test(stored: Notifier, now: float, error: str = "") -> Notifier:
    """Record the result of a test. A failure shows in the status, and delays no message.

    A success makes the next attempt due, and the open dropped alerts (`is_due_again`). The failures of other messages
    are kept until that attempt succeeds.
    """
    notifier = copy.deepcopy(stored)
    if error:
        notifier.error = one_line(error)
        return notifier
    notifier.ClearField("failed_at")
    notifier.ClearField("rejected_at")
    notifier.sent_at.CopyFrom(timestamp(now))
    if not notifier.failures:
        notifier.error = ""
    return notifier


def is_due_again(notifier: Notifier, alert: Alert) -> bool:
    """Whether the alert was dropped, and a test has succeeded since. Only its condition has the text for a notice."""
    return alert.is_dropped and not notifier.HasField("rejected_at")


def after_delivery(stored: Notifier, sent: Notifier, error: str, now: float) -> Notifier:
    """Record the result of a delivery. `sent` is the notifier from which the message was made; newer notices stay."""
    notifier = copy.deepcopy(stored)
    is_rejected = isinstance(error, Rejection)
    notifier.error = "" if is_rejected else one_line(error)
    if error and not is_rejected:
        notifier.failures += 1
        notifier.failed_at.CopyFrom(timestamp(now))
        return notifier
    delivered = [_next_event(sent)] if is_pager(sent) else sent.outbox
    _remove(notifier, {notice.number for notice in delivered})
    notifier.failures = 0
    notifier.dropped = max(0, stored.dropped - sent.dropped)
    if is_rejected:
        notifier.rejected += 1
        notifier.rejection = one_line(error)
        notifier.rejected_text = next((notice.text for notice in _most_important(delivered)), "")
    for notice in delivered:
        if notice.key in notifier.alerts:
            notifier.alerts[notice.key].is_dropped = is_rejected and not notice.over
    (notifier.rejected_at if is_rejected else notifier.sent_at).CopyFrom(timestamp(now))
    if any(not (is_pager(sent) and notice.over) for notice in delivered):
        paid_until = min(max(now, seconds(stored.paid_until)) + PERIOD, now + BURST * PERIOD)
        notifier.paid_until.CopyFrom(timestamp(paid_until))
    return notifier
