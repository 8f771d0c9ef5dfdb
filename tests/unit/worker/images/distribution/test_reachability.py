"""A registry behind a firewall that drops packets delays only one task start, by one second."""

import asyncio

import pytest

from flota.specs.images.image_references import ImageReference
from flota.worker.images.distribution.reachability import Reachability
from tests.simulation import virtual_time

NAME = ImageReference("registry.test", "app")


def test_callers_wait_only_briefly_for_a_connection_attempt() -> None:
    async def story() -> None:
        takes, now = 3600.0, asyncio.get_running_loop().time

        async def connects(name: ImageReference) -> bool:
            await asyncio.sleep(takes)
            return True

        async def ask(after: float) -> tuple[bool, float]:
            await asyncio.sleep(after)
            began = now()
            return await reachability.is_reachable(NAME), pytest.approx(now() - began, abs=0.01)

        reachability = Reachability(connects)
        assert [await ask(after) for after in (0, 0, 10, 60, 0)] == [(False, waited) for waited in (1, 0, 0, 0.1, 0)]
        takes = 2.0
        assert [await ask(after) for after in (60, 2, 3600)] == [(False, 0.1), (True, 0), (True, 0)]
        reachability.doubt(NAME)
        assert await ask(0) == (False, 1)
        await reachability.stop()

    virtual_time.run(story())
