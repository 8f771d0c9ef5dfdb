"""The first health checks of a task: when they run, and how their failure is explained."""

import asyncio
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest
from prometheus_client import REGISTRY

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import HealthConfig
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.readiness.health import Check, Health, Unhealthy, checks_early, merged
from tests.simulation import virtual_time
from tests.unit.worker.node import virtual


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


@pytest.mark.parametrize(
    ("config", "expected"),
    [({"http": "80"}, True), ({"tcp": 80}, True), ({"tcp": 80, "start_interval": {"nanos": 1}}, False), ({}, False)],
)
def test_a_first_task_is_checked_early_only_over_the_network(config, expected):
    assert checks_early(Task(), HealthConfig(**config), has_new_volume=True) == expected


def test_a_spec_with_only_a_schedule_keeps_the_images_command():
    config = merged(HealthConfig(interval={"nanos": 500_000_000}), HealthConfig(test=["CMD", "image"]))
    assert Check.of(config) == Check(("image",), interval=0.5)


async def ages_of_failures(check):
    """Return the container's age at each check, until it is unhealthy."""
    await asyncio.sleep(1000)
    ages = []

    async def fail(check):
        ages.append(asyncio.get_running_loop().time() - 1000)
        return Completed(1, "")

    with pytest.raises(Unhealthy):
        await Health(check, fail).until_healthy()
    return ages


@virtual
async def test_the_start_period_counts_from_the_containers_start():
    assert await ages_of_failures(Check(("check",), start_period=10, retries=2)) == [5, 10, 40]


@virtual
async def test_early_checks_get_rarer_and_do_not_count_as_failures_in_the_metrics():
    def counted():
        return [REGISTRY.get_sample_value(f"engine_daemon_health_checks{kind}_total") for kind in ("", "_failed")]

    checks, failures = counted()
    ages = await ages_of_failures(Check(("check",), interval=60, retries=1, tries_early=True))
    pauses = [later - earlier for earlier, later in pairwise(ages)]
    assert (pauses[0], max(pauses), ages[-1]) == pytest.approx((0.25, 5, 60))
    await Health(Check(("check",)), AsyncMock(return_value=Completed(0, ""))).until_healthy()
    assert counted() == [checks + len(ages) + 1, failures + 1]


@pytest.mark.parametrize(
    ("port", "result", "ending"),
    [
        (0, Completed(1, ""), "at last: exit code 1"),
        (0, Completed(1, "x" * 512), "x" * 512),
        (0, Completed(1, "x" * 513), ": " + "x" * 512 + "…"),
        (0, Completed(127, ""), "x-flota.health_http)"),
        (80, Completed(1, "status 500"), "at last: status 500"),
    ],
)
@virtual
async def test_a_failure_is_dated_and_quotes_a_limited_output(port, result, ending):
    health = Health(Check((), retries=1, port=port), AsyncMock(return_value=result))
    with pytest.raises(Unhealthy) as caught:
        await health.until_unhealthy()
    assert str(caught.value).endswith(ending)
    [probe] = health.found.log
    assert 0 < probe.started_at.seconds <= probe.ended_at.seconds
