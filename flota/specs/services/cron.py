"""Evaluates cron expressions in a time zone, as instants in Unix seconds. `cronsim` parses the fields.

Daylight saving follows Debian's cron. A fixed time that the clock skips is scheduled right after the jump. A fixed time
that the clock repeats is scheduled once. An expression with `*` in its minute or hour follows real time. This module
never reads a clock.
"""

import math
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from functools import cache, lru_cache
from importlib.resources import files
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from flota.specs.errors import BadValue, SpecError, did_you_mean
from flota.specs.syntax.units import NANO, parse_duration

MAX_LENGTH = 256
MAX_INTERVAL = 366 * 86400

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_FORMS = (
    "five fields (minute, hour, day of month, month, day of week), six with seconds first, "
    "@hourly, @daily, @weekly, @monthly, @yearly or @every DURATION"
)
# cronsim's names of the fields, in their order.
_RANGES = {
    "second": "0-59",
    "minute": "0-59",
    "hour": "0-23",
    "day-of-month": "1-31 or L, and a day that the month has",
    "month": "1-12 or JAN-DEC",
    "day-of-week": "0-7 or SUN-SAT",
}
_ANY_DAY = datetime(2024, 1, 1, tzinfo=UTC)


@dataclass(frozen=True)
class Cron:
    """The schedule of a parsed expression. Created by `parse_cron` or `check_cron`."""

    zone: tzinfo
    # The five standard cron fields. This class handles the seconds itself, because cronsim ignores its daylight saving
    # rules for an expression with six fields.
    fields: str = ""
    seconds: tuple[int, ...] = (0,)
    # The `@every` interval in seconds. It counts from 1970, so that a deploy or a new leader does not shift the runs.
    interval: int = 0

    def next_after(self, time: float) -> int | None:
        """The first instant strictly later than `time`; None if there is none in 50 years."""
        whole = math.floor(time)
        if self.interval:
            return (whole // self.interval + 1) * self.interval
        # Start with the current minute, which may have scheduled seconds left. In a repeated hour, cronsim also yields
        # past minutes.
        for minute in CronSim(self.fields, datetime.fromtimestamp(whole - whole % 60 - 1, self.zone)):
            start = int(minute.timestamp())
            for second in self.seconds:
                if start + second > whole:
                    return start + second
        return None

    def newest_between(self, after: float, until: float) -> int | None:
        """Return the last scheduled time in (`after`, `until`], or None. Bisection keeps long intervals cheap."""
        newest = self.next_after(after)
        if newest is None or newest > until:
            return None
        probe, limit = newest, math.floor(until)
        while newest < limit:
            found = self.next_after(probe)
            if found is not None and found <= limit:
                newest = found
            else:
                limit = probe
            probe = (newest + limit) // 2
        return newest


def check_cron(expression: str, zone: str, expression_path: str = "cron", zone_path: str = "time_zone") -> Cron:
    """Like `parse_cron`, but for spec validation: raises SpecError with the path of the invalid field."""
    try:
        parse_zone(zone)
    except BadValue as error:
        raise SpecError.of(zone_path, "time zone", zone, error.allowed) from None
    try:
        return parse_cron(expression, zone)
    except BadValue as error:
        raise SpecError.of(expression_path, "schedule", error.value, error.allowed) from None


@lru_cache(maxsize=4096)
def parse_cron(expression: str, zone: str = "") -> Cron:
    """Parse a cron expression. Raises BadValue.

    If `zone` is empty, the zone comes from a prefix `CRON_TZ=ZONE` or `TZ=ZONE`, and defaults to UTC.
    """
    if len(expression) > MAX_LENGTH:
        raise BadValue(expression[:40] + "…", f"at most {MAX_LENGTH} characters")
    words = expression.split()
    if words and words[0].startswith(("CRON_TZ=", "TZ=")):
        named = words.pop(0).partition("=")[2]
        if zone and zone != named:
            raise BadValue(expression, f"it names another time zone than {zone!r}")
        zone = named
    where = parse_zone(zone)
    if len(words) == 2 and words[0] == "@every":
        return Cron(where, interval=_interval(expression, words[1]))
    if len(words) == 1:
        words = _ALIASES.get(words[0].lower(), "").split()
    if len(words) not in (5, 6):
        raise BadValue(expression, _FORMS)
    words = ["0"] * (6 - len(words)) + ["*" if word == "?" else word for word in words]
    try:
        seconds = CronSim(" ".join(words), _ANY_DAY).seconds
    except CronSimError as error:
        field = str(error).removeprefix("Bad ")
        given = dict(zip(_RANGES, words, strict=True))[field]
        raise BadValue(expression, f"the {field.replace('-', ' ')} is {given!r}; allowed: {_RANGES[field]}") from None
    cron = Cron(where, " ".join(words[1:]), tuple(sorted(seconds)))
    if cron.next_after(_ANY_DAY.timestamp()) is None:
        raise BadValue(expression, "no date matches it")
    return cron


def parse_zone(name: str) -> tzinfo:
    """A zone of the IANA database; empty is UTC. Raises BadValue."""
    if name in ("", "UTC"):
        return UTC
    if name not in _zone_names():
        hint = did_you_mean(name[:64], _zone_names())
        raise BadValue(name[:64], f"a name of the IANA time zone database, such as Europe/Madrid or UTC{hint}")
    return ZoneInfo(name)


@cache
def _zone_names() -> frozenset[str]:
    # Use the tzdata package's list. The system's list also has `localtime`, which can differ between managers.
    return frozenset(files("tzdata").joinpath("zones").read_text().split())


def _interval(expression: str, text: str) -> int:
    try:
        seconds, rest = divmod(parse_duration(text), NANO)
    except BadValue as error:
        raise BadValue(expression, f"after @every: {error.allowed}") from None
    if rest or not 1 <= seconds <= MAX_INTERVAL:
        raise BadValue(expression, "after @every: whole seconds, from 1s to 366 days")
    return seconds
