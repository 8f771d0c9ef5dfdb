"""Bidirectional streams to the worker, used by attach and exec."""

import asyncio
from typing import Any

from flota.docker_api.hijacked_streams import end, requests


class Call:
    """A finished gRPC call, on which cancel() has no effect."""

    def cancel(self) -> bool:
        return False


async def test_ending_a_call_stops_its_request_iterator() -> None:
    queue: asyncio.Queue[Any] = asyncio.Queue()

    async def read() -> list[str]:
        return [request async for request in requests(queue, "start")]

    reading = asyncio.create_task(read())
    await asyncio.sleep(0)
    end(Call(), queue)
    assert await asyncio.wait_for(reading, 30) == ["start"]
