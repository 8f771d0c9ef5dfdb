"""Splits values that consist of pairs: `type=volume,source=data,"volume-opt=o=addr=10.0.0.5,rw"`."""

import csv
import io
from collections.abc import Collection, Iterable, Iterator

from flota.specs.errors import BadValue, did_you_mean
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.error_reasons import Reason


def split_fields(text: str) -> list[str]:
    """Split at commas; a field in double quotes may contain some. Raises BadValue."""
    try:
        return next(iter(csv.reader([text], strict=True)), [])
    except csv.Error as error:
        raise BadValue(text, str(error)) from None


def join_fields(fields: Iterable[str]) -> str:
    """The reverse of `split_fields`."""
    line = io.StringIO()
    csv.writer(line, lineterminator="").writerow(fields)
    return line.getvalue()


def read_pairs(
    text: str, known: Collection[str] = (), alone: Collection[str] = (), *, trim: bool = False
) -> Iterator[tuple[str, str]]:
    """Yield each key, in lower case, with its value. Raises BadValue.

    A key in `alone` needs no value, and defaults to `true`. `known` supplies spelling suggestions. Spaces around a
    value are rejected unless `trim` is set, because they would become part of a name or path.
    """
    for field in split_fields(text):
        key, equals, value = field.partition("=")
        key, value = key.strip().lower(), value.strip() if trim else value
        if not equals and key in alone:
            yield key, "true"
            continue
        if not equals or not value:
            similar = did_you_mean(key, known)
            raise BadValue(
                text, Diagnostic(f"{field!r} must be key=value{similar}", "" if similar else Reason.NOT_A_PAIR)
            )
        if value != value.strip():
            raise BadValue(text, f"a blank stands before or after the value in {field!r}")
        yield key, value


def key_value(text: str) -> tuple[str, str]:
    """KEY=VALUE; KEY alone has an empty value (labels)."""
    key, _, value = text.partition("=")
    key = key.lstrip()
    if not key or any(character.isspace() for character in key):
        raise BadValue(text, "KEY=VALUE is needed, without blanks in KEY")
    return key, value
