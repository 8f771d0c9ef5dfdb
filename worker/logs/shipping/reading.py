"""Reads whole lines of a log from a position that survives worker restarts.

A position consists of a log file, an offset in it, and the unfinished lines read so far. The file is identified by its
first bytes, because its name and inode change. As in Docker, a line above 16 KiB is cut into pieces.

All methods block.
"""

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from flota.base.files.complete_io import read_at
from flota.v1.logs_pb2 import LogStream
from flota.worker.logs import chain
from flota.worker.logs.entries import LogEntry
from flota.worker.logs.files import LogFile
from flota.worker.logs.whole_lines import WholeLines

_FILE = "position.json"
# The number of leading bytes that identify a file. They contain a timestamp in nanoseconds.
_HEAD = 48
LONGEST = 16 << 10
_STDERR = LogStream.LOG_STREAM_STDERR
# A timestamp that lies this many nanoseconds before the previous line's means that the clock was set back.
_CLOCK_STEP = 1_000_000


class Piece(NamedTuple):
    """The place of a piece in a line that is longer than LONGEST."""

    # The time of the line's first piece, which identifies the line within its log.
    first_time: int
    # From 1.
    ordinal: int
    is_last: bool


class Line(NamedTuple):
    """A line of a container's output, without the newline."""

    # Nanoseconds since 1970.
    time: int
    error: bool
    text: bytes
    piece: Piece | None = None


class Spool(LogFile):
    """The log of one container, read in batches. `save` stores the read position."""

    def __init__(self, path: Path, memory: Path) -> None:
        """`memory` is the directory in which the read position is saved."""
        super().__init__(path)
        self.memory = memory
        self.finished = False
        # Lines were removed before they were read.
        self.lost = False
        self._lines = WholeLines(self._parser, is_search=False, max_line=LONGEST + 1)
        # The latest piece of each stream's long line, and the time of the latest line.
        self._pieces: dict[int, Piece] = {}
        self._last_time = 0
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
            # Join one entry at a time, because `_cut` returns the rest of a long line to the buffer.
            joined = (line for entry in entries for line in self._lines.join([entry]))
            return [piece for line in joined for piece in self._cut(line, ends=line.ends)]
        if ended and (rest := self._lines.unfinished()):
            return [piece for line in rest for piece in self._cut(line, ends=True)]
        self.finished = ended
        return None

    def save(self) -> None:
        """Save the read position, so that these lines are not sent again. Raises OSError."""
        place = {
            "head": self._head.decode("latin-1"),
            "offset": self._offset,
            "finished": self.finished,
            "open": [[line.stream, line.time, line.data.decode("latin-1")] for line in self._lines.buffered()],
            "pieces": list(self._pieces.items()),
            "last_time": self._last_time,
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
                self._lines.join([LogEntry(time, stream, text.encode("latin-1"))])
            self._head, self._offset = place["head"].encode("latin-1"), place["offset"]
            self._was_finished = place["finished"]
            self._pieces = {stream: Piece(*piece) for stream, piece in place.get("pieces", ())}
            self._last_time = place.get("last_time", 0)

    def _open(self) -> None:
        later_files = self._later()
        begin = 0
        if self._head:
            known = [index for index, (_, path) in enumerate(later_files) if _begins(path, self._head)]
            if known:
                later_files, begin = later_files[known[0] :], self._offset
            elif later_files and not self._was_finished:
                self.lost = True
        elif later_files and later_files[0][0] > 1:
            self.lost = True
        for number, path in later_files:
            if self._take(number, path, begin):
                return
            # The file has just been removed, so read the next one from its beginning.
            begin = 0

    def _take(self, number: int, path: Path, position: int = 0) -> bool:
        # A file that was opened before rotation numbered it is the first one.
        before = self._number or int(self._file is not None)
        if not super()._take(number, path, position):
            return False
        self.lost = self.lost or bool(before and number > before + 1)
        return True

    def _entries(self, chunk: bytes) -> list[LogEntry]:
        assert self._file is not None
        end = self._file.tell()
        if end - len(chunk) == 0 or not self._head:
            self._head = read_at(self._file.fileno(), _HEAD, 0)
        entries = super()._entries(chunk)
        self._offset = end - len(self._rest)
        return entries

    def _cut(self, line: LogEntry, *, ends: bool) -> Iterator[Line]:
        """Yield the line, or its pieces. The end of an unfinished line stays buffered."""
        text = line.data.removesuffix(b"\n")
        while len(text) > LONGEST:
            size = _character_boundary(text, LONGEST)
            yield self._line(line, text[:size], is_last=False)
            text = text[size:]
        if ends:
            yield self._line(line, text, is_last=True)
        else:
            self._lines.join([line._replace(data=text)])

    def _line(self, entry: LogEntry, text: bytes, *, is_last: bool) -> Line:
        # The lines of one write share a timestamp, and Loki would store equal ones only once.
        is_taken = 0 <= self._last_time - entry.time < _CLOCK_STEP
        self._last_time = time = self._last_time + 1 if is_taken else entry.time
        previous = self._pieces.pop(entry.stream, None)
        if previous is None and is_last:
            return Line(time, entry.stream == _STDERR, text)
        piece = Piece(previous.first_time, previous.ordinal + 1, is_last) if previous else Piece(time, 1, is_last)
        if not is_last:
            self._pieces[entry.stream] = piece
        return Line(time, entry.stream == _STDERR, text, piece)


class _LineCounter(Spool):
    """Counts lines without parsing them."""

    count = 0

    def _entries(self, chunk: bytes) -> list[LogEntry]:
        block = self._rest + chunk
        end = block.rfind(b"\n") + 1
        self._rest = block[end:]
        self.count += block.count(b" stdout F ", 0, end) + block.count(b" stderr F ", 0, end)
        return []


def count_unsent(path: Path, memory: Path) -> int:
    """Return the number of lines after the saved position, as far as the log can be read."""
    with closing(_LineCounter(path, memory)) as counter, suppress(OSError):
        while counter.read() is not None:
            pass
    return counter.count


def _character_boundary(text: bytes, limit: int) -> int:
    """Return the last offset up to `limit` that is not within a UTF-8 character; `limit` for other encodings."""
    return next((offset for offset in range(limit, limit - 4, -1) if text[offset] & 0xC0 != 0x80), limit)


def _begins(path: Path, head: bytes) -> bool:
    try:
        return chain.beginning(path, len(head)) == head
    except FileNotFoundError:
        return False
