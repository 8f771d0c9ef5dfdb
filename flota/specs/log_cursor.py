"""Tracks how far a stream of logs has come, so that it continues there after a reconnect. Pure.

A position names a task's last line by its timestamp and ordinal, and the worker continues after that line in the file.
The timestamp is not compared with others, because a node's clock may have been set back.
"""

import copy
from collections.abc import Iterable
from typing import NamedTuple

from flota.v1.logs_pb2 import LogMessage, LogOptions, LogPosition

# Tasks with a position. Beyond that, the task that has been silent for longest continues by time.
MAX_POSITIONS = 10_000


class Position(NamedTuple):
    """A LogPosition within one task's log. `time` is in nanoseconds."""

    time: int
    ordinal: int


def position_of(line: LogMessage | LogPosition) -> Position:
    """Where the line is in its task's log."""
    return Position(line.timestamp.ToNanoseconds(), line.ordinal)


class LogCursor:
    """Call `options` for each stream that is opened, `advance` for its lines and `start_at` for its starts."""

    def __init__(self, options: LogOptions, began: int, positions: Iterable[LogPosition] = ()) -> None:
        """`began` is the date of the request, in nanoseconds."""
        self._requested = options
        # Replaces the tail for tasks without a position: the date of the request, or of the earliest line.
        self._since = began
        self._is_past_tail = False
        # (Node, task) → its last line: now, and when the stream was opened.
        self._positions = {(one.node_id, one.task_id): position_of(one) for one in positions}
        self._opened_at: dict[tuple[str, str], Position] = {}
        self._forgotten_until = 0

    def advance(self, message: LogMessage) -> bool:
        """False for a line that an earlier stream has brought: workers before 0.3.0 ignore positions."""
        context, position = message.context, position_of(message)
        key = (context.node_id, context.task_id)
        if position <= self._opened_at.get(key, (-1, 0)) and not context.resumed:
            return False
        self._since, self._is_past_tail = min(self._since, position.time), True
        self._positions.pop(key, None)
        self._positions[key] = position
        if len(self._positions) > MAX_POSITIONS:
            forgotten = self._positions.pop(next(iter(self._positions)))
            self._forgotten_until = max(self._forgotten_until, forgotten.time + 1)
        return True

    def start_at(self, start: LogPosition) -> bool:
        """Note the position of a task that has sent no line. False if it is not kept."""
        key = (start.node_id, start.task_id)
        if key in self._positions or len(self._positions) >= MAX_POSITIONS:
            return False
        self._positions[key] = position_of(start)
        return True

    def options(self) -> LogOptions:
        """The options of the next stream."""
        options = copy.deepcopy(self._requested)
        self._opened_at = dict(self._positions)
        options.resumable = options.follow
        if self._is_past_tail:
            since = self._since if options.HasField("tail") else 0
            options.since.FromNanoseconds(max(since, options.since.ToNanoseconds(), self._forgotten_until))
            options.ClearField("tail")
            options.resume.SetInParent()
        # A second tail of 0 would skip what has been written meanwhile.
        self._is_past_tail |= options.HasField("tail") and not options.tail
        for (node_id, task_id), (moment, ordinal) in self._positions.items():
            position = options.resume.positions.add(node_id=node_id, task_id=task_id, ordinal=ordinal)
            position.timestamp.FromNanoseconds(moment)
        return options
