"""Points in time as users write them in filters."""

from __future__ import annotations

from flota.base.wall_time import date_before
from flota.cli.failures import BadFlag


def moment(text: str) -> float:
    """Parse a timestamp, or a duration before now, into Unix time."""
    from datetime import datetime

    from flota.specs.errors import BadValue
    from flota.specs.syntax.units import NANO, parse_duration

    try:
        return date_before(parse_duration(text) / NANO)
    except BadValue:
        pass
    try:
        return float(text) if text.replace(".", "", 1).isdigit() else datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise BadFlag(
            f"invalid --filter {f'until={text}'!r}: a duration such as 24h, or a time such as 2026-01-31T12:00:00Z, "
            "is needed"
        ) from None
