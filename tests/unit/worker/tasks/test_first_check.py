"""A long interval does not delay a task's start beyond the deadline of its deploy."""

import asyncio

import pytest

from flota.worker.runtime.processes import Completed
from flota.worker.tasks.health import Check, Health
from tests.simulation import virtual_time


@pytest.mark.parametrize(
    ("interval", "is_standalone", "times"),
    [(30, False, [30, 60]), (60, False, [60, 120]), (3600, False, [60, 120]), (3600, True, [3600, 7200])],
)
def test_a_starting_task_is_checked_at_least_once_a_minute(interval, is_standalone, times):
    checked_at = []

    async def fail_once(check):
        checked_at.append(asyncio.get_running_loop().time())
        return Completed(int(len(checked_at) == 1), "")

    async def start():
        await Health(Check(("check",), interval), fail_once).until_healthy(only_scheduled=is_standalone)

    virtual_time.run(start())
    assert checked_at == times
