"""Release commands and canaries (docs/reference/releases.md), with the real worker logic and failovers."""

import asyncio
from itertools import pairwise
from random import Random

import pytest

from flota.manager.operations.services import services, update_controls
from flota.rpc.errors import FailedPrecondition
from flota.specs.task_states import is_replica
from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.releases import Releases
from tests.simulation.orchestration.rollouts import COMPLETED, PAUSED, ROLLED_BACK, UPDATING, running, untouched
from tests.simulation.orchestration.stories import away, story


@pytest.mark.parametrize("replicas", [3, None], ids=["replicated", "global"])
@story(3)
async def test_a_release_command_runs_once_for_each_version_before_any_task_gets_it(
    world: FaultySwarm, replicas
) -> None:
    web = await running(world, replicas, release_command="true")
    assert web.releases()[0].ended <= min(one.started for one in world.programs(web.id))
    await web.update(image="app:2")
    for _ in range(4):
        await asyncio.sleep(4)
        web.change_leader()
    assert untouched(web)
    await asyncio.sleep(60)
    assert (web.replicas(), web.service.update_status.state) == ({"app:2": 3}, COMPLETED)
    await web.update(force=True)
    await asyncio.sleep(40)
    await web.update(label_add=["a=b"])
    await web.do(services.roll_back_service, web.id, 1)
    await asyncio.sleep(40)
    assert web.replicas() == {"app:1": 3}
    assert [one.task.spec.container.image for one in web.releases()] == ["app:1", "app:2"]


@pytest.mark.parametrize(("action", "state"), [("pause", PAUSED), ("continue", PAUSED), ("rollback", ROLLED_BACK)])
@story(3)
async def test_a_failed_release_command_touches_no_task(world: FaultySwarm, action, state) -> None:
    web = await running(world, update_failure_action=action)
    await web.update(image="app:2", release_command="false")
    await asyncio.sleep(60)
    status = web.service.update_status
    assert (status.state, status.failed_task_id) == (state, web.releases()[0].task.id)
    assert untouched(web)
    await web.update(replicas=4)
    crashed = world.programs(web.id)[0]
    crashed.machine.kernel.end(crashed.task.id, 1)
    await asyncio.sleep(30)
    assert (web.replicas(), len(web.releases())) == ({"app:1": 4}, 1)


@story(3)
async def test_a_new_service_waits_for_a_release_command_that_succeeds(world: FaultySwarm) -> None:
    web = Releases(world)
    await web.create(release_command="false")
    await asyncio.sleep(30)
    await web.do(update_controls.resume_update, web.id)
    await asyncio.sleep(30)
    assert (web.replicas(), len(web.releases()), web.service.update_status.state) == ({}, 2, PAUSED)
    await web.update(release_command="true")
    await asyncio.sleep(30)
    assert web.replicas() == {"app:1": 3}


@pytest.mark.parametrize("fate", ["silent for a while", "reboots", "stays away", "too slow"])
@story(3)
async def test_a_release_command_is_never_retried_automatically(world: FaultySwarm, fate) -> None:
    web = await running(world)
    await web.update(image="app:2", release_command="true", release_timeout="10s" if fate == "too slow" else "2m")
    await asyncio.sleep(5)
    machine = web.releases()[0].machine
    if fate == "silent for a while":
        await away(40, machine)
    elif fate != "too slow":
        await machine.lose_power()
        if fate == "reboots":
            machine.boot()
    await asyncio.sleep(150)
    status = web.service.update_status
    assert (len(web.releases()), status.state) == (1, COMPLETED if fate == "silent for a while" else PAUSED)
    assert ("may have run" in status.failure) == (fate in ("reboots", "stays away"))
    assert web.releases()[0].ended is not None


@story(3)
async def test_a_newer_version_waits_for_the_release_command_that_runs(world: FaultySwarm) -> None:
    web = await running(world)
    await web.update(image="app:2", release_command="true")
    await asyncio.sleep(5)
    await web.update(image="app:3")
    await asyncio.sleep(90)
    first, second = web.releases()
    assert not first.signalled
    assert first.ended <= second.started
    assert web.replicas() == {"app:3": 3}
    assert "app:2" not in {one.task.spec.container.image for one in world.runs(web.id) if is_replica(one.task)}


@story(3)
async def test_a_good_canary_goes_through_its_steps_and_then_the_update_begins(world: FaultySwarm) -> None:
    web = await running(world, 4, canary="10%:1m,50%:1m")
    await web.update(image="app:2")
    await asyncio.sleep(40)
    assert (len(web.canaries()), web.service.gate.percent) == (1, 10)
    web.change_leader()
    await asyncio.sleep(60)
    assert (len(web.canaries()), web.service.gate.percent, untouched(web, 4)) == (2, 50, True)
    await asyncio.sleep(90)
    assert (web.replicas(), web.canaries(), web.service.update_status.state) == ({"app:2": 4}, [], COMPLETED)
    assert all(map(is_replica, world.tasks(web.id)))


@pytest.mark.parametrize(
    ("image", "within", "words"),
    [
        ("app:bad", 20, "5xx: 20 % against 0 % in"),
        ("app:slow", 80, "latency: 292 ms against 10 ms in"),
        ("app:crashes", 15, "task web.canary-1 failed"),
    ],
)
@story(3)
async def test_a_bad_canary_is_rolled_back_and_says_why(world: FaultySwarm, image, within, words) -> None:
    web = await running(world, canary="10%:1m,50%:1m")
    await web.update(image=image)
    await asyncio.sleep(within)
    status = web.service.update_status
    assert (status.state, web.canaries(), untouched(web)) == (ROLLED_BACK, [], True)
    assert words in status.failure


@pytest.mark.parametrize(("action", "state"), [("pause", PAUSED), ("continue", COMPLETED), ("rollback", ROLLED_BACK)])
@story(3)
async def test_a_canary_with_too_few_requests_takes_the_configured_action(world: FaultySwarm, action, state) -> None:
    web = await running(world, canary="10%:30s", canary_too_few=action)
    web.rate = 10
    await web.update(image="app:2")
    await asyncio.sleep(90)
    assert (web.service.update_status.state, web.canaries()) == (state, [])
    assert web.service.gate.verdict.startswith("too few requests")
    if state == PAUSED:
        await web.do(update_controls.promote_update, web.id, False)
        await asyncio.sleep(40)
        assert (web.replicas(), web.service.update_status.state) == ({"app:2": 3}, COMPLETED)


@pytest.mark.parametrize("end", ["promote", "abort"])
@story(3)
async def test_a_held_canary_keeps_both_versions_through_crashes_drains_and_lost_nodes(world: FaultySwarm, end) -> None:
    web = await running(world, canary="10%")
    with pytest.raises(FailedPrecondition, match="it has none"):
        await web.do(update_controls.promote_update, web.id, False)
    await web.update(image="app:2")
    await asyncio.sleep(20)
    await web.canaries()[0].machine.lose_power()
    await asyncio.sleep(30)
    await world.set_availability(web.canaries()[0].machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
    await web.update(replicas=4)
    await asyncio.sleep(120)
    assert (web.replicas(), len(web.canaries()), web.service.update_status.state) == ({"app:1": 4}, 1, UPDATING)
    await (
        web.do(update_controls.promote_update, web.id, False)
        if end == "promote"
        else web.do(services.roll_back_service, web.id)
    )
    await asyncio.sleep(60)
    assert (web.replicas(), web.canaries()) == ({"app:2" if end == "promote" else "app:1": 4}, [])


@story(3)
async def test_a_canary_that_finds_no_node_fails_at_the_deadline(world: FaultySwarm) -> None:
    web = await running(world, canary="10%:1m", update_deadline="1m")
    await web.update(image="app:2", reserve_cpu="1000")
    await asyncio.sleep(80)
    assert (web.service.update_status.state, untouched(web)) == (ROLLED_BACK, True)
    assert "was not ready within 1m" in web.service.update_status.failure


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 60))])
@story(4)
async def test_no_replica_ever_has_a_version_that_did_not_pass(world: FaultySwarm, seed) -> None:
    random = Random(seed)
    web = await running(world, canary="20%:30s", release_command="true")
    versions = ({"image": "app:bad", "release_command": "true"}, {"image": "app:2", "release_command": "false"})
    for _ in range(12):
        await web.update(**random.choice(versions), env_add=[f"N={random.random()}"])
        for _ in range(2):
            await asyncio.sleep(random.uniform(0, 25))
            if random.random() < 0.5:
                web.change_leader()
            else:
                await away(random.choice((2, 5, 20)), random.choice(world.machines))
    await asyncio.sleep(120)
    assert {one.task.spec.container.image for one in world.runs(web.id) if is_replica(one.task)} == {"app:1"}
    assert (web.replicas().total(), web.canaries()) == (3, [])
    releases = web.releases()
    assert all(first.ended <= second.started for first, second in pairwise(releases))
