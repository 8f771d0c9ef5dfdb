"""Merges the logs of many tasks into one stream ordered by time, with only one chunk of each log in memory.

Each reader buffers the next chunk of its task's log. Lines are sent up to the earliest time at which a buffer ends, and
then the empty buffers are refilled. One task's lines are never reordered: if the clock was set back, a line is sorted
by the latest timestamp that precedes it in its log.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import Protocol

from flota.base.wall_time import wall_time_ns
from flota.specs.logs.log_cursor import Position, position_of
from flota.specs.logs.log_lines import Line, Source
from flota.v1.logs_pb2 import LogOptions, LogPosition, LogStream
from flota.worker.logs.entries import LogEntry, Parser
from flota.worker.logs.files import LogFile
from flota.worker.logs.matches import Matches
from flota.worker.logs.retention import Origin
from flota.worker.logs.whole_lines import WholeLines

TO_THE_END = 1 << 63
# A search that skips non-matching lines reads this many chunks per call, unless it finds BATCH lines first.
_SEARCH_CHUNKS = 128
BATCH = 500
# Nanoseconds from its beginning after which the unfinished line of a running task is shown.
_SLOW_LINE = 2 * 10**9
# The least number of seconds between two previews.
PREVIEW_PERIOD = 0.25


@dataclass(frozen=True)
class TaskLog:
    """A local task and the path of its log. The file exists once the task has a container."""

    task_id: str
    service_id: str
    path: Path
    # Nothing more will be written.
    ended: bool
    # The factory for the log's line parser.
    parser: Callable[[], Parser] = Parser
    # For a service's task: its names, and the path of its log after the task is removed.
    origin: Origin | None = None
    archive_path: Path | None = None


class OrderedLines(Protocol):
    """Log lines ordered by time, read in batches."""

    # Each line with the time by which it is sorted.
    waiting: list[tuple[int, Line]]
    finished: bool

    @property
    def needs_more(self) -> bool: ...
    def read_part(self) -> None: ...


def positions_of(options: LogOptions) -> dict[str, Position]:
    """Map each task to the position of the last line that the subscriber has received."""
    return {one.task_id: position_of(one) for one in options.resume.positions}


class Reader:
    """One task's log, read for one subscriber. `news` is set when there may be more to read."""

    def __init__(
        self, log: TaskLog, options: LogOptions, *, is_new: bool = False, after: Position | None = None
    ) -> None:
        """`is_new`: the task started after the subscription began. `after`: the position to resume from."""
        tail = options.tail if not is_new and after is None and options.HasField("tail") else None
        self._resumes = options.HasField("resume")
        self.changed = asyncio.Event()
        self.changed.set()
        self.ended = False
        # Whether all lines have been read and no more will be written.
        self.finished = False
        self.waiting: list[tuple[int, Line]] = []
        since = 0 if is_new and self._resumes else max(0, options.since.ToNanoseconds())
        self._until = options.until.ToNanoseconds() if options.HasField("until") else TO_THE_END
        parser, is_search = log.parser(), options.text or options.search.texts
        self._matches = matches = Matches(options, parser, tail, self._enqueue) if is_search else None
        self._chunks_at_once = _SEARCH_CHUNKS if matches and not matches.sees_all_lines else 1
        self._lines = matches.source if matches else WholeLines(parser, is_search=False)
        self._wants_previews = options.follow and options.previews and not is_search
        self._streams, self._follows = options.streams, options.follow
        # Whether a followed log has ended, and only the text after its last newline is left.
        self._is_at_end = False
        # The last preview of each stream's current line.
        self._previewed: dict[int, bytes] = {}
        self._previewed_at = 0
        self._file = LogFile(
            log.path,
            tail=None if matches else tail,
            since=since,
            until=self._until if options.tail_in_range and options.HasField("until") else None,
            first=after.time if after else None,
            earlier_lines=options.search.after,
            streams=options.streams,
            parser=parser,
            line_filter=self._lines,
            moves_to=log.archive_path,
            ended=log.ended,
        )
        self._is_live_snapshot = bool(log.service_id) and not log.ended and not options.follow
        source = Source(service_id=log.service_id, task_id=log.task_id, resumed=after is not None)
        if options.archived and log.origin is not None:
            source = source._replace(service_name=log.origin.service_name, slot=log.origin.slot)
        self._task_id = log.task_id
        self._sources = {stream: source._replace(stream=stream) for stream in LogStream.values()}
        # Without follow, later lines are left out: a task may write faster than its log is read.
        self._asked_at = TO_THE_END if options.follow else wall_time_ns()
        # For a tail without follow: the number of lines that are still to be read. A search counts its own tail.
        self._tail_left = None if options.follow or matches else tail
        self._is_open = False
        self._newest = 0
        self._after = after
        # The position of the last line that was read.
        self._last: tuple[int, int] | None = None
        # A subscriber needs a start position to resume a stream with `tail` or `since`. Other streams can restart from
        # the beginning of the log.
        self._needs_start = (
            options.resumable and after is None and (options.HasField("tail") or options.since.seconds > 0)
        )
        self._start: LogPosition | None = None

    def wake(self, subscription: asyncio.Event) -> None:
        """Signal that the file may have changed, and also set `subscription`."""
        self.changed.set()
        subscription.set()

    def end(self) -> None:
        """Record that nothing more will be written to the log."""
        if not self.ended:
            self.ended = True
            self.changed.set()

    @property
    def needs_more(self) -> bool:
        """Whether the buffer is empty and more lines may be available."""
        return not self.waiting and not self.finished and self.changed.is_set()

    def take_start(self) -> LogPosition | None:
        """Return the log's initial end position, so that a subscriber that got no lines can resume from it.

        Returns None if a line was selected, and on later calls. Call it when `needs_more` is False.
        """
        start, self._start = self._start, None
        return None if self._newest else start

    def read_part(self) -> None:
        """Read the next batch of lines. Blocks. Raises OSError."""
        if self._needs_start:
            self._needs_start, self._start = False, LogPosition(task_id=self._task_id)
            self._start.timestamp.FromNanoseconds(self._file.last_time())
        for _ in range(self._chunks_at_once):
            ended = self.ended
            self.changed.clear()
            entries = self._file.read()
            if not self._is_open and self._tail_left is not None:
                # The first read has located the tail, so a busy task has written it after the request.
                self._asked_at = wall_time_ns()
            self._is_open = True
            is_over = not self._accept(entries or [], self._asked_at)
            self._is_at_end = self._follows and ended and entries is None
            if (ended and entries is None) or (is_over and self._is_live_snapshot):
                # A slow line began before the request, so it is shown even if it has grown since.
                self._accept(self._unfinished(), TO_THE_END if self._is_live_snapshot else self._asked_at)
            if entries is not None:
                self.changed.set()
            elif self._resumes:
                self._file.since = 0
            if entries is None or is_over:
                if self._matches is not None:
                    self._matches.release_tail()
                self.finished = ended or is_over
                self._enqueue_previews()
                return
            if len(self.waiting) >= BATCH:
                return

    def _unfinished(self) -> list[LogEntry]:
        """Return the text after the last newline. A running task's is left out if the line has only just begun."""
        lines = self._file.unfinished()
        if not self._is_live_snapshot:
            return lines
        now = wall_time_ns()
        earlier = (line for line in lines if not self._asked_at < self._lines.began[line.stream] <= now)
        return [line for line in earlier if self._is_slow(line, self._asked_at)]

    def _is_slow(self, line: LogEntry, now: int) -> bool:
        return abs(now - self._lines.began[line.stream]) > _SLOW_LINE

    def pending_previews(self) -> list[LogEntry]:
        """Return the previews that have not been sent. While there are any, wake the reader periodically."""
        if not self._wants_previews or self.finished:
            return []
        selected = (line for line in self._lines.previews() if not self._streams or line.stream in self._streams)
        return [
            line
            for line in selected
            if self._file.since <= line.time <= self._until and line.data != self._previewed.get(line.stream)
        ]

    def _enqueue_previews(self) -> None:
        now = wall_time_ns()
        if abs(now - self._previewed_at) < PREVIEW_PERIOD * 1e9:
            return
        time, ordinal = self._last or self._file.before_tail
        for line in self.pending_previews():
            if self._is_slow(line, now):
                # A preview has no ordinal of its own, so that a stream which resumes here still gets the whole line.
                self._enqueue(line, ordinal if line.time == time else 0, preview=True)
                self._previewed[line.stream] = line.data
                self._previewed_at = now

    def _accept(self, entries: list[LogEntry], asked_at: int) -> bool:
        """Buffer the wanted entries. Returns False at the first entry past the requested time range."""
        now = wall_time_ns() if entries else 0
        keep = self._enqueue if self._matches is None else self._matches.add
        while self._matches is not None and self._file.earlier:
            self._matches.skip(self._file.earlier.pop(0))
        until, after = self._until, self._after
        previous, ordinal = self._last or self._file.before_tail
        for entry in entries:
            time = entry.time
            # A timestamp after `now` does not count as written after the request: the clock has been set back.
            if time > until or asked_at < time <= now:
                return False
            if self._tail_left is not None and entry.ends:
                if not self._tail_left:
                    return False
                self._tail_left -= 1
            self._last = previous, ordinal = time, ordinal + 1 if time == previous else 1
            if after is None or time != after.time or 0 < after.ordinal < ordinal:
                keep(entry, ordinal)
            elif self._matches is not None:
                self._matches.skip(entry)
        return True

    def _enqueue(self, entry: LogEntry, ordinal: int, preview: bool = False) -> None:
        time, stream, data = entry
        source = self._sources[stream]
        if data[-1:] != b"\n":
            source = source._replace(unfinished=self._is_live_snapshot, preview=preview, is_last=self._is_at_end)
        if self._previewed:
            self._previewed.pop(stream, None)
        if time > self._newest:
            self._newest = time
        self.waiting.append((self._newest, (source, time, ordinal, data)))

    def close(self) -> None:
        """Stop reading and close the file."""
        self.finished = True
        self._file.close()


def merged(logs: Iterable[OrderedLines]) -> list[Line]:
    """Remove and return the lines that come next by time; empty if no log has any."""
    return [line for _, line in take_until(logs, TO_THE_END)]


def take_until(logs: Iterable[OrderedLines], limit: int) -> list[tuple[int, Line]]:
    """Like `merged`, but returns (time, line) pairs, and only up to the time `limit`."""
    holding = [log for log in logs if log.waiting]
    # A log that is finished or has an empty buffer does not delay the other logs.
    horizon = min([limit, *(log.waiting[-1][0] for log in holding if not log.finished)])
    ready: list[tuple[int, Line]] = []
    for log in holding:
        count = bisect_right(log.waiting, horizon, key=itemgetter(0))
        ready += log.waiting[:count]
        del log.waiting[:count]
    ready.sort(key=itemgetter(0))
    return ready
