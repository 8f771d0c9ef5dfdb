"""Selects a search's results from one log: the matching lines with their context, limited by `tail`. Pure.

A search for literal text without context skips non-matching lines unparsed (search.py). Other searches parse every
line.
"""

from collections import deque
from collections.abc import Callable, Iterable

from flota.specs.logs.log_search import searched_forms, without_escape_codes
from flota.specs.syntax.patterns import Pattern
from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs.entries import LogEntry, Parser
from flota.worker.logs.search import LineFilter
from flota.worker.logs.whole_lines import WholeLines

# (sequence number from `add`, line, LogMessage.ordinal)
_Line = tuple[int, LogEntry, int]


class Matches:
    """Gets the lines that `source` finds within the time range, and passes each selected line to `send` once."""

    def __init__(
        self, options: LogOptions, parser: Parser, tail: int | None, send: Callable[[LogEntry, int], None]
    ) -> None:
        """With `tail`, only the last `tail` matches are kept, and `release_tail` sends them."""
        search, ignore_case = options.search, options.ignore_case
        literals = LineFilter(search.texts or [options.text], ignore_case=ignore_case)
        needs_re2 = search.regex or (ignore_case and not "".join(search.texts).isascii())
        self._literals, self._is_regex = literals, search.regex
        self._patterns = [
            Pattern(text, literal=not search.regex, ignore_case=ignore_case) for text in search.texts if needs_re2
        ]
        self.sees_all_lines = bool(needs_re2 or search.before or search.after or options.access)
        self.source = WholeLines(parser) if self.sees_all_lines else literals
        self._send = send
        self._recent = deque[_Line](maxlen=search.before)
        self._after, self._after_left = search.after, 0
        # Each match with its context. The tail is known only at the end of the log.
        self._held = None if tail is None else deque[list[_Line]](maxlen=tail)
        self._added = self._sent = 0

    def add(self, entry: LogEntry, ordinal: int) -> None:
        """Take the log's next line."""
        self._added += 1
        line = self._added, entry, ordinal
        if not self.sees_all_lines or self._is_match(entry):
            self._after_left = self._after
            if self._held is None:
                self._send_new((*self._recent, line))
            else:
                self._held.append([*self._recent, line])
        elif self._after_left:
            self._after_left -= 1
            if self._held is None:
                self._send_new([line])
            elif self._held:
                self._held[-1].append(line)
        self._recent.append(line)

    def skip(self, entry: LogEntry) -> None:
        """Process a line before a stream's resume position. A match there may still have trailing context to send."""
        self._after_left = self._after if self._is_match(entry) else max(0, self._after_left - 1)

    def release_tail(self) -> None:
        """Send the tail, at the end of the log. Later matches are sent at once."""
        if self._held is not None:
            self._send_new(line for lines in self._held for line in lines)
            self._after_left, self._held = self._after_left if self._held else 0, None

    def _is_match(self, entry: LogEntry) -> bool:
        if not self._patterns:
            return self._literals.has_text(entry.data)
        content = without_escape_codes(entry.data).rstrip(b"\r\n")
        forms = (content,) if self._is_regex else searched_forms(content)
        return any(pattern.is_in(form) for form in forms for pattern in self._patterns)

    def _send_new(self, lines: Iterable[_Line]) -> None:
        for number, entry, ordinal in lines:
            if number > self._sent:
                self._sent = number
                self._send(entry, ordinal)
