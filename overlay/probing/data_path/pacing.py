"""Spreads the probes of all networks over time, so that they do not overflow the buffer of a thin line."""

import asyncio

from flota.base.traffic.rate_limit import RateLimit

# Bytes a second: half of an uplink of 500 kbit/s, which also carries the answers to other nodes' probes.
MIN_RATE = 30_000
# Bytes that are sent at once take at most this many seconds of the rate.
SLICE_TIME = 0.1


class Pacer:
    """Limits the probes of one cycle to a rate at which `expected_bytes` take about a second, or to MIN_RATE."""

    def __init__(self, expected_bytes: int = 0) -> None:
        self._limit = RateLimit(max(MIN_RATE, expected_bytes))

    @property
    def slice_bytes(self) -> float:
        """The most bytes to send at once."""
        return self._limit.bytes_per_second * SLICE_TIME

    async def wait(self, size: int) -> None:
        """Wait until `size` bytes may be sent."""
        await asyncio.sleep(self._limit.reserve(size, asyncio.get_running_loop().time()))
