"""Conversations with the worker: attached clients, and commands in containers."""

import asyncio
from typing import Any

from flota.docker_api.hijacked_streams import end, requests


class Call:
    """One that is over already: cancelling it does nothing."""

    def cancel(self) -> bool:
        return False


async def test_nobody_waits_for_requests_after_the_end() -> None:
    queue: asyncio.Queue[Any] = asyncio.Queue()

    async def read() -> list[str]:
        return [request async for request in requests(queue, "start")]

    reading = asyncio.create_task(read())
    await asyncio.sleep(0)
    end(Call(), queue)
    assert await asyncio.wait_for(reading, 30) == ["start"]
