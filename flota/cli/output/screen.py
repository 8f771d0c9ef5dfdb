"""Filters terminal output: only text, colours, and flota's own control sequences pass.

Names, errors and labels come from other users and nodes, which may be malicious. Escape sequences in them could erase
lines, set the window title or inject input, so they are replaced by visible signs. Piped output, files and the output
of containers are not changed.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TextIO, cast

_COLOUR = re.compile("(\x1b\\[[0-9;]{0,12}m)")


def shown(text: str) -> str:
    """Return the text with control sequences neutralized. Colours are kept."""
    if text.isascii() and text.replace("\n", "").isprintable():
        return text
    from flota.v1.plain_text import plain

    return "".join(part if number % 2 else plain(part) for number, part in enumerate(_COLOUR.split(text)))


def order(text: str) -> None:
    """Send one of flota's own control sequences."""
    stream = sys.stdout
    (stream.file if isinstance(stream, _Guarded) else stream).write(text)


class _Guarded:
    """A terminal's text stream. Bytes written to its buffer are not filtered."""

    def __init__(self, file: Any) -> None:
        self.file = file

    def write(self, text: str) -> int:
        self.file.write(shown(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)


@contextmanager
def guarded() -> Iterator[None]:
    """Filter standard output and standard error, if they are terminals, for the duration of the block."""
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = (cast(TextIO, _Guarded(one)) if one.isatty() else one for one in before)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before
