"""A deploy of more services than fit into one transaction."""

import asyncio
from collections import Counter

import pytest

from flota.manager.clocks.clock import seconds
from flota.manager.controllers.stacks.runner import Runner
from flota.manager.orchestrator.rollout.new_stacks import MAX_HOLD
from flota.specs.services import convergence
from tests.simulation.orchestration.shop import app, file, shop
from tests.unit.worker.node import virtual

MANY = {f"web{number}": app(1) for number in range(45)}


def slow_down_writes(monkeypatch, delay):
    write = Runner._write

    async def slowly(*arguments):
        await asyncio.sleep(delay)
        await write(*arguments)

    monkeypatch.setattr(Runner, "_write", slowly)


def creation_times(objects):
    return sorted(seconds(one.meta.created_at) for one in objects)


@virtual
async def test_the_services_get_their_tasks_once_the_last_one_is_created(monkeypatch):
    slow_down_writes(monkeypatch, 0.3)
    async with shop() as world:
        await world.deploy(file(**MANY), wait=30)
        services, tasks = creation_times(world.store.services), creation_times(world.store.tasks)
        assert services[0] + 1 < services[-1] <= tasks[0] <= tasks[-1] < services[-1] + 0.3
        assert len(world.running()) == len(MANY)


@virtual
async def test_a_slow_deploy_holds_a_service_back_only_briefly(monkeypatch):
    slow_down_writes(monkeypatch, 10)
    async with shop() as world:
        await world.deploy(file(**MANY), wait=15)
        assert creation_times(world.store.tasks)[0] < creation_times(world.store.services)[0] + MAX_HOLD + 0.3


@pytest.mark.parametrize("others", [{}, {"front": app(1, depends_on=["web"])}], ids=["alone", "with a dependent"])
@virtual
async def test_a_service_starts_at_once_if_no_other_is_about_to_be_created(monkeypatch, others):
    slow_down_writes(monkeypatch, 1)
    async with shop() as world:
        await world.deploy(file(web=app(1), **others), wait=30)
        assert creation_times(world.store.tasks)[0] < creation_times(world.store.services)[0] + 0.1


@virtual
async def test_a_wait_surveys_only_the_tasks_of_the_services_that_change(monkeypatch):
    surveys, survey = Counter(), convergence.survey_in_steps

    def counted(service, tasks, nodes):
        surveys[service.spec.annotations.name] += bool(tasks)
        return survey(service, tasks, nodes)

    async with shop() as world:
        await world.deploy(file(steady=app(1), crashing=app("bad")), wait=30)
        monkeypatch.setattr(convergence, "survey_in_steps", counted)
        await asyncio.sleep(120)
        assert surveys["shop_crashing"] > 0 == surveys["shop_steady"]
