"""The settings and network reachability of release command and canary tasks (docs/reference/releases.md)."""

import asyncio
import copy

from flota.manager.dispatcher.networks.peers import Endpoint, peers_of
from flota.specs.task_states import is_ready
from flota.v1.objects_pb2 import Task
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.rollouts import running
from tests.simulation.orchestration.stories import story


def reached_by(world: FaultySwarm, program) -> tuple[bool, bool]:
    """Return whether the task gets traffic through the service's DNS names and ports, and whether it gets canary
    traffic.
    """
    task = Task(networks=[{"network_id": "net", "addresses": ["10.0.0.2/24"]}])
    task.MergeFrom(world.store.tasks.get(program.task.id))
    peer = next(peers_of(task, world.store.nodes.get(task.node_id), is_ready(task), Endpoint(""), lambda _: False))
    return peer.ready or peer.starting, peer.canary


@story(3)
async def test_a_canary_is_reachable_only_through_routes(world: FaultySwarm) -> None:
    web = await running(world, canary="10%")
    await web.update(image="app:2")
    await asyncio.sleep(20)
    assert sorted(reached_by(world, one) for one in world.programs(web.id)) == [(False, True), *[(True, False)] * 3]


@story(3)
async def test_a_release_command_has_the_services_settings_but_no_volume_port_name_or_check(world: FaultySwarm) -> None:
    await set_swarm(world)
    mounts = ["source=data,target=/data", "type=bind,source=/srv,target=/srv"]
    web = await running(world, 1, mount_add=mounts, entrypoint="start", constraint_add=["node.hostname!=none"])
    await web.update(image="app:2", release_command="true", env_add=["A=1"], health_cmd="check", publish_add=["80:80"])
    await asyncio.sleep(5)
    (program,) = web.releases()
    spec, container = program.task.spec, program.task.spec.container
    assert (container.image, container.command, container.args, container.env) == (
        "app:2",
        ["start"],
        ["true"],
        ["A=1"],
    )
    assert (spec.placement.constraints, program.task.left_out_volumes) == (["node.hostname!=none"], {1: "data"})
    assert [(one.source, one.target) for one in container.mounts] == [("/srv", "/srv"), ("", "/data")]
    assert (container.healthcheck.test, program.task.endpoint.ports) == (["NONE"], [])
    assert reached_by(world, program) == (False, False)


@story(3)
async def test_only_a_release_command_of_an_earlier_release_may_leave_files(world: FaultySwarm) -> None:
    await set_swarm(world)
    mounts = ["source=data,target=/data", "source=cache,target=/cache,on-loss=empty", "source=ro,target=/ro,readonly"]
    web = await running(world, 1, mount_add=mounts)
    earlier = copy.deepcopy(world.store.services.get(web.id))
    earlier.spec.release.command.append("true")
    await world.store.update(lambda tx: tx.update(earlier))
    for number, command, checked in ((2, "true", []), (3, "migrate", ["data"]), (4, "migrate", ["data"])):
        await web.update(image=f"app:{number}", release_command=command)
        await asyncio.sleep(120)
        (task,) = (one.task for one in web.releases() if one.task.spec.container.image == f"app:{number}")
        assert list(task.left_out_volumes.values()) == checked
