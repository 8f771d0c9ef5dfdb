"""What a notifier is told, and when. Pure.

A condition becomes an alert; the alert puts one notice into the outbox at once, and one when it has been
absent for a while. Alerts, outbox and rate limit are stored, so a new leader repeats and forgets nothing.
"""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from flota.manager.clock import seconds, timestamp
from flota.manager.controllers.notifications.conditions import Condition
from flota.v1.notifications_pb2 import Alert, Notifier

# Seconds for which a condition must be absent to be over: what comes and goes is one alert.
OVER_AFTER = 30.0
# Seconds that a notice waits for others with the same cause.
GATHER = 2.0
# At most BURST messages at once, and then one every PERIOD seconds. What waits meanwhile goes into one message.
BURST, PERIOD = 10, 300.0
FIRST_RETRY, MAX_RETRY = 5.0, 600.0
# Alerts of one topic, and notices in the outbox: a notifier must fit into a Raft entry many times over.
MAX_ALERTS, MAX_NOTICES = 100, 200
_LINES, _MAX_TEXT = 20, 300


@dataclass(frozen=True)
class Message:
    title: str
    body: str
    # In Apprise's words: failure, success or info.
    kind: str


def decide(stored: Notifier, conditions: Mapping[str, Condition], now: float) -> tuple[Notifier, float]:
    """The notifier with its alerts and outbox brought up to date, and when time alone will change them."""
    notifier = Notifier()
    notifier.CopyFrom(stored)
    wanted = _selected(stored, conditions)
    wake_at = math.inf
    for key in sorted(wanted.keys() | stored.alerts.keys()):
        condition = wanted.get(key)
        if condition is None:
            wake_at = min(wake_at, _absent(notifier, key, now))
        elif not condition.unknown:
            _present(notifier, key, condition, now)
        elif not notifier.alerts[key].reported:
            del notifier.alerts[key]
        else:
            notifier.alerts[key].ClearField("absent_since")
    return notifier, wake_at


def _selected(notifier: Notifier, conditions: Mapping[str, Condition]) -> dict[str, Condition]:
    """Those of its topics. Beyond MAX_ALERTS of a topic, one condition stands for the rest."""
    selected = {key: condition for key, condition in conditions.items() if key in notifier.alerts}
    counts = Counter(key.partition("/")[0] for key in notifier.alerts)
    for key, condition in conditions.items():
        topic = key.partition("/")[0]
        if key in selected or condition.unknown or (notifier.topics and topic not in notifier.topics):
            continue
        counts[topic] += 1
        if counts[topic] <= MAX_ALERTS:
            selected[key] = condition
        else:
            selected[f"{topic}/"] = Condition(f"more than {MAX_ALERTS} alerts of the topic {topic}")
    return selected


def _present(notifier: Notifier, key: str, condition: Condition, now: float) -> None:
    if key not in notifier.alerts or notifier.alerts[key].episode != condition.episode:
        notifier.alerts[key].CopyFrom(Alert(since=timestamp(now), episode=condition.episode))
    alert = notifier.alerts[key]
    alert.ClearField("absent_since")
    if alert.reported:
        return
    alert.reported, alert.text = True, " ".join(condition.text.split())[:_MAX_TEXT]
    _post(notifier, alert.text, now, over=False)


def _absent(notifier: Notifier, key: str, now: float) -> float:
    """Resolve the alert once its condition has been absent for OVER_AFTER."""
    alert = notifier.alerts[key]
    if not alert.HasField("absent_since"):
        alert.absent_since.CopyFrom(timestamp(now))
    if (due := seconds(alert.absent_since) + OVER_AFTER) > now:
        return due
    if alert.reported:
        _post(notifier, alert.text, now, over=True)
    del notifier.alerts[key]
    return math.inf


def _post(notifier: Notifier, text: str, now: float, over: bool) -> None:
    notifier.last_notice += 1
    notifier.outbox.add(number=notifier.last_notice, at=timestamp(now), text=text, over=over)
    if len(notifier.outbox) > MAX_NOTICES:
        del notifier.outbox[0]
        notifier.dropped += 1


def send_at(notifier: Notifier) -> float:
    """When the outbox is to be sent (wall seconds); infinite if it is empty."""
    if not notifier.outbox:
        return math.inf
    retry = min(MAX_RETRY, FIRST_RETRY * 2.0 ** min(notifier.failures - 1, 10))
    return max(
        seconds(notifier.outbox[0].at) + GATHER,
        seconds(notifier.paid_until) - (BURST - 1) * PERIOD,
        seconds(notifier.failed_at) + retry if notifier.failures else 0.0,
    )


def message_of(notifier: Notifier) -> Message:
    """All of the outbox. If there are too many lines, the oldest are only counted."""
    lines = [f"Resolved: {notice.text}" if notice.over else notice.text for notice in notifier.outbox]
    over = sum(notice.over for notice in notifier.outbox)
    counts = [f"{count} {word}" for count, word in ((len(lines) - over, "new"), (over, "resolved")) if count]
    title = lines[0].partition(": ")[0] if len(lines) == 1 and not over else ", ".join(counts)
    if left_out := max(0, len(lines) - _LINES) + notifier.dropped:
        lines = [*lines[-_LINES:], f"and {left_out} more; what is still wrong: flota notify alerts"]
    return Message(f"flota: {title}", "\n".join(lines), "success" if over == len(notifier.outbox) else "failure")


def after_delivery(stored: Notifier, sent: Notifier, error: str, now: float) -> Notifier:
    """`sent`: the notifier as it was when its message was made. Notices that came since stay."""
    notifier = Notifier()
    notifier.CopyFrom(stored)
    notifier.error = error[:_MAX_TEXT]
    if error:
        notifier.failures += 1
        notifier.failed_at.CopyFrom(timestamp(now))
        return notifier
    del notifier.outbox[: sum(notice.number <= sent.last_notice for notice in stored.outbox)]
    notifier.failures = 0
    notifier.dropped = max(0, stored.dropped - sent.dropped)
    notifier.sent_at.CopyFrom(timestamp(now))
    notifier.paid_until.CopyFrom(timestamp(max(now, seconds(stored.paid_until)) + PERIOD))
    return notifier
