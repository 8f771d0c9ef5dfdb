"""Patterns in Docker's filters: Go's regular expressions and globs, matched by RE2.

RE2 has Go's syntax and runs in linear time. Python's `re` backtracks, so one pattern could block the server forever.
"""

from __future__ import annotations

import re2

_MAX_LENGTH = 1000
# Bytes that RE2 may use for one pattern.
_MAX_MEMORY = 1 << 20


class Pattern:
    """A compiled expression. Raises ValueError with an explanation when it is invalid or too large."""

    def __init__(self, text: str) -> None:
        if len(text) > _MAX_LENGTH:
            raise ValueError(f"it is longer than {_MAX_LENGTH} characters")
        options = re2.Options()
        options.max_mem, options.log_errors, options.never_capture = _MAX_MEMORY, False, True
        try:
            self._compiled = re2.compile(text.encode(), options)
        except re2.error as error:
            reason = error.args[0]
            raise ValueError(reason.decode(errors="replace") if isinstance(reason, bytes) else reason) from None

    def is_in(self, text: str) -> bool:
        """Whether a part of `text` matches."""
        return self._compiled.search(text.encode(errors="replace")) is not None


def of_path(text: str) -> Pattern:
    """A glob for image names, as in Go's path.Match: * and ? do not match a slash. Raises ValueError."""
    made, position = "", 0
    while position < len(text):
        letter = text[position]
        position += 1
        if letter in "*?":
            made += "[^/]" + ("*" if letter == "*" else "")
        elif letter == "[":
            end = text.find("]", position + 1)
            if end < 0:
                raise ValueError("a ] is missing")
            made += text[position - 1 : end + 1]
            position = end + 1
        elif letter == "\\":
            if position == len(text):
                raise ValueError("it ends too early")
            made += _plain(text[position])
            position += 1
        else:
            made += _plain(letter)
    return Pattern(f"^(?:{made})$")


def _plain(letter: str) -> str:
    return letter if letter.isalnum() or not letter.isascii() else f"\\{letter}"
