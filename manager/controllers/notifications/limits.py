"""Fits a message to the limits that Apprise knows for a service. This module runs in the sender's child process."""

from collections.abc import Sequence
from typing import Any
from urllib.parse import parse_qs

from flota.manager.controllers.notifications.shortening import shortened, size_of

# Characters that Apprise may add around the title.
_MARGIN = 16


def fitted(
    service: Any, url: str, title: str, body: str, entries: Sequence[str] = (), total: int = 0
) -> tuple[str, str]:
    """Return the title and body within the limits of `service`, unless its URL says what to do with long messages."""
    if {"split", "upstream"} & set(parse_qs(url.partition("?")[2].lower()).get("overflow", ())):
        return title, body
    limit, max_lines = service.body_maxlen, service.body_max_line_count
    has_own_title = service.title_maxlen > 0
    max_title = service.title_maxlen if has_own_title else limit // 2
    if len(title) > max_title:
        title = f"{title[: max_title - 1]}…"
    if title and (service.overflow_amalgamate_title or not has_own_title):
        limit -= size_of(title) + _MARGIN
    if title and not has_own_title and max_lines > 1:
        max_lines -= 1
    return title, shortened(body, max(limit, 1), entries, total, max_lines)
