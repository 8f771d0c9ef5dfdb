"""What the dashboard, the command line and the nodes share of a search in logs. Pure."""

import re
from collections.abc import Sequence

from flota.v1.logs_pb2 import LogOptions, LogSearch

ESCAPE = b"\x1b"
# ECMA-48's control sequences, operating system commands and other escape sequences, each within one line. Some
# terminals' code for the default colour ends with Shift In.
_ESCAPE_CODES = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[ -/]*[0-~])\x0f?")


def without_escape_codes(data: bytes) -> bytes:
    """Return the text that a search examines and the dashboard shows: without colours and other escape codes."""
    return _ESCAPE_CODES.sub(b"", data) if ESCAPE in data else data


def set_search(
    options: LogOptions, texts: Sequence[str], *, regex: bool = False, before: int = 0, after: int = 0
) -> None:
    """Make `options` select the lines with any of the texts. Set its `access` and `ignore_case` first."""
    first, *others = texts
    if others or regex or before or after or options.access or (options.ignore_case and not first.isascii()):
        options.search.CopyFrom(LogSearch(texts=texts, regex=regex, before=before, after=after))
    else:
        options.text = first
