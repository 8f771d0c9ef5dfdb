"""Sends the lines of several logs to one collector in batches, and saves read positions only after delivery.

While the collector is unreachable nothing is read: one batch waits in memory, and the rest stays in the log files.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from itertools import count
from typing import Protocol

import structlog

from flota.base import conditions, file_versions
from flota.base.backoff import Backoff
from flota.base.conditions import Code
from flota.base.fairness import round_robin
from flota.v1 import log_drivers
from flota.worker import metrics
from flota.worker.logs.shipping.fluentd import Fluentd
from flota.worker.logs.shipping.gelf import Gelf
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Line, Spool
from flota.worker.logs.shipping.syslog import Syslog

_log = structlog.get_logger("logs")
# Lifetime of the node condition in seconds. It must exceed one attempt plus the backoff after it.
_REFUSAL_TTL = 90.0
# The approximate batch size in bytes.
_MAX_BYTES = 512 << 10
# Seconds to wait for more lines between batches.
_GATHERED = 0.1
# The range of the retry backoff in seconds.
_FIRST_PAUSE, _MAX_PAUSE = 0.25, 30.0


class Collector(Protocol):
    """The client of a log collector's protocol."""

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Deliver the lines. After an OSError or TimeoutError, the caller retries with the same lines."""
        ...

    def close(self) -> None:
        """Close the connections. The next `take` reconnects."""
        ...


def _loki(order: Order) -> Collector:
    # Imported lazily, because the HTTP library takes more than a megabyte of memory.
    from flota.worker.logs.shipping.loki import Loki

    return Loki(order)


_COLLECTORS: dict[str, Callable[[Order], Collector]] = {
    log_drivers.SYSLOG: Syslog,
    log_drivers.GELF: Gelf,
    log_drivers.FLUENTD: Fluentd,
    log_drivers.LOKI: _loki,
}


class Source:
    """One container's log that is being shipped."""

    def __init__(self, order: Order, spool: Spool, *, ended: bool) -> None:
        self.order = order
        self.spool = spool
        self.ended = ended
        self.has_unread = True
        # Whether the log is complete and the collector has received all of it.
        self.arrived = False
        self.watched = ExitStack()
        # Called when `arrived` becomes true.
        self.done: Callable[[], None] = lambda: None

    def again(self) -> None:
        """Rewind to the last saved position."""
        self.spool.close()
        self.spool = Spool(self.spool.path, self.spool.memory)
        self.has_unread = True

    def close(self) -> None:
        """Stop watching and reading the log."""
        self.watched.close()
        self.spool.close()


class Destination:
    """Ships logs to one collector. Keep `run` running, and set `woken` when a source has new lines."""

    def __init__(self, order: Order) -> None:
        self._order = order
        self.sources: dict[str, Source] = {}
        # Stack → the sequence number of its last read, for round robin between stacks.
        self._last_turn: dict[str, int] = {}
        self._turns = count(1)
        self.woken = asyncio.Event()
        self._stopping = asyncio.Event()
        self._collector: Collector | None = None
        self._authorities = file_versions.of_system_authorities()

    def finish(self) -> None:
        """Make `run` return after the current batch is delivered, or fails."""
        self._stopping.set()
        self.woken.set()

    async def run(self) -> None:
        """Ship lines until `finish` is called or the task is cancelled."""
        while not self._stopping.is_set():
            try:
                await self._work()
            except Exception:  # noqa: BLE001 - other collectors and later lines must not be affected
                _log.exception("shipping logs failed with an internal error, retrying", driver=self._order.driver)
                for source in self.sources.values():
                    source.again()
                await self._pause(_MAX_PAUSE)

    async def _work(self) -> None:
        try:
            while not self._stopping.is_set():
                self.woken.clear()
                read = self._read()
                parts = [(source.order, lines) for source, lines in read if lines]
                if parts and not await self._deliver(parts):
                    return
                for source, _ in read:
                    self._remember(source)
                if not read:
                    await self.woken.wait()
                elif not any(source.has_unread for source in self.sources.values()):
                    # Pause, so that the lines of low-volume logs are batched.
                    await self._pause(_GATHERED)
        finally:
            if self._collector is not None:
                self._collector.close()

    def _read(self) -> list[tuple[Source, list[Line]]]:
        """Read one batch. Stacks take turns, and so do the logs of each stack."""
        read: list[tuple[Source, list[Line]]] = []
        size = 0
        waiting = [(name, source) for name, source in self.sources.items() if source.has_unread]
        waiting.sort(key=lambda entry: self._last_turn.get(entry[1].order.owner, 0))
        self._last_turn = {one.order.owner: self._last_turn.get(one.order.owner, 0) for one in self.sources.values()}
        for name, source in round_robin(waiting, lambda entry: entry[1].order.owner):
            if size >= _MAX_BYTES:
                break
            self.sources[name] = self.sources.pop(name)
            self._last_turn[source.order.owner] = next(self._turns)
            lines = self._lines(source, _MAX_BYTES - size)
            read.append((source, lines))
            size += sum(len(line.text) for line in lines)
        return read

    def _lines(self, source: Source, most: int) -> list[Line]:
        """Read about `most` bytes from one log. Clears `source.has_unread` at the current end of the log."""
        lines: list[Line] = []
        while most > 0:
            ended = source.ended
            try:
                more = source.spool.lines(ended=ended)
            except OSError as error:
                _log.warning("cannot read a log for its collector", log=str(source.spool.path), error=str(error))
                more = None
            if more is None:
                source.has_unread = False
                break
            lines += more
            most -= sum(len(line.text) for line in more)
        return lines

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()

    async def _deliver(self, parts: list[tuple[Order, list[Line]]]) -> bool:
        """Retry until the collector has the lines. Returns False if `finish` was called before delivery."""
        driver = self._order.driver
        if reason := await self._try_sending(parts):
            _log.warning("log collector unreachable: buffering on disk", driver=driver, reason=reason)
            backoff, attempts = Backoff(_FIRST_PAUSE, _MAX_PAUSE, jitter=0.5), 1
            # The gauge also has to fall when this task is cancelled during the outage.
            with metrics.LOGS_HELD_UP.labels(driver).track_inprogress():
                while not self._stopping.is_set():
                    await self._pause(backoff.next_delay())
                    if not await self._try_sending(parts):
                        break
                    attempts += 1
                else:
                    return False
            conditions.clear(Code.LOGS_NOT_SHIPPED, driver)
            _log.info("log collector reachable again", driver=driver, attempts=attempts)
        metrics.LOGS_SENT.labels(driver).inc(sum(len(lines) for _, lines in parts))
        return True

    async def _try_sending(self, parts: list[tuple[Order, list[Line]]]) -> str:
        """Make one attempt. Returns the reason for a failure, or an empty string."""
        driver = self._order.driver
        before, self._authorities = self._authorities, file_versions.of_system_authorities()
        if self._collector is not None and before != self._authorities:
            self._collector.close()
            self._collector = None
        try:
            if self._collector is None:
                self._collector = _COLLECTORS[driver](self._order)
            await self._collector.take(parts)
        except (OSError, TimeoutError) as error:
            metrics.LOGS_REFUSED.labels(driver).inc()
            reason = str(error) or "it does not answer"
            conditions.report(Code.LOGS_NOT_SHIPPED, driver, reason, ttl=_REFUSAL_TTL)
            if self._collector is not None:
                self._collector.close()
            return reason
        return ""

    def _remember(self, source: Source) -> None:
        if source.spool.lost:
            source.spool.lost = False
            metrics.LOGS_LOST.labels(self._order.driver).inc()
            _log.warning("log lines were deleted before a collector had them", container=source.order.container_name)
        try:
            source.spool.save()
        except OSError as error:
            _log.warning("cannot store the position in a shipped log", error=str(error))
        if source.spool.finished:
            source.arrived = True
            source.close()
            source.done()
