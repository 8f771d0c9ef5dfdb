"""The first health checks of a task: when they run, and how their failure is explained."""

import asyncio

import pytest

from flota.worker.runtime.processes import Completed
from flota.worker.tasks.health import Check, Health, Unhealthy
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


@pytest.mark.parametrize(
    ("output", "is_missing"),
    [
        ("/bin/sh: 1: curl: not found", True),
        ("/bin/sh: line 1: curl: command not found", True),
        ("executable file `curl` not found in $PATH: No such file or directory", True),
        ('exec: "/bin/sh": stat /bin/sh: no such file or directory', True),
        ("404 page not found", False),
    ],
)
def test_a_check_whose_program_is_missing_suggests_the_http_check(output, is_missing):
    async def fail(check):
        return Completed(1, output)

    async def start():
        with pytest.raises(Unhealthy) as caught:
            await Health(Check(("curl",)), fail).until_healthy()
        assert ("--health-http" in str(caught.value)) == is_missing

    virtual_time.run(start())
