"""Sends trigger and resolve events to on-call services. This module runs in the sender's child process.

Apprise opens and closes incidents, but by default it either omits the deduplication key or derives it from the text.
The sender therefore passes flota's key, and selects the action that maps the type `success` to a resolve event.
"""

from typing import Any
from urllib.parse import quote

import apprise
import requests
from apprise.plugins import url_to_dict
from apprise.plugins.jira import JIRA_API_LOOKUP
from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP

from flota.manager.controllers.notifications.limits import fitted
from flota.specs.messages.notifications import PAGERS

# Services with Opsgenie's Alert API, and their endpoints by region.
_ALERT_APIS: dict[str, dict[str, str]] = {"opsgenie": OPSGENIE_API_LOOKUP, "jira": JIRA_API_LOOKUP}
_PRIORITIES = {"failure": "P1", "warning": "P3"}


def send_event(url: str, asset: apprise.AppriseAsset, incident: str, kind: str, title: str, body: str) -> bool:
    """Resolve the incident if `kind` is success, and otherwise trigger it. Returns whether the event was accepted."""
    settings = url_to_dict(url)  # type: ignore[no-untyped-call]
    scheme = settings["schema"]
    settings |= {PAGERS[scheme]: incident, "action": "map"}
    if scheme in _ALERT_APIS:
        # Without `batch` Apprise creates one alert for each responder, and the service drops all but the first.
        settings |= {"batch": True, "priority": settings.get("priority") or _PRIORITIES.get(kind)}
    if scheme == "pagerduty":
        settings["source"] = settings.get("source") or "flota"
        # An event has only a summary, in which Apprise would repeat the title.
        title = ""
    service = apprise.Apprise.instantiate(settings, asset)
    if service is None:
        return False
    if scheme in _ALERT_APIS and kind == "success":
        return _close_by_alias(service, _ALERT_APIS[scheme], incident, body)
    title, body = fitted(service, url, title, body)
    receivers = apprise.Apprise(service, asset)
    return bool(receivers.notify(body, title, apprise.NotifyType(kind), apprise.NotifyFormat.TEXT))


def _close_by_alias(service: Any, endpoints: dict[str, str], alias: str, note: str) -> bool:
    """Close an alert through the API directly.

    Apprise closes only alerts that it has recorded on disk. For other alerts it sends nothing and reports success.
    """
    url = f"{endpoints[service.region_name]}/{quote(alias, safe='')}/close"
    accepted, _ = service._fetch(requests.post, url, {"source": "flota", "note": note}, {"identifierType": "alias"})
    return bool(accepted)
