"""Decides which notices a notifier receives. Pure.

A condition becomes an alert. The alert puts one notice into the outbox at once, and another when the condition has been
absent for a while. Alerts are stored, so a new leader neither repeats nor forgets one.

A consequence is a condition caused by another condition. If the notifier receives the cause, the cause's notice lists
the consequence. The consequence's alert then only records that it was listed.
"""

import copy
import math
from collections import Counter
from collections.abc import Iterable, Mapping

from flota.manager.alerts.conditions import Condition
from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.controllers.notifications.deploys import Deploy, announce
from flota.manager.controllers.notifications.outbox import is_due_again, one_line, post
from flota.specs.messages.notifications import is_pager, is_subscribed
from flota.v1.notifications_pb2 import Alert, Notice, Notifier

# Seconds for which a condition must be absent to be resolved, so that a flapping condition is one alert.
OVER_AFTER = 30.0
# Limits on a notifier's alerts per topic. MAX_ALERTS keeps the stored notifier small. Pagers, where each alert opens an
# incident, have the lower limit MAX_INCIDENTS.
MAX_ALERTS, MAX_INCIDENTS = 100, 10
# A notice names this many consequences, each with at most this many characters.
_MAX_CONSEQUENCES, _MAX_CONSEQUENCE_LENGTH = 5, 150


def decide(
    stored: Notifier, conditions: Mapping[str, Condition], now: float, deploys: Iterable[Deploy] = ()
) -> tuple[Notifier, float]:
    """Return the notifier with updated alerts and outbox, and the time at which to decide again."""
    notifier = copy.deepcopy(stored)
    wanted = _selected(stored, conditions)
    wake_at = math.inf
    # A consequence that was reported before its cause keeps its own alert.
    separate = {key for key, alert in stored.alerts.items() if not alert.cause}
    consequences: dict[str, dict[str, Condition]] = {}
    for key, condition in sorted(wanted.items()):
        if key in notifier.alerts:
            notifier.alerts[key].ClearField("absent_since")
        if condition.cause in wanted and key not in separate:
            consequences.setdefault(condition.cause, {})[key] = condition
    for key in sorted(stored.alerts.keys() - wanted.keys()):
        wake_at = min(wake_at, _absent(notifier, key, wanted, now))
    for key, condition in sorted(wanted.items()):
        if not condition.unknown and key not in consequences.get(condition.cause, ()):
            _present(notifier, key, condition, consequences.get(key, {}), now)
    # Drop the alert of a consequence that outlasts its cause, so that the next decision treats the condition as new.
    for key in [key for key, alert in notifier.alerts.items() if alert.cause and alert.cause not in notifier.alerts]:
        del notifier.alerts[key]
    for notice in announce(notifier, deploys, now):
        post(notifier, notice, now)
    return notifier, wake_at


def _selected(notifier: Notifier, conditions: Mapping[str, Condition]) -> dict[str, Condition]:
    """The conditions of the notifier's topics. One summary replaces those that exceed the limit of a topic."""
    max_separate = MAX_INCIDENTS if is_pager(notifier) else MAX_ALERTS
    selected = {key: condition for key, condition in conditions.items() if key in notifier.alerts}
    # Consequences open no incidents, so they are counted apart.
    counts = Counter((key.partition("/")[0], bool(alert.cause)) for key, alert in notifier.alerts.items())
    for key, condition in sorted(conditions.items(), key=lambda item: bool(item[1].cause)):
        topic, is_consequence = key.partition("/")[0], condition.cause in selected
        # Skip a notifier's own failure: the message could arrive only after the failure is over.
        if key in selected or not is_subscribed(notifier, topic) or notifier.id in _subjects(key):
            continue
        if condition.unknown and not is_consequence:
            continue
        counts[topic, is_consequence] += 1
        if counts[topic, is_consequence] <= (limit := MAX_ALERTS if is_consequence else max_separate):
            selected[key] = condition
        elif not condition.unknown:
            severity = max(condition.severity, selected.get(f"{topic}/", condition).severity)
            text = f"more than {limit} alerts of the topic {topic}"
            selected[f"{topic}/"] = Condition(text, severity=severity, fix="flota status --all")
    return selected


def _subjects(key: str) -> list[str]:
    return key.partition("/")[2].split()


def _present(
    notifier: Notifier, key: str, condition: Condition, consequences: Mapping[str, Condition], now: float
) -> None:
    """Post a notice if the alert is new or due again, has become critical, or has a new or escalated consequence."""
    if key not in notifier.alerts or notifier.alerts[key].episode != condition.episode:
        notifier.alerts[key].CopyFrom(Alert(since=timestamp(now), episode=condition.episode))
    alert = notifier.alerts[key]
    has_spread = any(_is_news(notifier.alerts.get(id), one, condition) for id, one in consequences.items())
    is_untold = not alert.reported or is_due_again(notifier, alert)
    if is_due := is_untold or _has_escalated(alert, condition) or has_spread:
        post(notifier, _notice(key, condition, escalated=not is_untold), now)
        alert.is_dropped &= not is_untold
        alert.reported, alert.cause = True, ""
        alert.text, alert.warning = one_line(condition.text), condition.is_warning
    for id, one in consequences.items():
        known = notifier.alerts.get(id, Alert(since=timestamp(now)))
        if is_due or not (one.unknown or known.reported):
            known.text, known.warning, known.episode, known.cause = one_line(one.text), one.is_warning, one.episode, key
            known.reported |= not one.unknown
            if id not in notifier.alerts:
                notifier.alerts[id].CopyFrom(known)


def _has_escalated(alert: Alert, condition: Condition) -> bool:
    return alert.warning and not condition.is_warning


def _is_news(alert: Alert | None, consequence: Condition, cause: Condition) -> bool:
    """Whether a consequence needs a notice. A warning about the same object as its cause needs none."""
    if consequence.unknown or (consequence.is_warning and consequence.subject == cause.subject):
        return False
    return alert is None or _has_escalated(alert, consequence)


def _notice(key: str, condition: Condition, escalated: bool) -> Notice:
    notice = Notice(key=key, text=condition.text, warning=condition.is_warning, fix=condition.fix, escalated=escalated)
    notice.consequences.extend(text[:_MAX_CONSEQUENCE_LENGTH] for text in condition.consequences[:_MAX_CONSEQUENCES])
    if more := len(condition.consequences) - len(notice.consequences):
        notice.consequences.append(f"{more} more; see flota status --all")
    return notice


def _absent(notifier: Notifier, key: str, wanted: Mapping[str, Condition], now: float) -> float:
    """Resolve the alert once its condition has been absent for OVER_AFTER."""
    alert = notifier.alerts[key]
    if not alert.HasField("absent_since"):
        alert.absent_since.CopyFrom(timestamp(now))
    if (due := seconds(alert.absent_since) + OVER_AFTER) > now:
        return due
    # Report a resolved consequence only if it was critical and its cause persists. Pagers have no incidents for
    # consequences.
    is_news = not alert.cause or (alert.cause in wanted and not alert.warning and not is_pager(notifier))
    if alert.reported and is_news:
        post(notifier, Notice(key=key, text=alert.text, over=True), now)
    del notifier.alerts[key]
    return math.inf
