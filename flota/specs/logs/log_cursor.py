"""Tracks the position of a log stream, so that the stream can resume after a reconnect. Pure.

A position identifies a task's last line by timestamp and ordinal, and the worker resumes after that line in the file.
The timestamp is not compared with other timestamps, because a node's clock may have been set back.
"""

import copy
from collections import Counter
from collections.abc import Iterable
from itertools import count
from typing import NamedTuple

from flota.specs.logs.log_lines import Line, source_of, time_of, unpack
from flota.v1.logs_pb2 import LogOptions, LogPosition, SubscribeLogsMessage

# The maximum number of tracked tasks. Beyond that, the least recently active task resumes by time instead.
MAX_POSITIONS = 10_000


class Position(NamedTuple):
    """A LogPosition within one task's log. `time` is in nanoseconds."""

    time: int
    ordinal: int


def position_of(position: LogPosition) -> Position:
    """Where the line is in its task's log."""
    return Position(position.timestamp.ToNanoseconds(), position.ordinal)


class LogCursor:
    """Call `options` to open each stream, `advance` for its lines, and `start_at` for each start position."""

    def __init__(self, options: LogOptions, began: int, positions: Iterable[LogPosition] = ()) -> None:
        """`began` is the time of the request, in Unix nanoseconds."""
        self._requested = options
        # After a reconnect, a task without a position resumes from this time instead of applying `tail` again. This is
        # the time of the request or of the earliest line received, whichever is earlier.
        self._since = began
        self._is_past_tail = False
        # (node, task) → the position of the task's last line.
        self._positions = {(one.node_id, one.task_id): position_of(one) for one in positions}
        self._forgotten_until = 0
        # Without follow, each stream asks for the tail again. Workers apply it to the tasks that have no position.
        self._is_fixed_tail = options.HasField("tail") and not options.follow
        self._tail_lines = Counter[tuple[str, str]]()

    def new_lines(self, answer: SubscribeLogsMessage) -> list[Line]:
        """Record the positions in a message from the leader, and return the lines to show."""
        for start in answer.starts:
            self.start_at(start)
        return self.advance(unpack(answer))

    def advance(self, lines: list[Line]) -> list[Line]:
        """Record lines, and return those that do not lie beyond the requested tail."""
        if self._is_fixed_tail and not (self._requested.search.before or self._requested.search.after):
            lines = list(filter(self._count_in_tail, lines))
        if lines:
            self._since, self._is_past_tail = min(self._since, min(map(time_of, lines))), True
        last_of_each_source = dict(zip(map(source_of, lines), count()))
        for index in sorted(last_of_each_source.values()):
            source, time, ordinal, _ = lines[index]
            key = (source.node_id, source.task_id)
            self._positions.pop(key, None)
            self._positions[key] = Position(time, ordinal)
            if len(self._positions) > MAX_POSITIONS:
                forgotten = self._positions.pop(next(iter(self._positions)))
                self._forgotten_until = max(self._forgotten_until, forgotten.time + 1)
        return lines

    def _count_in_tail(self, line: Line) -> bool:
        source, _, _, data = line
        key = (source.node_id, source.task_id)
        # A resumed log continues to its current end, which may lie beyond the tail.
        if source.resumed and self._tail_lines[key] >= self._requested.tail:
            return False
        self._tail_lines[key] += data.endswith(b"\n")
        return True

    def start_at(self, start: LogPosition) -> bool:
        """Record the start position of a task that has sent no line yet. Return whether it was stored."""
        key = (start.node_id, start.task_id)
        if key in self._positions or len(self._positions) >= MAX_POSITIONS:
            return False
        self._positions[key] = position_of(start)
        return True

    def options(self) -> LogOptions:
        """The options of the next stream."""
        options = copy.deepcopy(self._requested)
        options.resumable = options.follow
        if self._is_past_tail and not self._is_fixed_tail:
            since = self._since if options.HasField("tail") else 0
            options.since.FromNanoseconds(max(since, options.since.ToNanoseconds(), self._forgotten_until))
            options.ClearField("tail")
            options.resume.SetInParent()
        # Apply a tail of 0 only once. On a reconnect, it would skip the lines written in between.
        self._is_past_tail |= options.HasField("tail") and not options.tail
        for (node_id, task_id), (moment, ordinal) in self._positions.items():
            position = options.resume.positions.add(node_id=node_id, task_id=task_id, ordinal=ordinal)
            position.timestamp.FromNanoseconds(moment)
        return options
