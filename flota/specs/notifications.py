"""The topics of notifications, and a notifier's state in words. Shared by managers and clients."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.v1.notifications_pb2 import Notifier

# For `notify add --on`. Each problem code has one of them (manager/problems/).
TOPICS = ("node", "replicas", "deploy", "run", "backup", "certificate", "disk", "copies", "route", "network", "swarm")


def topics_text(notifier: Notifier) -> str:
    return ",".join(notifier.topics) or "all"


def status_text(notifier: Notifier) -> str:
    waiting = f" ({len(notifier.outbox)} waiting)" if notifier.outbox else ""
    return (f"failing: {notifier.error}" if notifier.error else "ok") + waiting


def open_alerts(notifier: Notifier) -> list[str]:
    """What has been reported and is not over, oldest first."""
    alerts = sorted(notifier.alerts.values(), key=lambda alert: (alert.since.seconds, alert.text))
    return [alert.text for alert in alerts if alert.reported]


def alerts_about(subject: str, notifiers: Iterable[Notifier]) -> list[str]:
    """The open alerts about one object, each once."""
    alerts = {key: alert for notifier in notifiers for key, alert in notifier.alerts.items() if alert.reported}
    return [alert.text for key, alert in sorted(alerts.items()) if key.partition("/")[2] == subject]
