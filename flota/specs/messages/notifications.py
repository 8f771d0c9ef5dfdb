"""The topics of notifications, and a notifier's state in words. Shared by managers and clients."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.v1.notifications_pb2 import Notifier

# The topics of `notify add --on`. Each problem code belongs to one topic (manager/problems/).
TOPICS = ("node", "replicas", "deploy", "run", "backup", "certificate", "disk", "copies", "route", "network", "swarm")
# Further values of `--on`. ALL selects all TOPICS. DEPLOYED (successful deploys) must be named explicitly.
ALL, DEPLOYED = "all", "deployed"
CHOICES = (*TOPICS, ALL, DEPLOYED)
# The only topic of a notifier that `notify heartbeat` has added.
HEARTBEAT = "heartbeat"
# Maps the URL scheme of each on-call service that can resolve incidents to the name of the deduplication key in its
# Apprise plugin.
PAGERS = {
    **dict.fromkeys(("pagerduty", "ilert", "incidentio", "firehydrant", "squadcast"), "dedup"),
    **dict.fromkeys(("goalert", "goalerts", "opsimate", "opsimates"), "dedup"),
    **dict.fromkeys(("opsgenie", "jira"), "alias"),
    **dict.fromkeys(("splunk", "victorops"), "entity_id"),
    "pagertree": "thirdparty",
    "signl4": "external_id",
}


def is_heartbeat(notifier: Notifier) -> bool:
    return HEARTBEAT in notifier.topics


def is_pager(notifier: Notifier) -> bool:
    """Whether the receiver keeps one incident for each alert."""
    return notifier.scheme in PAGERS


def is_subscribed(notifier: Notifier, topic: str) -> bool:
    """Whether the notifier gets the problems of this topic."""
    return not notifier.topics or ALL in notifier.topics or topic in notifier.topics


def topics_text(notifier: Notifier) -> str:
    return ",".join(notifier.topics) or "all"


def status_text(notifier: Notifier) -> str:
    waiting = f" ({len(notifier.outbox)} waiting)" if notifier.outbox else ""
    dropped = f" ({notifier.rejected} dropped)" if notifier.rejected else ""
    was_last_refused = notifier.rejected_at.ToNanoseconds() > notifier.sent_at.ToNanoseconds()
    error = notifier.error or (notifier.rejection if was_last_refused else "")
    return (f"failing: {error}" if error else "ok") + waiting + dropped


def open_alerts(notifier: Notifier) -> list[str]:
    """Return the texts of the alerts that were sent and are not yet resolved, oldest first."""
    alerts = sorted(notifier.alerts.values(), key=lambda alert: (alert.since.seconds, alert.text))
    return [alert.text for alert in alerts if alert.reported]


def alerts_about(subject: str, notifiers: Iterable[Notifier]) -> list[str]:
    """The open alerts about one object, each once."""
    alerts = {key: alert for notifier in notifiers for key, alert in notifier.alerts.items() if alert.reported}
    return [alert.text for key, alert in sorted(alerts.items()) if key.partition("/")[2] == subject]
