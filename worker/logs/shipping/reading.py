"""Reads whole lines of a log from a position that survives worker restarts.

A position consists of a log file, an offset in it, and the unfinished lines read so far. The file is identified by its
first bytes, because its name and inode change. Partial lines are joined up to Docker's limit of 16 KiB.

All methods block.
"""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from flota.v1.logs_pb2 import LogStream
from flota.worker.logs import chain
from flota.worker.logs.entries import LogEntry
from flota.worker.logs.files import LogFile

_FILE = "position.json"
# The number of leading bytes that identify a file. They contain a timestamp in nanoseconds.
_HEAD = 48
LONGEST = 16 << 10
_STDERR = LogStream.LOG_STREAM_STDERR


class Line(NamedTuple):
    """A line of a container's output, without the newline."""

    # Nanoseconds since 1970.
    time: int
    error: bool
    text: bytes


class Spool(LogFile):
    """The log of one container, read in batches. `save` stores the read position."""

    def __init__(self, path: Path, memory: Path) -> None:
        """`memory` is the directory in which the read position is saved."""
        super().__init__(path)
        self.memory = memory
        self.finished = False
        # Lines were removed before they were read.
        self.lost = False
        self._open_lines: dict[int, Line] = {}
        # The first bytes of the file that was read last, and the offset reached in it.
        self._head, self._offset = b"", 0
        self._saved: object = None
        self._was_finished = False
        self._remember()

    def lines(self, *, ended: bool) -> list[Line] | None:
        """Return the next whole lines: empty if none is complete yet, None at the current end. Raises OSError.

        `ended` means that nothing more will be written, so unterminated text counts as a line too.
        """
        entries = self.read()
        if entries is not None:
            return [line for entry in entries for line in self._whole(entry)]
        if ended and self._open_lines:
            rest = [*self._open_lines.values()]
            self._open_lines.clear()
            return rest
        self.finished = ended
        return None

    def save(self) -> None:
        """Save the read position, so that these lines are not sent again. Raises OSError."""
        place = {
            "head": self._head.decode("latin-1"),
            "offset": self._offset,
            "finished": self.finished,
            "open": [[stream, line.time, line.text.decode("latin-1")] for stream, line in self._open_lines.items()],
        }
        if place == self._saved:
            return
        temporary = self.memory / f"{_FILE}.new"
        temporary.write_text(json.dumps(place))
        temporary.rename(self.memory / _FILE)
        self._saved = place

    def _remember(self) -> None:
        with suppress(FileNotFoundError, ValueError, TypeError, KeyError):
            place = json.loads((self.memory / _FILE).read_text())
            for stream, time, text in place["open"]:
                self._open_lines[stream] = Line(time, stream == _STDERR, text.encode("latin-1"))
            self._head, self._offset = place["head"].encode("latin-1"), place["offset"]
            self._was_finished = place["finished"]

    def _open(self) -> None:
        later_files = self._later()
        begin = 0
        if self._head:
            known = [index for index, (_, path) in enumerate(later_files) if _begins(path, self._head)]
            if known:
                later_files, begin = later_files[known[0] :], self._offset
            elif later_files and not self._was_finished:
                self.lost = True
        for number, path in later_files:
            if self._take(number, path, begin):
                return
            # The file has just been removed, so read the next one from its beginning.
            begin = 0

    def _take(self, number: int, path: Path, position: int = 0) -> bool:
        before = self._number
        if not super()._take(number, path, position):
            return False
        self.lost = self.lost or bool(before and number > before + 1)
        return True

    def _entries(self, chunk: bytes) -> list[LogEntry]:
        assert self._file is not None
        end = self._file.tell()
        if end - len(chunk) == 0 or not self._head:
            self._head = os.pread(self._file.fileno(), _HEAD, 0)
        entries = super()._entries(chunk)
        self._offset = end - len(self._rest)
        return entries

    def _whole(self, entry: LogEntry) -> Iterator[Line]:
        """Add an entry to its stream's current line, and yield any lines that it completes."""
        begun = self._open_lines.pop(entry.stream, None)
        text = (begun.text if begun else b"") + entry.data
        line = Line(begun.time if begun else entry.time, entry.stream == _STDERR, text)
        while len(line.text.removesuffix(b"\n")) > LONGEST:
            yield line._replace(text=line.text[:LONGEST])
            line = line._replace(text=line.text[LONGEST:])
        if entry.ends:
            yield line._replace(text=line.text[:-1])
        else:
            self._open_lines[entry.stream] = line


def _begins(path: Path, head: bytes) -> bool:
    try:
        return chain.beginning(path, len(head)) == head
    except FileNotFoundError:
        return False
