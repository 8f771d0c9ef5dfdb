"""The period that a page shows, as its query parameters choose it."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from aiohttp import web

from flota.base.wall_time import wall_time

# Charts have fine steps for the last ten minutes, and coarse steps for a day. All values are seconds.
STEP = 5.0
FINE_SPAN = 600.0
COARSE_STEP = 60.0
COARSE_SPAN = 86400.0
_RANGES = {"6h": 6 * 3600.0, "24h": COARSE_SPAN}
# A link to an incident includes the time before it, which has its cause, and the time of the recovery.
_LEAD_TIME = 180
_TRAIL_TIME = 60


class Period(NamedTuple):
    """A period in Unix seconds, and the step of its charts."""

    since: float
    until: float
    step: float
    # The parameter `range` of a period that ends now; None if the period is fixed.
    range: str | None


def recent(name: str, now: float, default: float = FINE_SPAN) -> Period:
    """Return the range with this name. It ends at a whole step, so that open pages need no update between steps."""
    span = _RANGES.get(name, default)
    until = now - now % STEP
    return Period(until - span, until, STEP if span <= FINE_SPAN else COARSE_STEP, name if name in _RANGES else "")


def period_of(query: Mapping[str, str], default: float = FINE_SPAN) -> Period:
    """Read `range`, or `since` and `until`. Raises HTTPBadRequest."""
    now = float(wall_time())
    since = time_parameter(query, "since")
    until = time_parameter(query, "until")
    if since is None and until is None:
        return recent(query.get("range", ""), now, default)
    if since is not None and until is not None and until < since:
        raise web.HTTPBadRequest(text="since is later than until.")
    next_step = now - now % STEP + STEP
    end = next_step if until is None else min(next_step, until)
    start = end - default if since is None else min(since, end - STEP)
    return Period(start, end, STEP if start >= now - FINE_SPAN else COARSE_STEP, None)


def time_parameter(query: Mapping[str, str], name: str) -> int | None:
    """Read a parameter in Unix seconds; None if it is missing. Raises HTTPBadRequest."""
    text = query.get(name, "")
    if not re.fullmatch(r"[0-9]{0,11}", text):
        raise web.HTTPBadRequest(text=f"{name} is {text[:40]!r}, but must be seconds since 1970.")
    return int(text) if text else None


def query_around(start: float, end: float | None) -> str:
    """Return the query parameters for the time of an incident. `end` is None while it lasts."""
    since = f"since={max(0, int(start) - _LEAD_TIME)}"
    return since if end is None else f"{since}&until={int(end) + _TRAIL_TIME}"
