"""Regular expressions that users supply, matched by RE2.

RE2 has Go's syntax and runs in linear time. Python's `re` backtracks, so one pattern could block a server forever.
"""

import re
import sys

_MAX_LENGTH = 1000
# Bytes that RE2 may use for one pattern.
_MAX_MEMORY = 1 << 20


class Pattern:
    """A compiled expression. Raises ValueError with an explanation when it is invalid or too large."""

    def __init__(self, text: str, *, literal: bool = False, ignore_case: bool = False) -> None:
        if len(text) > _MAX_LENGTH:
            raise ValueError(f"it is longer than {_MAX_LENGTH} characters")
        if sys.platform != "linux":
            # Only nodes have RE2. Elsewhere, a slow pattern delays only the command of the user who typed it.
            try:
                flags = re.IGNORECASE if ignore_case else 0
                self._compiled = re.compile((re.escape(text) if literal else text).encode(), flags)
            except re.error as error:
                raise ValueError(str(error)) from None
            return
        # Most processes never need the library.
        import re2

        options = re2.Options()
        options.max_mem, options.log_errors, options.never_capture = _MAX_MEMORY, False, True
        options.literal, options.case_sensitive = literal, not ignore_case
        try:
            self._compiled = re2.compile(text.encode(), options)
        except re2.error as error:
            reason = error.args[0]
            raise ValueError(reason.decode(errors="replace") if isinstance(reason, bytes) else reason) from None

    def is_in(self, text: str | bytes) -> bool:
        """Whether a part of `text` matches."""
        return self._compiled.search(text.encode(errors="replace") if isinstance(text, str) else text) is not None
