"""A one-off task and its clients, on virtual time."""

import asyncio

import pytest

from tests.unit.worker.node import Life, Node, task, virtual

ABANDONED = "stopped: it had no client for 60 s"


def attached():
    made = task()
    made.one_off.attached = True
    return made


@virtual
async def test_without_a_client_the_program_never_starts() -> None:
    node = Node()
    assert await Life(node, attached()).until("SHUTDOWN") == (60.0, "SHUTDOWN", ABANDONED)
    assert "launch" not in node.notes


@virtual
async def test_a_task_stops_a_minute_after_its_last_client_detached() -> None:
    one = Life(Node(), attached())
    await one.until("STARTING")
    for is_first in True, False:
        await asyncio.sleep(50)
        with one.controller.clients.attached() as from_start:
            assert from_start == is_first
            await asyncio.sleep(1000)
    assert one.controller.runs
    at, _, error = await one.until("SHUTDOWN")
    assert (at, error) == (pytest.approx(2165, abs=6), ABANDONED)
