"""Reads many archived logs as one stream ordered by time.

A log is opened only when the stream reaches its first line, and closed after its last. Thousands of logs therefore need
only as many descriptors and buffers as there were concurrent tasks.
"""

import time
from collections.abc import Callable, Iterable
from pathlib import Path

from flota.specs.logs.log_lines import Line
from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs.merging import BATCH, TO_THE_END, Reader, TaskLog, positions_of, take_until
from flota.worker.logs.retention import ArchivedLog

# Seconds after which `read_part` returns, even if it has found no lines.
_TIME_SLICE = 0.05


class ArchiveReader:
    """The `merging.OrderedLines` of many archived logs, which are merged with the readers of live tasks."""

    def __init__(self, logs: Iterable[ArchivedLog], path_of: Callable[[str], Path], options: LogOptions) -> None:
        since = options.since.ToNanoseconds()
        until = options.until.ToNanoseconds() if options.HasField("until") else TO_THE_END
        in_range = (log for log in logs if log.archived_at >= since and log.first_line_at <= until)
        # Sorted in reverse, so that `pop` returns the next log.
        self._unopened = sorted(in_range, key=lambda log: log.first_line_at, reverse=True)
        self._open: dict[str, Reader] = {}
        self._path_of, self._options = path_of, options
        self._positions = positions_of(options)
        self._is_closed = False
        self.finished = not self._unopened
        self.waiting: list[tuple[int, Line]] = []
        # Warnings for users about logs that could not be read.
        self.warnings: list[str] = []

    @property
    def needs_more(self) -> bool:
        """Whether the buffer is empty and more lines may be available."""
        return not self.waiting and not self.finished

    def read_part(self) -> None:
        """Read the next batch of lines. Blocks."""
        deadline = time.monotonic() + _TIME_SLICE
        try:
            while not self.finished and len(self.waiting) < BATCH and time.monotonic() < deadline:
                self._step()
        finally:
            if self._is_closed:
                self.close()

    def close(self) -> None:
        """Stop reading. If another thread is still in `read_part`, it closes the files that it opens."""
        self._is_closed = self.finished = True
        for reader in list(self._open.values()):
            reader.close()

    def _step(self) -> None:
        for task_id, reader in list(self._open.items()):
            if reader.needs_more:
                try:
                    reader.read_part()
                except OSError as error:
                    self.warnings.append(f"cannot read the archived log of task {task_id}: {error}")
                    reader.close()
                return
            if not reader.waiting:
                self._open.pop(task_id).close()
        horizon = self._unopened[-1].first_line_at if self._unopened else TO_THE_END
        if lines := take_until(self._open.values(), horizon):
            self.waiting += lines
        elif self._unopened:
            record = self._unopened.pop()
            log = TaskLog(record.task_id, record.service_id, self._path_of(record.task_id), ended=True, origin=record)
            self._open[log.task_id] = reader = Reader(log, self._options, after=self._positions.get(log.task_id))
            reader.end()
        else:
            self.finished = True
