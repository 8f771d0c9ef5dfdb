"""`--lost-after` and `x-flota.lost_after`: a duration, or never."""

from flota.specs.errors import BadValue
from flota.specs.syntax.units import duration_message, format_duration, nanoseconds_of, parse_duration
from flota.v1.specs_pb2 import LostAfter


def parse_lost_after(text: str) -> LostAfter | None:
    """Parse the value. Return None for "default" or an empty text. Raises BadValue."""
    if text in ("", "default"):
        return None
    if text == "never":
        return LostAfter(never=True)
    try:
        return LostAfter(duration=duration_message(parse_duration(text)))
    except BadValue:
        raise BadValue(text, "a duration such as 30s or 5m is needed, or never, or default") from None


def lost_after_text(lost_after: LostAfter | None) -> str:
    """The inverse of `parse_lost_after`."""
    lost_after = lost_after or LostAfter()
    if lost_after.never:
        return "never"
    return format_duration(nanoseconds_of(lost_after.duration)) if lost_after.HasField("duration") else "default"
