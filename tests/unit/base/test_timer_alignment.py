"""Periodic loops wake up together, and never later than they asked."""

import asyncio

import pytest

from flota.base.timer_alignment import aligned
from tests.simulation.virtual_time import run


@pytest.mark.parametrize(
    ("pause", "wake_ups"), [(0.5, [0.5, 1, 1.5]), (1, [1, 2, 3]), (2, [2, 4, 6]), (2.9, [3, 5, 7])]
)
def test_a_loop_that_starts_at_any_time_wakes_on_the_grid(pause, wake_ups):
    async def loop():
        now = asyncio.get_running_loop().time
        await asyncio.sleep(1 - now() % 1)
        began, seen = now(), []
        await asyncio.sleep(0.3)
        for _ in wake_ups:
            await asyncio.sleep(aligned(pause))
            seen.append(now() - began)
        assert seen == pytest.approx(wake_ups)

    run(loop())
