"""Times, ids and names in readable form: `3 minutes ago`, 12 characters of an id, web.2 before web.10."""

import re
from collections.abc import Iterable, Mapping
lazy from difflib import get_close_matches

lazy from google.protobuf.timestamp_pb2 import Timestamp

from flota.base.durations import duration_in_words
from flota.base.wall_time import age_of
lazy from flota.v1.audit_pb2 import AuditChange

SHORT_ID = 12
# No suggestion is made for longer names: they are not typos, and comparing them is slow.
_MAX_NAME = 128


def short_id(identifier: str, no_trunc: bool = False) -> str:
    """The first characters of an id, or all of it."""
    return identifier if no_trunc else identifier[:SHORT_ID]


def ago(seconds: float) -> str:
    """How long ago, in words."""
    return f"{duration_in_words(max(0.0, seconds))} ago"


def since(timestamp: Timestamp) -> str:
    """How long ago a protobuf timestamp was, in words."""
    return ago(age_of(seconds_of(timestamp)))


def seconds_of(timestamp: Timestamp) -> float:
    """A protobuf timestamp as seconds since 1970."""
    return timestamp.seconds + timestamp.nanos / 1e9


def ellipsis(text: str, length: int) -> str:
    """At most `length` characters, with … at the end if the text was cut."""
    return text if len(text) <= length else f"{text[: length - 1]}…"


def capital(text: str) -> str:
    """Capitalize the first letter, as Docker's tables do: Running, Drain."""
    return text[:1].upper() + text[1:]


def natural(text: str) -> list[tuple[int, int, str]]:
    """A key that sorts numbers within names by their value: web.2 before web.10."""
    return [(0, int(part), "") if part.isdecimal() else (1, 0, part) for part in re.split(r"(\d+)", text) if part]


def short_image(image: str, no_trunc: bool = False) -> str:
    """An image without its digest, if it also has a tag."""
    name, at, _ = image.partition("@")
    return name if at and ":" in name.rpartition("/")[2] and not no_trunc else image


def decimal_size(size: int) -> str:
    """A number of bytes in powers of 1000, as Docker shows the sizes of images: 4.26MB."""
    value = float(size)
    for unit in ("B", "kB", "MB", "GB"):
        if value < 1000:
            return f"{value:.3g}{unit}"
        value /= 1000
    return f"{value:.3g}TB"


def labels_text(labels: Mapping[str, str]) -> str:
    """Labels in a table's cell: a=1,b=2"""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def suggestion(wanted: str, names: Iterable[str]) -> str:
    """Return "; did you mean …?" with the most similar name, or "". A stack's `shop_web` is similar to `web`."""
    known = sorted({name for name in names if name and name != wanted})
    if len(wanted) > _MAX_NAME:
        return ""
    near = [name for name in known if name.lower() == wanted.lower() or name.endswith(f"_{wanted}")]
    near = near or get_close_matches(wanted, known, n=1)
    return f"; did you mean {near[0]!r}?" if near else ""


def change_text(change: AuditChange) -> str:
    """A changed field of an audit record: replicated.replicas: 2 → 3"""
    text = f"{change.field}: {change.old or '(none)'} → {change.new or '(none)'}"
    return text if change.old or change.new else change.field
