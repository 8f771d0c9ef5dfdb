"""Calls on a share that hangs."""

import asyncio
import threading

from flota.base.background import cancel
from flota.worker.runtime.filesystem import network_shares


async def test_a_hanging_share_uses_one_thread_and_blocks_no_other_share() -> None:
    answers, begun = threading.Event(), []

    def hang() -> None:
        begun.append(threading.current_thread())
        answers.wait()

    waiting = [asyncio.create_task(network_shares.call("hung", hang)) for _ in range(50)]
    await asyncio.sleep(0)
    assert await network_shares.call("well", lambda: 1) == 1
    await cancel(*waiting)
    answers.set()
    assert await network_shares.call("hung", lambda: 2) == 2
    assert len(begun) == 1
