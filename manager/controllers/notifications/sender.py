"""The child process that checks a URL, or sends one message to it, with Apprise.

It reads one JSON object from standard input, which keeps the URL out of process listings, and writes one as its result.
Apprise runs outside the manager because it blocks and takes tens of megabytes.
"""

import gc
import json
import logging
import re
import signal
import sys
from urllib.parse import unquote

import apprise

from flota.manager.controllers.notifications.incidents import send_event

# The process's time limit in seconds. The manager's timeout is shorter.
_MAX_LIFE = 90


class _Reasons(logging.Handler):
    """Captures Apprise's last warning, because Apprise reports failure reasons only in its log."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.last = ""

    def emit(self, record: logging.LogRecord) -> None:
        self.last = record.getMessage()


def without_secrets(text: str, url: str) -> str:
    """Redact every part of the URL after its scheme from `text`, since any part may be a token."""
    rest = url.partition("://")[2] or url
    parts = {part for form in (rest, unquote(rest)) for part in re.split(r"[/:@?&=#,\s]+", form) if len(part) > 3}
    for part in sorted(parts, key=len, reverse=True):
        text = text.replace(part, "…")
    return " ".join(text.split())


def answer(job: dict[str, str]) -> str:
    """Check the URL, and send the message if the job has one. Returns the error, or an empty string."""
    reasons, logger = _Reasons(), logging.getLogger("apprise")  # noqa: TID251 - Apprise's own log
    logger.addHandler(reasons)
    logger.propagate = False
    asset = apprise.AppriseAsset(app_id="flota", app_desc="flota", async_mode=False)
    receivers = apprise.Apprise(asset=asset)
    if not receivers.add(job["url"]):
        return reasons.last or "Apprise does not know this form"
    if len(receivers) != 1:
        return "one URL is needed"
    if "body" not in job:
        return ""
    if job["incident"]:
        accepted = send_event(job["url"], asset, job["incident"], job["kind"], job["title"], job["body"])
    else:
        kind = apprise.NotifyType(job["kind"])
        accepted = bool(receivers.notify(job["body"], job["title"], kind, apprise.NotifyFormat.TEXT))
    return "" if accepted else reasons.last or "the receiver did not accept the message"


def main() -> None:
    # Exit eventually even if the manager has died.
    signal.alarm(_MAX_LIFE)
    # Apprise imports all its plugins, which creates many objects. This process is short-lived, so skip garbage
    # collection, both while it runs and at exit.
    gc.disable()
    job = json.load(sys.stdin)
    print(json.dumps({"error": without_secrets(answer(job), job["url"])[:1000]}))
    gc.freeze()


if __name__ == "__main__":
    main()
