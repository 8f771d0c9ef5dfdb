"""Finds the lines of a log that contain a text, without parsing the others. Pure.

conmon splits a line into parts wherever a read ended, so the text may span several entries. The filter therefore parses
three kinds of entries: those that contain the text, those marked as partial, and those that end a split line.
"""

import heapq
import re
from collections.abc import Iterator

from flota.v1.logs_pb2 import LogStream
from flota.worker.logs.entries import LogEntry, Parser

_PARTIAL = b" P "
_FINAL = {LogStream.LOG_STREAM_STDOUT: b" stdout F ", LogStream.LOG_STREAM_STDERR: b" stderr F "}
# Most split lines are two entries in a row. Such a line is parsed only if it has the text.
_TWO_PARTS = re.compile(rb"[^ \n]+ (?P<stream>stdout|stderr) P (?P<first>.*)\n[^ \n]+ (?P=stream) F (?P<last>.*)\n")
# A longer line is searched in pieces of this size.
MAX_LINE = 1 << 20


class LineFilter:
    """Filters one log block by block. The text is matched literally, and only against a line's content."""

    def __init__(self, text: str, *, ignore_case: bool = False) -> None:
        """`ignore_case` applies to ASCII letters."""
        self._ignore_case = ignore_case
        self._text = self._folded(text.encode())
        self._parser = Parser()
        # By stream: the time of the line that has not ended yet, and its content so far.
        self._split: dict[LogStream.ValueType, tuple[int, bytearray]] = {}

    def matches(self, block: bytes) -> list[LogEntry]:
        """Return the matching lines, each as one entry. Data after the block's last newline is ignored."""
        end = block.rfind(b"\n") + 1
        starts = [*_entries_with(self._folded(block), self._text, end), *_entries_with(block, _PARTIAL, end)]
        for stream in self._split:
            starts += _final_entry(block, stream, 0, end)
        heapq.heapify(starts)
        found: list[LogEntry] = []
        position = 0
        while starts:
            if (start := heapq.heappop(starts)) < position:
                continue
            parts = None if self._split else _TWO_PARTS.match(block, start)
            if parts and self._text not in self._folded(parts["first"] + parts["last"]):
                position = parts.end()
                continue
            position = block.index(b"\n", start) + 1
            if (entry := self._parser.entry(block[start : position - 1])) is None:
                continue
            if not entry.ends and entry.stream not in self._split:
                self._split[entry.stream] = entry.time, bytearray()
                for final in _final_entry(block, entry.stream, position, end):
                    heapq.heappush(starts, final)
            if (line := self._joined(entry)) is not None and self._text in self._folded(line.data):
                found.append(line)
        return found

    def unfinished(self) -> list[LogEntry]:
        """Return the matching lines that have no newline. Call it at the end of the log."""
        lines = sorted(LogEntry(time, stream, bytes(data)) for stream, (time, data) in self._split.items())
        self._split.clear()
        return [line for line in lines if self._text in self._folded(line.data)]

    def _joined(self, entry: LogEntry) -> LogEntry | None:
        """The line that the entry completes, if any."""
        if entry.stream not in self._split:
            return entry
        time, data = self._split[entry.stream]
        data += entry.data
        if not entry.ends and len(data) < MAX_LINE:
            return None
        del self._split[entry.stream]
        return LogEntry(time, entry.stream, bytes(data if entry.ends else data + b"\n"))

    def _folded(self, data: bytes) -> bytes:
        return data.lower() if self._ignore_case else data


def _entries_with(block: bytes, text: bytes, end: int) -> Iterator[int]:
    """Yield the offset of each entry that contains the text, in its header or its content."""
    at = block.find(text, 0, end)
    while at >= 0:
        yield block.rfind(b"\n", 0, at) + 1
        at = block.find(text, block.index(b"\n", at) + 1, end)


def _final_entry(block: bytes, stream: "LogStream.ValueType", begin: int, end: int) -> list[int]:
    """Return the offset of the next entry that ends a line of the stream, in a list; empty if there is none."""
    while (at := block.find(_FINAL[stream], begin, end)) >= 0:
        start = block.rfind(b"\n", 0, at) + 1
        if block.index(b" ", start) == at:
            return [start]
        begin = at + 1
    return []
