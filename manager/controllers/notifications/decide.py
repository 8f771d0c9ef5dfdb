"""Decides which notices a notifier receives. Pure.

A condition becomes an alert. The alert puts one notice into the outbox at once, and another when the condition has been
absent for a while. Alerts are stored, so a new leader neither repeats nor forgets one.
"""

import copy
import math
from collections import Counter
from collections.abc import Iterable, Mapping

from flota.manager.clock import seconds, timestamp
from flota.manager.controllers.notifications.conditions import Condition
from flota.manager.controllers.notifications.deploys import Deploy, announce
from flota.manager.controllers.notifications.outbox import one_line, post
from flota.specs.notifications import is_pager, is_subscribed
from flota.v1.notifications_pb2 import Alert, Notice, Notifier
from flota.v1.problems_pb2 import Problem

# Seconds for which a condition must be absent to be resolved, so that a flapping condition is one alert.
OVER_AFTER = 30.0
# Limits on alerts per topic. The first keeps a notifier small in the store, and the second applies to pagers.
MAX_ALERTS, MAX_INCIDENTS = 100, 10


def decide(
    stored: Notifier, conditions: Mapping[str, Condition], now: float, deploys: Iterable[Deploy] = ()
) -> tuple[Notifier, float]:
    """Return the notifier with updated alerts and outbox, and the time at which to decide again."""
    notifier = copy.deepcopy(stored)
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
    for notice in announce(notifier, deploys, now):
        post(notifier, notice, now)
    return notifier, wake_at


def _selected(notifier: Notifier, conditions: Mapping[str, Condition]) -> dict[str, Condition]:
    """The conditions of the notifier's topics. One summary replaces those that exceed the limit of a topic."""
    limit = MAX_INCIDENTS if is_pager(notifier) else MAX_ALERTS
    selected = {key: condition for key, condition in conditions.items() if key in notifier.alerts}
    counts = Counter(key.partition("/")[0] for key in notifier.alerts)
    for key, condition in conditions.items():
        topic = key.partition("/")[0]
        # Skip a notifier's own failure: the message could arrive only after the failure is over.
        if key in selected or condition.unknown or not is_subscribed(notifier, topic) or notifier.id in _subjects(key):
            continue
        counts[topic] += 1
        if counts[topic] <= limit:
            selected[key] = condition
        else:
            severity = max(condition.severity, selected.get(f"{topic}/", condition).severity)
            selected[f"{topic}/"] = Condition(f"more than {limit} alerts of the topic {topic}", severity=severity)
    return selected


def _subjects(key: str) -> list[str]:
    return key.partition("/")[2].split()


def _present(notifier: Notifier, key: str, condition: Condition, now: float) -> None:
    """Report a new alert. A pager is also notified when a warning becomes critical."""
    if key not in notifier.alerts or notifier.alerts[key].episode != condition.episode:
        notifier.alerts[key].CopyFrom(Alert(since=timestamp(now), episode=condition.episode))
    alert = notifier.alerts[key]
    alert.ClearField("absent_since")
    is_warning = condition.severity < Problem.SEVERITY_CRITICAL
    if not alert.reported or (is_pager(notifier) and alert.warning and not is_warning):
        alert.reported, alert.text, alert.warning = True, one_line(condition.text), is_warning
        post(notifier, Notice(key=key, text=alert.text, warning=is_warning), now)


def _absent(notifier: Notifier, key: str, now: float) -> float:
    """Resolve the alert once its condition has been absent for OVER_AFTER."""
    alert = notifier.alerts[key]
    if not alert.HasField("absent_since"):
        alert.absent_since.CopyFrom(timestamp(now))
    if (due := seconds(alert.absent_since) + OVER_AFTER) > now:
        return due
    if alert.reported:
        post(notifier, Notice(key=key, text=alert.text, over=True), now)
    del notifier.alerts[key]
    return math.inf
