"""Gives the core its time: ticks, the clock of leases, and timeouts that allow for slow and far members.

Ticks without a due timer are slept through, so that an idle manager uses almost no CPU.
"""

import asyncio
import time
from collections.abc import Callable

from flota.base import deadlines
from flota.manager.raft.core import Raft
from flota.manager.raft.interface import RaftConfig
from flota.manager.raft.quorum_watch import QuorumWatch
from flota.manager.raft.timings import Timings
from flota.specs.rules.cluster import MAX_LEASE


class Ticker:
    """The clock of one member's core. Call `sleep` and `tick` in turn."""

    def __init__(self, raft: Raft, timings: Timings, quorum: QuorumWatch, config: Callable[[], RaftConfig]) -> None:
        self._raft, self._timings, self._quorum, self._config = raft, timings, quorum, config
        # The number of ticks not yet passed to the core, and the monotonic time at which the next one is due.
        self._ticks_ahead, self._tick_ends = 0, 0.0

    async def sleep(self) -> None:
        """Sleep until the core's next timer is due, and record by how much the event loop was late."""
        asleep, tick = time.monotonic(), self._config().tick
        ticks = self._ticks_ahead = self._raft.quiet_ticks
        self._tick_ends = asleep + tick
        await asyncio.sleep(ticks * tick)
        # The shortest timeouts already allow for a lag of one heartbeat interval.
        if (lag := time.monotonic() - asleep - ticks * tick - self._config().heartbeat) > 0:
            self._timings.record_lag(lag)
            self._quorum.resumed()

    def tick(self) -> None:
        """Pass the ticks of the last sleep to the core.

        A stall adds no ticks, because the messages that arrived during it have not been read yet.
        """
        self.set_clock()
        self.catch_up()
        self._adapt_timeouts()
        self._raft.tick()

    def catch_up(self) -> None:
        """Pass the elapsed ticks to the core, so that its timers count from a message's arrival.

        The final tick is left to `tick`.
        """
        now = time.monotonic()
        while self._ticks_ahead > 1 and now >= self._tick_ends:
            self._ticks_ahead -= 1
            self._tick_ends += self._config().tick
            self._raft.tick()

    def set_clock(self) -> None:
        """Set the core's clock from CLOCK_BOOTTIME, so that leases also expire while the machine is suspended."""
        config = self._config()
        self._raft.clock = time.clock_gettime(time.CLOCK_BOOTTIME) / config.tick
        self._raft.lease_ticks = min(config.lease, MAX_LEASE) / config.tick

    def _adapt_timeouts(self) -> None:
        self._timings.update()
        self._quorum.measure()
        tick = self._config().tick
        self._raft.lag_ticks = round(deadlines.allowing_for(0, self._quorum.lag) / tick)
        self._raft.write_ticks = round(deadlines.allowing_for(0, self._quorum.write_time) / tick)
        self._raft.distance_ticks = round(self._quorum.allowance / tick)
