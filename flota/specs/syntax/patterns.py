"""Regular expressions that users supply, matched by RE2.

RE2 has Go's syntax and runs in linear time. Python's `re` backtracks, so one pattern could block a server forever.
"""

import re
import sys
from typing import Any

_MAX_LENGTH = 1000
# Bytes that RE2 may use for one pattern.
_MAX_MEMORY = 1 << 20


class Pattern:
    """A compiled expression. Raises ValueError with an explanation when it is invalid or too large."""

    def __init__(
        self, text: str, *, literal: bool = False, ignore_case: bool = False, is_translated: bool = False
    ) -> None:
        """An expression that `is_translated` from another syntax may be larger, and its groups capture."""
        if len(text) > _MAX_LENGTH and not is_translated:
            raise ValueError(f"it is longer than {_MAX_LENGTH} characters")
        if sys.platform != "linux":
            # Only nodes have RE2. Elsewhere, a slow pattern delays only the command of the user who typed it.
            try:
                flags = re.IGNORECASE if ignore_case else 0
                self._compiled = re.compile(re.escape(text) if literal else text, flags)
            except re.error as error:
                raise ValueError(str(error)) from None
            return
        # Most processes never need the library.
        import re2

        options = re2.Options()
        options.max_mem = 8 * _MAX_MEMORY if is_translated else _MAX_MEMORY
        options.log_errors, options.never_capture = False, not is_translated
        options.literal, options.case_sensitive = literal, not ignore_case
        try:
            self._compiled = re2.compile(_subject(text) if is_translated else text.encode(), options)
        except re2.error as error:
            reason = error.args[0]
            raise ValueError(reason.decode(errors="replace") if isinstance(reason, bytes) else reason) from None

    def is_in(self, text: str | bytes) -> bool:
        """Whether a part of `text` matches."""
        return self._compiled.search(_subject(text)) is not None

    def fullmatch(self, text: str) -> bool:
        """Whether all of `text` matches."""
        return self._compiled.fullmatch(_subject(text)) is not None

    def search(self, text: str, start: int = 0) -> re.Match[str] | None:
        """The first match at or after `start`."""
        found: re.Match[str] | None = self._compiled.search(text.encode(errors="replace").decode(), start)
        return found


def _subject(text: str | bytes) -> Any:
    """Return the type that the engine reads. A byte of a file name that is not UTF-8 becomes one character."""
    if sys.platform != "linux":
        return text if isinstance(text, str) else text.decode(errors="replace")
    return text.encode(errors="surrogatepass") if isinstance(text, str) else text
