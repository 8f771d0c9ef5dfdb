"""A version cannot bypass its release command or canary, and scaling does not create a new version.

See docs/reference/releases.md.
"""

import asyncio
import copy
from functools import partial

import pytest

from flota.manager.operations.admission.proposal import Intent, Origin
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services, update_controls
from flota.rpc.errors import FailedPrecondition
from flota.specs.services.replicas import replicas_of
from flota.v1.objects_pb2 import Secret
from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.releases import Releases
from tests.simulation.orchestration.rollouts import (
    COMPLETED,
    PAUSED,
    ROLLED_BACK,
    running,
    untouched,
    versions_of_replicas,
)
from tests.simulation.orchestration.stories import story
from tests.simulation.orchestration.web import REQUESTS


def crash(program) -> None:
    program.machine.kernel.end(program.task.id, 1)


async def go_back(web: Releases, how: str, number: int) -> None:
    if how == "service":
        await web.do(services.roll_back_service, web.id, number)
    else:
        spec = web.world.store.histories.get(web.id).revisions[number - 1].spec
        await web.do(partial(services.update_service, origin=Origin(Intent.STACK_ROLLBACK)), web.id, spec)


@pytest.mark.parametrize("how", ["service", "stack"])
@story(3)
async def test_a_rollback_to_a_failed_version_runs_its_canary_again(world: FaultySwarm, how) -> None:
    web = await running(world, canary="10%:1m")
    await web.update(image="app:bad")
    await asyncio.sleep(30)
    await go_back(web, how, 2)
    await asyncio.sleep(60)
    assert (web.service.update_status.state, untouched(web)) == (ROLLED_BACK, True)
    web.errors.clear()
    await go_back(web, how, 2)
    await asyncio.sleep(120)
    assert (web.service.update_status.state, web.replicas()) == (COMPLETED, {"app:bad": 3})
    for number, image in ((1, "app:1"), (2, "app:bad")):
        await go_back(web, how, number)
        await asyncio.sleep(40)
        assert web.replicas() == {image: 3}


@story(3)
async def test_an_automatic_rollback_never_targets_a_version_whose_release_command_failed(world: FaultySwarm) -> None:
    web = Releases(world)
    await web.create(release_command="false", update_failure_action="rollback")
    await asyncio.sleep(30)
    await web.update(image="app:2")
    await asyncio.sleep(30)
    await web.do(services.roll_back_service, web.id)
    await asyncio.sleep(30)
    assert (versions_of_replicas(web), len(web.releases()), web.service.update_status.state) == (set(), 3, PAUSED)
    assert "has not passed" in web.service.update_status.message


@story(3)
async def test_an_update_back_to_the_running_version_can_be_scaled_and_rolled_back(world: FaultySwarm) -> None:
    web = await running(world, release_command="true")
    await web.update(image="app:2", release_command="false")
    await asyncio.sleep(30)
    await web.update(image="app:1", replicas=4)
    await asyncio.sleep(30)
    assert (web.replicas(), web.service.update_status.state) == ({"app:1": 4}, PAUSED)
    await web.do(services.roll_back_service, web.id)
    await asyncio.sleep(10)
    assert (len(web.releases()), web.service.update_status.state) == (3, ROLLED_BACK)


@pytest.mark.parametrize("fate", ["crash", "drain"])
@story(3)
async def test_a_replica_that_cannot_be_recreated_waits_for_the_release_command(world: FaultySwarm, fate) -> None:
    web = await running(world, 2, update_order="start-first")
    spec = copy.deepcopy(web.service.spec)
    spec.task.container.image, spec.release.command[:] = "app:2", ["false"]
    spec.endpoint.ports.add(target_port=80, published_port=8080, publish_mode="PUBLISH_MODE_HOST")
    await web.do(services.update_service, web.id, spec)
    await asyncio.sleep(30)
    program = world.programs(web.id)[0]
    if fate == "crash":
        crash(program)
    else:
        await world.set_availability(program.machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
    await asyncio.sleep(60)
    assert (versions_of_replicas(web), web.replicas().total()) == ({"app:1"}, 1 if fate == "crash" else 2)
    await web.update(release_command="true")
    await asyncio.sleep(90)
    assert web.replicas() == {"app:2": 2}


@story(3)
async def test_the_old_version_keeps_its_secret_until_the_new_one_has_passed(world: FaultySwarm) -> None:
    secret = Secret(id="s" * 25, spec={"annotations": {"name": "key"}, "data": b"1"})
    await world.store.update(lambda tx: tx.create(secret))
    web = await running(world)
    spec = copy.deepcopy(web.service.spec)
    spec.task.container.secrets.add(secret_id=secret.id, secret_name="key", file={"name": "key"})
    await web.do(services.update_service, web.id, spec)
    await asyncio.sleep(60)
    await web.update(image="app:2", canary="10%", secret_rm=["key"])
    await asyncio.sleep(20)
    with pytest.raises(FailedPrecondition, match="secret key is in use by service web"):
        await web.do(secrets_and_configs.remove_file, secrets_and_configs.SECRET, "key")
    await web.do(update_controls.promote_update, web.id, False)
    await web.do(secrets_and_configs.remove_file, secrets_and_configs.SECRET, "key")


@pytest.mark.parametrize("end", ["abort", "failure"])
@story(3)
async def test_autoscaling_that_began_during_a_canary_outlasts_it(world: FaultySwarm, end) -> None:
    web = await running(world, canary="10%")
    await web.update(image="app:2")
    await asyncio.sleep(20)
    await web.update(**REQUESTS)
    web.rate = 400
    await asyncio.sleep(20)
    await web.do(services.roll_back_service, web.id) if end == "abort" else crash(web.canaries()[0])
    await asyncio.sleep(60)
    assert (web.replicas(), web.service.update_status.state) == ({"app:1": 8}, ROLLED_BACK)
    web.rate = 500
    await asyncio.sleep(10)
    assert replicas_of(web.service) == 10
