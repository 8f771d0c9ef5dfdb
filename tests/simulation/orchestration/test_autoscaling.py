"""Autoscaling (docs/reference/autoscaling.md): scenarios with the real controller, and days of simulated load."""

import asyncio
import copy
import math
from random import Random

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.controllers import autoscaling
from flota.manager.operations.services import services
from flota.specs.services.replicas import replicas_of
from flota.v1.objects_pb2 import Service, Task
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.releases import Releases
from tests.simulation.orchestration.stories import story
from tests.simulation.orchestration.web import REQUESTS

pytestmark = pytest.mark.slow


async def running(world: FaultySwarm, **flags) -> Releases:
    web = Releases(world)
    await web.create(1, **flags)
    await asyncio.sleep(15)
    assert web.replicas().total() == 2
    return web


@story(3)
async def test_a_service_scales_up_in_seconds_and_down_in_steps_after_minutes(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS)
    revisions = len(world.store.histories.get(web.id).revisions)
    web.rate = 1000
    await asyncio.sleep(10)
    assert web.replicas().total() == 20
    web.rate = 100
    await asyncio.sleep(200)
    web.change_leader()
    await asyncio.sleep(295)
    assert web.replicas().total() == 20
    await asyncio.sleep(120)
    assert [change.replicas for change in web.service.scale.changes] == [20, 10, 5, 2]
    assert (web.replicas().total(), len(world.store.histories.get(web.id).revisions)) == (2, revisions)


@story(3)
async def test_deploys_and_rollbacks_keep_the_autoscaled_replica_count(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS, update_order="start-first")
    web.rate = 250
    await asyncio.sleep(10)
    await web.update(image="app:2")
    await asyncio.sleep(60)
    assert web.replicas() == {"app:2": 5}
    await web.do(services.roll_back_service, web.id)
    await asyncio.sleep(60)
    assert (web.replicas(), len(web.service.scale.changes)) == ({"app:1": 5}, 1)


@story(3)
async def test_autoscaling_starts_from_the_current_replica_count(world: FaultySwarm) -> None:
    web = Releases(world)
    await web.create(8)
    await web.update(**REQUESTS, replicas=1)
    await asyncio.sleep(280)
    assert web.replicas().total() == 8


@pytest.mark.parametrize("obstacle", ["its update fails", "tasks wait for a node"])
@story(2)
async def test_no_scale_up_while_an_update_fails_or_tasks_are_pending(world: FaultySwarm, obstacle) -> None:
    web = await running(world, **REQUESTS, replicas_max_per_node=1)
    if obstacle == "its update fails":
        await web.update(image="app:crashes")
    else:
        web.rate = 150
    await asyncio.sleep(20)
    before = replicas_of(web.service)
    web.rate = 1000
    await asyncio.sleep(60)
    assert (replicas_of(web.service), web.service.scale.reason) == (before, f"it does not grow while {obstacle}")


@story(3)
async def test_cpu_is_measured_per_slot_and_missing_samples_cause_no_scaling(world: FaultySwarm) -> None:
    web = await running(world, replicas_min="2", replicas_max="30", target_cpu="50%", reserve_cpu="1")
    web.cpus = 3.0
    await asyncio.sleep(10)
    assert web.replicas().total() == 6
    await web.update(image="app:2", update_order="start-first")
    await asyncio.sleep(60)
    web.cpus = math.nan
    await asyncio.sleep(340)
    assert web.replicas() == {"app:2": 6}
    web.cpus = 0.1
    await asyncio.sleep(400)
    assert web.replicas().total() == 2


@story(3)
async def test_a_service_does_not_shrink_while_its_canary_shares_the_load(world: FaultySwarm) -> None:
    web = await running(world, replicas_min="2", replicas_max="30", target_cpu="50%", reserve_cpu="1", canary="50%")
    web.cpus = 3.0
    await asyncio.sleep(10)
    await web.update(image="app:2")
    await world.until(lambda: web.service.gate.percent == 50)
    web.cpus = 1.5
    await asyncio.sleep(700)
    assert web.replicas() == {"app:1": 6}


@pytest.mark.parametrize("days", [1, pytest.param(14, marks=pytest.mark.soak)])
def test_days_of_load_cause_few_scaling_events_and_only_brief_shortfalls(days) -> None:
    random, service, recommendations = Random(days), Service(), autoscaling.Recommendations()
    target = service.spec.autoscale
    target.min_replicas, target.max_replicas, target.target_requests = 2, 200, 100
    short_since, longest_short, used, needed, burst_until = None, 0.0, 0, 0.0, 0.0
    for now in range(0, days * 86400, 2):
        burst_until = now + random.uniform(30, 600) if random.random() < 1 / 10_000 else burst_until
        mean = (1100 - 900 * math.cos(2 * math.pi * now / 86400)) * (5 if now < burst_until else 1)
        load = autoscaling.Load(random.gauss(mean, math.sqrt(mean / 2)), False, lambda _: None)
        recommendations.add(autoscaling.recommendation(service, (), load, now), autoscaling.DOWN_AFTER)
        if decided := autoscaling.decide(service, (), recommendations, now):
            service.scale.replicas = decided[0]
            service.scale.changes.add(at=timestamp(now), replicas=decided[0])
        is_short = mean > 1.2 * 100 * replicas_of(service)
        short_since = (short_since or now) if is_short else None
        longest_short = max(longest_short, now - (short_since or now))
        used, needed = used + replicas_of(service), needed + mean / 100
    assert longest_short <= 10
    assert used <= 1.3 * needed
    assert len(service.scale.changes) <= 100 * days


@story(3)
async def test_requests_that_shift_between_reverse_proxies_are_counted_once(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS)
    for turn in range(12):
        web.door = f"door{turn % 3}"
        await asyncio.sleep(6)
    assert not web.service.scale.changes


@story(3)
async def test_scaling_up_does_not_supersede_an_update(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS, update_delay="30s")
    await web.update(image="app:2")
    await asyncio.sleep(5)
    version, began = web.service.spec_version, web.service.update_status.started_at
    web.rate = 250
    await asyncio.sleep(90)
    status = web.service.update_status
    assert (web.service.spec_version, status.started_at, status.state) == (version, began, status.STATE_COMPLETED)
    assert web.replicas() == {"app:2": 5}


@story(3)
async def test_a_new_leader_delays_scale_down_until_reverse_proxies_have_reported(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS, scale_down_after="3s")
    web.rate = 500
    await asyncio.sleep(10)
    web.rate = 0
    web.change_leader()
    await asyncio.sleep(25)
    assert replicas_of(web.service) == 10
    await asyncio.sleep(60)
    assert replicas_of(web.service) == 2


@story(3)
async def test_a_leader_stall_does_not_count_as_time_of_low_load(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS)
    web.rate = 500
    await asyncio.sleep(60)
    web.rate = 100
    await asyncio.sleep(10)
    world.stall_leader(600)
    await asyncio.sleep(280)
    assert replicas_of(web.service) == 10
    await asyncio.sleep(120)
    assert replicas_of(web.service) == 2


@pytest.mark.parametrize(
    ("requests", "cpus", "state", "wanted"),
    [
        pytest.param(219, 0.1, {}, (4, 4), id="within a tenth"),
        pytest.param(230, 0.1, {}, (5, 5), id="requests need more"),
        pytest.param(50, 1.0, {}, (8, 8), id="CPU needs more"),
        pytest.param(50, 1.0, {"unready": True}, (1, 4), id="unready tasks"),
    ],
)
def test_the_recommended_replica_count_for_a_service_with_four_replicas(requests, cpus, state, wanted) -> None:
    service = Service(scale={"replicas": 4})
    service.spec.task.resources.reservations.nano_cpus = 10**9
    target = service.spec.autoscale
    target.max_replicas, target.target_requests, target.target_cpu = 30, 50, 50
    runs = "TASK_STATE_RUNNING"
    tasks = [Task(slot=slot, desired_state=runs, status={"state": runs, **state}) for slot in range(1, 5)]
    recommendation = autoscaling.recommendation(service, tasks, autoscaling.Load(requests, False, lambda _: cpus), 1000)
    assert (recommendation.least, recommendation.most) == wanted


@story(3)
async def test_shrinking_removes_an_unready_task_first(world: FaultySwarm) -> None:
    web = await running(world, **REQUESTS)
    web.rate = 150
    await asyncio.sleep(20)
    first = copy.deepcopy(min(world.up(web.id), key=lambda task: task.slot))
    first.status.unready = True
    await world.store.update(lambda tx: tx.update(first))
    web.rate = 100
    await asyncio.sleep(340)
    assert {one.task.slot for one in world.programs(web.id)} == {2, 3}
