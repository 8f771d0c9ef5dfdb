"""Durations in words, as Docker's tools print them."""

_MINUTE, _HOUR = 60, 3600
# Each entry: use this unit below this many hours, the unit's name, hours per unit.
_LONG = ((48, "hours", 1), (24 * 14, "days", 24), (24 * 60, "weeks", 168), (24 * 730, "months", 720))


def duration_in_words(seconds: float) -> str:
    """Return an approximate duration in Docker's wording."""
    count = int(seconds)
    if count < 1:
        return "Less than a second"
    if count < _MINUTE:
        return "1 second" if count == 1 else f"{count} seconds"
    if count < 2 * _MINUTE:
        return "About a minute"
    if count < _HOUR:
        return f"{count // _MINUTE} minutes"
    hours = round(seconds / _HOUR)
    if hours <= 1:
        return "About an hour"
    for limit, unit, length in _LONG:
        if hours < limit:
            return f"{hours // length} {unit}"
    return f"{hours // 24 // 365} years"
