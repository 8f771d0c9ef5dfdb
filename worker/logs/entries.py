"""One line of a log file in the format of conmon's k8s-file driver (that of Kubernetes' container runtimes):

    2026-01-31T13:45:00.123456789+01:00 stdout F a whole line, or the end of a long one
    2026-01-31T13:45:00.123456789+01:00 stderr P the first part of a long line

Pure.
"""

from collections.abc import Iterable
from datetime import datetime
from functools import partial
from typing import NamedTuple

from flota.v1.logs_pb2 import LogStream

_STREAMS = {b"stdout": LogStream.LOG_STREAM_STDOUT, b"stderr": LogStream.LOG_STREAM_STDERR}
_SECOND = 1_000_000_000
_MILLISECOND = 1_000_000
# Offsets of the fractional seconds and the time zone in a timestamp.
_FRACTION = 19
_ZONE = 29


class LogEntry(NamedTuple):
    """A log line, or a part of one. `data` includes the newline if the line is complete."""

    # Nanoseconds since 1970.
    time: int
    stream: LogStream.ValueType
    data: bytes

    @property
    def ends(self) -> bool:
        """Whether the line ends here."""
        return self.data.endswith(b"\n")


# Makes an entry in a third of the time that the class's constructor takes.
_new_entry = partial(tuple.__new__, LogEntry)


class Parser:
    """Parses log lines. The timestamp conversion is cached for lines within the same second."""

    def __init__(self) -> None:
        self._second = self._stamp = b""
        self._time: int | None = None
        self._at = 0

    def entry(self, line: bytes) -> LogEntry | None:
        """Parse a line without its newline; None if it is malformed, for example after a crash."""
        try:
            stamp, name, mark, data = line.split(b" ", 3)
        except ValueError:
            return None
        if stamp != self._stamp:
            self._stamp, self._time = stamp, self.time(stamp)
        stream = _STREAMS.get(name)
        if stream is None or self._time is None or mark not in (b"F", b"P"):
            return None
        return _new_entry((self._time, stream, data + b"\n" if mark == b"F" else data))

    def time(self, stamp: bytes) -> int | None:
        """Parse a timestamp to nanoseconds since the epoch; None if it is invalid."""
        second = stamp[:_FRACTION] + stamp[_ZONE:]
        if second != self._second:
            try:
                moment = datetime.fromisoformat(second.decode())
            except ValueError:
                return None
            if moment.tzinfo is None:
                return None
            self._second, self._at = second, int(moment.timestamp()) * _SECOND
        fraction = stamp[_FRACTION + 1 : _ZONE]
        return self._at + int(fraction) if len(fraction) == 9 and fraction.isdigit() else None


class AccessParser(Parser):
    """Parses one service's lines in the reverse proxy's access log. `backends` are its routes' backends."""

    def __init__(self, backends: Iterable[str]) -> None:
        super().__init__()
        self._backends = frozenset(map(str.encode, backends))

    def entry(self, line: bytes) -> LogEntry | None:
        """The log entry of a line; None if it belongs to another service."""
        stamp, _, rest = line.partition(b" ")
        backend, space, data = rest.partition(b" ")
        time = self.time(stamp)
        if backend not in self._backends or time is None or not space:
            return None
        return LogEntry(time, LogStream.LOG_STREAM_STDOUT, data + b"\n")

    def time(self, stamp: bytes) -> int | None:
        """Parse a timestamp to nanoseconds since the epoch; None if it is invalid."""
        return int(stamp) * _MILLISECOND if stamp.isdigit() and len(stamp) < 17 else None
