"""Release commands and canaries that are interrupted by sleep, `service stop`, drains and later changes.

See docs/reference/releases.md.
"""

import asyncio

import pytest

from flota.manager.control.services import update_as_requested
from flota.manager.operations.services import services, update_controls
from flota.manager.operations.services.sleep import put_to_sleep
from flota.manager.volumes.handover.groups import group_of
from flota.specs.docker_api import responses
from flota.specs.task_states import RELEASE_SLOT
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.releases import Releases
from tests.simulation.orchestration.rollouts import (
    COMPLETED,
    PAUSED,
    ROLLED_BACK,
    UPDATING,
    running,
    versions_of_replicas,
)
from tests.simulation.orchestration.stories import story
from tests.unit.manager.problems.support import found


async def set_stopped(web: Releases, stopped: bool) -> None:
    spec = type(web.service.spec)()
    spec.CopyFrom(web.service.spec)
    spec.stopped = stopped
    await web.do(services.update_service, web.id, spec)


async def try_to_sleep(web: Releases) -> None:
    await web.world.store.update(lambda tx: put_to_sleep(tx, [web.id], web.world.clock.now()))


@pytest.mark.parametrize("rest", ["asleep", "stopped"])
@story(3)
async def test_a_service_without_tasks_does_not_skip_its_canary(world: FaultySwarm, rest) -> None:
    web = await running(world, canary="10%:1m", sleep_after="1h")
    await (try_to_sleep(web) if rest == "asleep" else set_stopped(web, True))
    await asyncio.sleep(20)
    assert not web.replicas()
    await web.update(image="app:bad")
    await set_stopped(web, False)
    await asyncio.sleep(60)
    assert (versions_of_replicas(web), web.replicas().total()) == ({"app:1"}, 3)
    assert web.service.update_status.state == ROLLED_BACK


@story(3)
async def test_time_in_which_a_service_is_stopped_does_not_count_for_a_step(world: FaultySwarm) -> None:
    web = await running(world, canary="10%:2m")
    await web.update(image="app:2")
    await asyncio.sleep(40)
    await set_stopped(web, True)
    await asyncio.sleep(200)
    await set_stopped(web, False)
    await asyncio.sleep(100)
    assert (versions_of_replicas(web), web.service.update_status.state) == ({"app:1"}, UPDATING)
    await asyncio.sleep(90)
    assert web.replicas() == {"app:2": 3}


@pytest.mark.parametrize("what", ["drain", "pause and sleep"])
@story(3)
async def test_a_release_command_is_not_interrupted_by_a_drain_or_sleep(world: FaultySwarm, what) -> None:
    web = await running(world, sleep_after="1h")
    await web.update(image="app:2", release_command="true")
    await asyncio.sleep(5)
    if what == "drain":
        await world.set_availability(web.releases()[0].machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
    else:
        await web.do(update_controls.pause_update, web.id)
        await try_to_sleep(web)
        await asyncio.sleep(2)
        await web.do(update_controls.resume_update, web.id)
    await asyncio.sleep(90)
    assert [bool(one.signalled) for one in web.releases()] == [False]
    assert (web.replicas(), web.service.update_status.state) == ({"app:2": 3}, COMPLETED)


@story(3)
async def test_changing_autoscaling_bounds_does_not_repeat_a_failed_release_command(world: FaultySwarm) -> None:
    web = await running(world, replicas_min="3", replicas_max="5", target_requests="100")
    await web.update(image="app:2", release_command="false")
    await asyncio.sleep(40)
    await web.update(replicas_min="4")
    await asyncio.sleep(10)
    assert (len(web.releases()), web.service.update_status.state, web.replicas()) == (1, PAUSED, {"app:1": 4})


@story(3)
async def test_missing_replicas_are_reported_while_a_canary_is_held(world: FaultySwarm) -> None:
    web = await running(world, canary="10%", replicas_max_per_node=2)
    await web.update(image="app:2")
    await asyncio.sleep(20)
    await web.update(replicas=9)
    await asyncio.sleep(20)
    assert await found(world.store, world.clock.now(), "service-replicas")


@pytest.mark.parametrize(("source", "slots"), [("data1", {1, RELEASE_SLOT}), ("data{{.Task.Slot}}", {1})])
@story(3)
async def test_a_release_command_belongs_to_a_move_only_if_it_has_the_volume(world, source, slots) -> None:
    await set_swarm(world)
    web = await running(world, 1, mount_add=[f"source={source},target=/data"])
    await web.update(image="app:2", release_command="true")
    await asyncio.sleep(5)
    group = group_of(world.store.volume_homes.by("name", "data1")[0], world.store)
    assert {task.slot for task in (*group.future, *group.tasks)} == slots


@story(3)
async def test_docker_clients_see_the_autoscaled_replica_count_and_may_send_it_back(world: FaultySwarm) -> None:
    web = await running(world, replicas_min="3", replicas_max="9", target_requests="50")
    web.rate = 250
    await asyncio.sleep(10)
    assert responses.service(web.service)["Spec"]["Mode"] == {"Replicated": {"Replicas": 5}}
    request = UpdateServiceRequest(service_id=web.id, version=web.service.meta.version, spec=web.service.spec)
    request.spec.replicated.replicas = 5
    assert (await web.do(update_as_requested, request)).spec.replicated.replicas == 3
