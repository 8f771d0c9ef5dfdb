"""Reads one log in chunks from any position, through all its files (chain), and follows it when files are replaced.

A file that is replaced or removed is read to its end, as long as it is open here; files that came and went in between
are lost.

Everything here blocks: call it in threads.
"""

import contextlib
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import BinaryIO

from flota.v1.logs_pb2 import LogStream
from flota.worker.logs import chain
from flota.worker.logs.entries import LogEntry, Parser
from flota.worker.logs.search import LineFilter

# Size of a chunk: limits the memory for a reader that does not keep up.
CHUNK = 64 << 10
# Of a line that has no end: conmon's own are of 8 KiB.
_LONGEST = 1 << 20
# A time and the space after it.
_STAMP = 64


class LogFile:
    """The log of one container. Close it."""

    def __init__(
        self,
        path: Path,
        *,
        tail: int | None = None,
        since: int = 0,
        first: int | None = None,
        streams: Collection["LogStream.ValueType"] = (),
        parser: Parser | None = None,
        line_filter: LineFilter | None = None,
        moves_to: Path | None = None,
    ) -> None:
        """`tail` lines from the end, None = all; not before `since` (nanoseconds); of these streams, none = all.

        `parser` reads its lines, if they are not conmon's. With a `line_filter` it gives only matching lines, which
        `tail` does not consider. `moves_to`: where it goes on if the log is archived meanwhile. `first` replaces
        `since`: it begins with the lines that have this timestamp, or with later ones if they are gone.
        """
        self.path = path
        self._tail = tail
        self.since = since if first is None else first + 1
        self._first = first
        # The timestamps of earlier parts of the first line, which are read only for the filter.
        self._skipped: set[int] = set()
        # The timestamp of the entry before the tail, and how many entries before the tail have it.
        self.before_tail = (0, 0)
        self._streams = frozenset(streams)
        self._parser = parser or Parser()
        self._filter = line_filter
        self._moves_to = moves_to
        self._file: BinaryIO | None = None
        # Of the open file, or the last one before it.
        self._number = 0
        self._inode = 0
        self._rest = b""

    def read(self) -> list[LogEntry] | None:
        """The next entries; empty if they are all of no interest, None if there are no more now. Raises OSError."""
        entries = self._read()
        return self._read() if entries is None and self._follow_move() else entries

    def last_time(self) -> int:
        """Before the first `read`: the timestamp of the log's last entry, or 0. Raises OSError."""
        return next((entry.time for entry, _ in self._entries_before([path for _, path in self._later()])), 0)

    def unfinished(self) -> list[LogEntry]:
        """At the end of the log: the lines without a newline that its filter has held back."""
        return self._wanted(self._filter.unfinished()) if self._filter is not None else []

    def _follow_move(self) -> bool:
        """Whether the log has been archived since the last call. From then on it is read there."""
        if self._moves_to is None or not self._moves_to.parent.exists():
            return False
        self.path, self._moves_to = self._moves_to, None
        return True

    def _read(self) -> list[LogEntry] | None:
        if self._file is None:
            self._open()
        while self._file is not None:
            chunk = self._file.read(CHUNK)
            if chunk:
                return self._entries(chunk)
            if self._was_truncated(self._file):
                self._file.seek(0)
                self._rest = b""
                continue
            if not self._was_replaced(self._file):
                break
            # More may have been written between the last read and the change.
            chunk = self._file.read(CHUNK)
            if chunk:
                return self._entries(chunk)
            if not self._open_next():
                break
        return None

    def close(self) -> None:
        """Read no more."""
        if self._file is not None:
            self._file.close()
            self._file = None
        self._rest = b""

    def _open(self) -> None:
        """The files there are now, if any. They are not read from their beginning if less is wanted."""
        there = self._later()
        begin = (0, 0)
        if self._first is not None and (found := self._place_of_first([path for _, path in there])):
            begin, self.since = found, 0
        elif self.since:
            begin = self._place_since([path for _, path in there])
        if self._tail is not None:
            begin = max(begin, self._place_of_tail([path for _, path in there], self._tail))
            self.before_tail = self._count_before([path for _, path in there], begin)
        # A file that comes later is wanted whole.
        self._tail = self._first = None
        index, position = begin
        for number, path in there[index:]:
            if self._take(number, path, position):
                return
            # Removed just now.
            position = 0

    def _open_next(self) -> bool:
        """The file after the one that is open, if it is there."""
        # As long as it is open, no other file can have its inode.
        with contextlib.ExitStack() as stack:
            if self._file is not None:
                stack.enter_context(self._file)
            for number, path in self._later():
                if self._take(number, path):
                    self._rest = b""
                    return True
            stack.pop_all()
        return False

    def _later(self) -> list[tuple[int, Path]]:
        """Those after the last one that was open."""
        self._follow_move()
        try:
            there = chain.in_order(self.path)
        except FileNotFoundError:
            return []
        return [(number, path) for number, path in there if not number or number > self._number]

    def _take(self, number: int, path: Path, position: int = 0) -> bool:
        """Have it open; False if it is there no more, or was what was open last."""
        try:
            file = chain.opened(path)
        except FileNotFoundError:
            return False
        inode = os.fstat(file.fileno()).st_ino
        if inode == self._inode:
            # It got its number since.
            file.close()
            self._number = max(self._number, number)
            return False
        file.seek(position)
        self._file, self._inode = file, inode
        # One without a number comes after all that have one.
        self._number = number or max((one for one, _ in chain.full(self.path)), default=self._number)
        return True

    def _was_replaced(self, file: BinaryIO) -> bool:
        try:
            there = os.stat(self.path)
        except FileNotFoundError:
            return False
        ours = os.fstat(file.fileno())
        # On another file system it is the archive's copy, in which only numbered files can be new.
        return there.st_ino != ours.st_ino if there.st_dev == ours.st_dev else self._number > 0

    def _was_truncated(self, file: BinaryIO) -> bool:
        return os.fstat(file.fileno()).st_size < file.tell()

    def _entries(self, chunk: bytes) -> list[LogEntry]:
        block = self._rest + chunk
        self._rest = block[block.rfind(b"\n") + 1 :]
        if len(self._rest) > _LONGEST:
            self._rest = b""
        if self._filter is not None:
            return self._wanted(self._filter.matches(block))
        return self._wanted(map(self._parser.entry, block.split(b"\n")[:-1]))

    def _wanted(self, found: Iterable[LogEntry | None]) -> list[LogEntry]:
        return [
            one
            for one in found
            if one is not None and one.time >= self.since and one.time not in self._skipped and self._wants(one.stream)
        ]

    def _wants(self, stream: "LogStream.ValueType") -> bool:
        return not self._streams or stream in self._streams

    # Where to begin: in which file, and where in it.

    def _place_of_first(self, paths: Sequence[Path]) -> tuple[int, int] | None:
        """The beginning of the first line that has a part with the timestamp `first`."""
        found = False
        for entry, place in self._entries_before(paths):
            if entry.time == self._first:
                found = True
            elif found:
                if entry.ends or self._filter is None:
                    return place
                self._skipped.add(entry.time)
        return (0, 0) if found else None

    def _count_before(self, paths: Sequence[Path], place: tuple[int, int]) -> tuple[int, int]:
        times = (entry.time for entry, _ in self._entries_before(paths[: place[0] + 1], place[1]))
        return next(((time, sum(1 for _ in same)) for time, same in groupby(times)), (0, 0))

    def _entries_before(
        self, paths: Sequence[Path], end: int | None = None
    ) -> Iterator[tuple[LogEntry, tuple[int, int]]]:
        """Go backwards from `end` in the last file. Each entry comes with the place of its end."""
        for index in range(len(paths) - 1, -1, -1):
            with contextlib.suppress(FileNotFoundError), chain.opened(paths[index]) as file:
                for entry, position in self._backwards(file, end):
                    yield entry, (index, position)
            end = None

    def _place_since(self, paths: Sequence[Path]) -> tuple[int, int]:
        """The line that is the first one not before `since`, or somewhat before it."""
        for index in range(len(paths) - 1, -1, -1):
            try:
                first = self._parser.time(chain.beginning(paths[index], _STAMP).partition(b" ")[0])
                if index == 0 or (first is not None and first < self.since):
                    with chain.opened(paths[index]) as file:
                        return index, self._position_since(file)
            except FileNotFoundError:
                # It was removed just now, and those before it too.
                return index, 0
        return 0, 0

    def _place_of_tail(self, paths: Sequence[Path], count: int) -> tuple[int, int]:
        """The beginning of the last `count` lines."""
        for index in range(len(paths) - 1, -1, -1):
            try:
                with chain.opened(paths[index]) as file:
                    position, seen = self._position_of_tail(file, count)
            except FileNotFoundError:
                return index, 0
            if seen > count or count == 0:
                return index, position
            count -= seen
            if count == 0:
                # Unfinished lines before it would be in the file before.
                return index, position
        return 0, 0

    def _position_since(self, file: BinaryIO) -> int:
        """The beginning of the line that is the first one not before `since`, or somewhat before it.

        Times go up with the file, so it is halved until little is left.
        """
        low, high = 0, os.fstat(file.fileno()).st_size
        while high - low > CHUNK:
            middle = (low + high) // 2
            found = self._line_after(file, middle)
            if found is None or found[1] >= self.since:
                high = middle
            else:
                low = found[0]
        return low

    def _line_after(self, file: BinaryIO, position: int) -> tuple[int, int] | None:
        """Beginning and time of the first whole line that begins after `position`, within a chunk."""
        data = os.pread(file.fileno(), CHUNK, position)
        at = data.find(b"\n") + 1
        while at > 0:
            time = self._parser.time(data[at:].partition(b" ")[0])
            if time is not None:
                return position + at, time
            at = data.find(b"\n", at) + 1
        return None

    def _position_of_tail(self, file: BinaryIO, count: int) -> tuple[int, int]:
        """The beginning of the last `count` lines of the wanted streams, and how many there are if not so many.

        Unfinished lines come with those before; one more than `count` was seen when there are more.
        """
        if count == 0:
            return os.fstat(file.fileno()).st_size, 0
        seen = 0
        for entry, end in self._backwards(file):
            seen += entry.ends
            if seen > count:
                return end, seen
        return 0, seen

    def _backwards(self, file: BinaryIO, end: int | None = None) -> Iterator[tuple[LogEntry, int]]:
        """The entries of the wanted streams, the last one first, each with the position of its end."""
        end = os.fstat(file.fileno()).st_size if end is None else end
        rest = b""
        while end > 0:
            begin = max(0, end - CHUNK)
            block = os.pread(file.fileno(), end - begin, begin) + rest
            lines = block.split(b"\n")
            # The first may have begun before.
            rest = lines[0] if begin else b""
            place = begin + len(block)
            for number in range(len(lines) - 1, 0 if begin else -1, -1):
                place -= len(lines[number])
                entry = self._parser.entry(lines[number])
                if entry is not None and self._wants(entry.stream):
                    yield entry, place + len(lines[number]) + 1
                place -= 1
            end = begin
            if len(rest) > _LONGEST:
                rest = b""
