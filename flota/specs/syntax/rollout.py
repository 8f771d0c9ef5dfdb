"""Short forms of canaries and of autoscaling targets: `10%:2m,50%:5m`, `70%`."""

import re
from collections.abc import Iterable

from flota.specs.errors import BadValue
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration
from flota.v1.releases_pb2 import CanaryConfig

_NUMBER = re.compile(r"[0-9]{1,9}(\.[0-9]{1,6})?")
_STEP = re.compile(r"([0-9]{1,2}) ?%(?: ?: ?(.+))?")


def parse_steps(text: str) -> list[CanaryConfig.Step]:
    """A canary's steps; none for an empty text. Raises BadValue."""
    steps = []
    for part in text.split(",") if text.strip() else ():
        found = _STEP.fullmatch(part.strip())
        if found is None or not int(found[1]):
            raise BadValue(text, "steps such as 10%:2m,50%:5m are needed, each from 1% to 99%")
        duration = duration_message(parse_duration(found[2])) if found[2] else None
        steps.append(CanaryConfig.Step(percent=int(found[1]), duration=duration))
    return steps


def steps_text(steps: Iterable[CanaryConfig.Step]) -> str:
    """The inverse of `parse_steps`."""
    return ",".join(
        f"{step.percent}%" + (f":{format_duration(nanoseconds_of(step.duration))}" if step.HasField("duration") else "")
        for step in steps
    )


def parse_number(text: str) -> float:
    """A decimal number that is not negative. Raises BadValue."""
    if not _NUMBER.fullmatch(text.strip()):
        raise BadValue(text, "a number such as 100 or 1.5 is needed")
    return float(text)


def number_text(number: float) -> str:
    """The inverse of `parse_number`."""
    return f"{number:f}".rstrip("0").rstrip(".")


def parse_percent(text: str) -> float:
    """Parse a percentage. Only 0 may omit the % sign, because 0.7 could mean 70%. Raises BadValue."""
    number, sign, rest = text.partition("%")
    if rest.strip() or not _NUMBER.fullmatch(number.strip()) or (not sign and float(number)):
        raise BadValue(text, "a percentage such as 70% is needed")
    return float(number)


def percent_text(number: float) -> str:
    """The inverse of `parse_percent`."""
    return f"{number_text(number)}%"
