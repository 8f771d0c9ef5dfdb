"""The settings and network reachability of release command and canary tasks (docs/reference/releases.md)."""

import asyncio

from flota.manager.dispatcher.networks.peers import Endpoint, peers_of
from flota.model.task_states import is_ready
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
    assert (spec.placement.constraints, [one.target for one in container.mounts]) == (["node.hostname!=none"], ["/srv"])
    assert (container.healthcheck.test, program.task.endpoint.ports) == (["NONE"], [])
    assert reached_by(world, program) == (False, False)
