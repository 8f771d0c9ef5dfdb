"""What the dashboard, the command line and the nodes share of a search in logs. Pure."""

import re
from collections.abc import Sequence

from flota.v1.logs_pb2 import LogOptions, LogSearch

# A page has no glyph for these. They include the first byte of an escape code.
CONTROL_CHARACTERS = bytes({*range(0x20), 0x7F} - {*b"\t\n"})
# ECMA-48's control sequences, operating system commands and other escape sequences, each within one line. Some
# terminals' code for the default colour ends with Shift In.
_ESCAPE_CODES = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[ -/]*[0-~])\x0f?")


def without_escape_codes(data: bytes) -> bytes:
    """Return the text without colours and other escape codes."""
    return _ESCAPE_CODES.sub(b"", data) if b"\x1b" in data else data


def as_shown(data: bytes) -> bytes:
    """Return the text that the dashboard shows: without escape codes and control characters."""
    return without_escape_codes(data).translate(None, CONTROL_CHARACTERS)


def searched_forms(data: bytes) -> tuple[bytes, ...]:
    """Return what a search for a literal text examines. The text may name a control character, or leave it out."""
    written = without_escape_codes(data)
    shown = as_shown(written)
    return (written,) if len(shown) == len(written) else (written, shown)


def set_search(
    options: LogOptions, texts: Sequence[str], *, regex: bool = False, before: int = 0, after: int = 0
) -> None:
    """Make `options` select the lines with any of the texts. Set its `access` and `ignore_case` first."""
    first, *others = texts
    if others or regex or before or after or options.access or (options.ignore_case and not first.isascii()):
        options.search.CopyFrom(LogSearch(texts=texts, regex=regex, before=before, after=after))
    else:
        options.text = first
