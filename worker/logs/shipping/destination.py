"""Sends the lines of several logs to one collector in batches, and saves read positions only after delivery.

While the collector is unreachable nothing is read: one batch waits in memory, and the rest stays in the log files.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import count
from typing import Protocol

import structlog

from flota.base.background import wait_at_most
from flota.base.backoff import Backoff
from flota.base.fairness import round_robin
from flota.base.files import file_versions
from flota.specs.logs import log_drivers
from flota.worker import metrics
from flota.worker.logs.shipping.batch import Batch
from flota.worker.logs.shipping.fluentd import Fluentd
from flota.worker.logs.shipping.gelf import Gelf
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.problems import Outages, report_dropped, report_gap, report_unreadable
from flota.worker.logs.shipping.reading import Line
from flota.worker.logs.shipping.source import Source
from flota.worker.logs.shipping.syslog import Syslog
from flota.worker.logs.shipping.transports import Refused

_log = structlog.get_logger("logs")
# The approximate batch size in bytes.
_MAX_BYTES = 512 << 10
# The approximate bytes that a protocol adds to each line.
_OVERHEAD = 32
# Seconds to wait for more lines between batches.
_GATHERED = 0.1
# The same after a refusal, which costs many requests.
_GATHERED_AFTER_REFUSAL = 1.0
# The range of the retry backoff in seconds.
_FIRST_PAUSE, _MAX_PAUSE = 0.25, 30.0


class Collector(Protocol):
    """The client of a log collector's protocol."""

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Deliver the lines. After an OSError or TimeoutError, the caller retries with the same lines.

        Raises Refused if a retry would not help.
        """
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


class Destination:
    """Ships logs to one collector. Keep `run` running, and set `woken` when a source has new lines."""

    def __init__(self, order: Order, outages: Outages) -> None:
        self._order = order
        self._outages = outages
        # Whether the last attempt failed.
        self.is_blocked = False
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

    def review_outage(self) -> None:
        """End the outage's problem if no log needs this collector any longer."""
        if not self._is_needed():
            self._outages.clear(self._order)

    def _is_needed(self) -> bool:
        return any(not source.arrived and not source.is_orphaned for source in self.sources.values())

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
                entries = ((source, line) for source, lines in read for line in lines)
                batch = Batch(entries, self._order.max_request_bytes)
                if not await self._deliver(batch):
                    return
                for source, _ in read:
                    if not source.is_closed:
                        self._remember(source, batch)
                if not read:
                    await self.woken.wait()
                elif not any(source.has_unread for source in self.sources.values()):
                    # Pause, so that the lines of low-volume logs are batched.
                    await self._pause(_GATHERED_AFTER_REFUSAL if batch.dropped else _GATHERED)
        finally:
            self._outages.clear(self._order)
            self._discard_collector()

    def _discard_collector(self) -> None:
        if self._collector is not None:
            self._collector.close()
            self._collector = None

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
            size += _size(lines)
        return read

    def _lines(self, source: Source, most: int) -> list[Line]:
        """Read about `most` bytes from one log. Clears `source.has_unread` at the current end of the log."""
        lines: list[Line] = []
        while most > 0:
            ended = source.ended
            try:
                more = source.spool.lines(ended=ended)
            except OSError as error:
                report_unreadable(source.order, error)
                more = None
            if more is None:
                source.has_unread = False
                break
            lines += more
            most -= _size(more)
        return lines

    async def _pause(self, seconds: float) -> None:
        await wait_at_most(seconds, self._stopping.wait())

    async def _deliver(self, batch: Batch) -> bool:
        """Retry until each line is delivered or refused. Returns False if `finish` was called during an outage."""
        driver = self._order.driver
        backoff = Backoff(_FIRST_PAUSE, _MAX_PAUSE, jitter=0.5)
        while batch.parts:
            if reason := await self._try_sending(batch):
                if not self.is_blocked:
                    _log.warning("log collector unreachable: buffering on disk", driver=driver, reason=reason)
                self.is_blocked = True
                if self._is_needed():
                    self._outages.report(self._order, reason)
                if self._stopping.is_set():
                    return False
                await self._pause(backoff.next_delay())
            elif self.is_blocked:
                _log.info("log collector reachable again", driver=driver)
                backoff.reset()
                self._unblock()
            if batch.withdraw_closed():
                # A collector remembers how much of a failed request it has sent.
                self._discard_collector()
        self._unblock()
        return True

    def _unblock(self) -> None:
        self.is_blocked = False
        self._outages.clear(self._order)

    async def _try_sending(self, batch: Batch) -> str:
        """Send the batch's first request. Returns the reason why it needs a retry, or an empty string."""
        driver = self._order.driver
        before, self._authorities = self._authorities, file_versions.of_system_authorities()
        if before != self._authorities:
            self._discard_collector()
        try:
            if self._collector is None:
                self._collector = _COLLECTORS[driver](self._order)
            await self._collector.take(batch.parts)
            delivered = batch.confirm()
        except Refused as refusal:
            metrics.LOGS_REFUSED.labels(driver).inc()
            delivered = batch.refuse(refusal)
        except (OSError, TimeoutError) as error:
            metrics.LOGS_REFUSED.labels(driver).inc()
            if self._collector is not None:
                self._collector.close()
            return str(error) or "it does not answer"
        metrics.LOGS_SENT.labels(driver).inc(delivered)
        return ""

    def _remember(self, source: Source, batch: Batch) -> None:
        if dropped := batch.dropped[source]:
            report_dropped(source.order, dropped, batch.reasons[source])
        if source.spool.lost:
            source.spool.lost = False
            report_gap(source.order)
        try:
            source.spool.save()
        except OSError as error:
            _log.warning("cannot store the position in a shipped log", error=str(error))
        if source.spool.finished:
            source.arrived = True
            source.close()
            source.done()


def _size(lines: Sequence[Line]) -> int:
    return sum(len(line.text) + _OVERHEAD for line in lines)
