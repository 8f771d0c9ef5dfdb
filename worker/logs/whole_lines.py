"""Joins the entries into which conmon has split a line, wherever one of its reads ended. Pure.

As in Docker, a line has the time at which it was completed. Lines therefore stay in the order of their timestamps, and
a stream can resume after any of them.
"""

from collections.abc import Iterable

from flota.v1.logs_pb2 import LogStream
from flota.worker.logs.entries import LogEntry, Parser

# A longer line is returned in pieces of about this size.
MAX_LINE = 1 << 20
# The same for a progress bar, which redraws one line for a long time. This is Docker's limit for all lines.
_MAX_REDRAWN_LINE = 16 << 10
# Output that arrives in blocks of this size comes from a buffer, so its last line is cut at an arbitrary place.
_BUFFER_SIZE = 4096


class WholeLines:
    """Reads one log block by block, and joins the parts of its lines."""

    def __init__(self, parser: Parser, *, is_search: bool = True, max_line: int = 0) -> None:
        """A search may skip the rest of a long line, so each piece gets a newline. Otherwise no byte is added.

        `max_line` replaces the sizes at which an unfinished line is returned.
        """
        self._max_line = max_line
        self._parser = parser
        self._is_search = is_search
        # The content of each stream's unfinished line.
        self._split: dict[LogStream.ValueType, bytearray] = {}
        # The time of each such line's first part.
        self.began: dict[LogStream.ValueType, int] = {}
        self._is_buffered: dict[LogStream.ValueType, bool] = {}
        self._last_time = 0
        # The bytes with the timestamp `_last_time`, which conmon has read at once.
        self._read_size = 0

    def start_after(self, parts: Iterable[LogEntry]) -> None:
        """Take the beginnings of the lines that are unfinished at the position where reading starts."""
        self.join(parts)
        self._last_time = 0

    def lines(self, block: bytes) -> list[LogEntry]:
        """Return the lines, each as one entry. Data after the block's last newline is ignored."""
        return self.join(filter(None, map(self._parser.entry, block.split(b"\n")[:-1])))

    def join(self, entries: Iterable[LogEntry]) -> list[LogEntry]:
        """Return the lines that the entries complete."""
        return list(filter(None, map(self._joined, entries)))

    def buffered(self) -> list[LogEntry]:
        """Return the lines that have no newline yet, and keep them."""
        return [LogEntry(self._last_time, stream, bytes(data)) for stream, data in self._split.items()]

    def unfinished(self) -> list[LogEntry]:
        """Return the lines that have no newline, unless nothing was read. Call it at the end of the log."""
        lines = self.buffered()
        self._split.clear()
        return lines if self._last_time else []

    def previews(self) -> list[LogEntry]:
        """Return the text so far of the lines that may be prompts or progress indicators, unless nothing was read."""
        return [
            LogEntry(self._last_time, stream, bytes(data))
            for stream, data in self._split.items()
            if self._last_time and len(data) < _MAX_REDRAWN_LINE and not self._is_buffered[stream]
        ]

    def _joined(self, entry: LogEntry) -> LogEntry | None:
        """The line that the entry completes, if any."""
        time, stream, part = entry
        if time != self._last_time:
            self._last_time = time
            self._read_size = 0
        self._read_size += len(part)
        if stream not in self._split and part[-1:] == b"\n":
            return entry
        if stream not in self._split:
            self.began[stream] = time
        self._is_buffered[stream] = self._read_size >= _BUFFER_SIZE
        data = self._split.setdefault(stream, bytearray())
        data += part
        if not entry.ends:
            is_redrawn = not self._is_search and b"\r" in part
            if len(data) < (self._max_line or (_MAX_REDRAWN_LINE if is_redrawn else MAX_LINE)):
                return None
            if self._is_search:
                data += b"\n"
        del self._split[stream]
        return entry._replace(data=bytes(data))
