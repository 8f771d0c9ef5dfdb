"""Bidirectional streams to the worker, used by attach and exec."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from flota.docker_api.endpoints import exec as endpoint
from flota.docker_api.hijacked_streams import end, requests
from flota.docker_api.translation.fields import Fields
from flota.v1.objects_pb2 import Task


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


async def test_an_exec_that_is_never_started_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    execs: dict[str, endpoint.Exec] = {}
    clock = Mock()
    monkeypatch.setattr(endpoint, "_execs", execs)
    monkeypatch.setattr(endpoint, "time", clock)
    monkeypatch.setattr(endpoint, "container", Mock(status=lambda _: "running"))
    monkeypatch.setattr(endpoint.local_containers, "find", AsyncMock(return_value=Mock(task=Task(id="t"))))
    call = Mock(backend=AsyncMock(), body=AsyncMock(return_value=Fields({"Cmd": ["true"]})))

    async def create(hour: int) -> endpoint.Exec:
        clock.monotonic.return_value = hour * 3600.0
        await endpoint.create(call)
        return list(execs.values())[-1]

    abandoned, running, recent = await create(1), await create(1), await create(12)
    running.running = True
    await create(26)
    assert [one.id in execs for one in (abandoned, running, recent)] == [False, True, True]
