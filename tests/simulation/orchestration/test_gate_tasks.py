"""The settings and network reachability of release command and canary tasks (docs/reference/releases.md)."""

import asyncio
import copy

import pytest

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
async def test_a_release_command_has_the_services_settings_but_no_port_name_or_check(world: FaultySwarm) -> None:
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
    assert (spec.placement.constraints, program.task.left_out_volumes) == (["node.hostname!=none"], {})
    assert [(one.source, one.target) for one in container.mounts] == [("/srv", "/srv"), ("data", "/data")]
    assert (container.healthcheck.test, program.task.endpoint.ports) == (["NONE"], [])
    assert reached_by(world, program) == (False, False)


async def next_release(web, image: str, **flags) -> Task:
    await web.update(image=image, **flags)
    await asyncio.sleep(120)
    (task,) = (one.task for one in web.releases() if one.task.spec.container.image == image)
    return task


def volumes_of(task: Task) -> tuple[list[str], list[str]]:
    """Return the volumes that the task has, and those in whose place its files are saved."""
    return [one.source for one in task.spec.container.mounts if one.source], sorted(task.left_out_volumes.values())


@pytest.mark.parametrize(("release", "watched"), [("0.10.0", []), ("0.11.0", ["data"])])
@story(3)
async def test_a_deployed_release_command_gets_volumes_only_once_it_changes(world, release, watched) -> None:
    await set_swarm(world)
    mounts = ["source=data,target=/data", "source=cache,target=/cache,on-loss=empty"]
    web = await running(world, 1, mount_add=mounts)
    earlier = copy.deepcopy(world.store.services.get(web.id))
    earlier.spec.release.command.append("true")
    if release == "0.11.0":
        earlier.earlier_release.SetInParent()
    await world.store.update(lambda tx: tx.update(earlier))
    assert volumes_of(await next_release(web, "app:2", release_command="true")) == ([], watched)
    for image, command in (("app:3", "migrate"), ("app:4", "migrate"), ("app:5", "true")):
        given, left_out = volumes_of(await next_release(web, image, release_command=command))
        assert (sorted(given), left_out) == (["cache", "data"], [])


@pytest.mark.parametrize(
    ("replicas", "source", "flags", "is_given"),
    [
        (2, "data,affinity=node", {}, True),
        (2, "data,volume-opt=type=nfs,volume-opt=device=:/x,volume-opt=o=addr=nfs.test", {}, True),
        (1, "data{{.Task.Slot}}", {}, False),
        (2, "data", {"replicas_max_per_node": 1}, False),
        (None, "data", {}, False),
    ],
)
@story(3)
async def test_a_release_command_gets_a_volume_only_if_it_has_one_directory(world, replicas, source, flags, is_given):
    await set_swarm(world)
    web = await running(world, replicas, mount_add=[f"target=/data,source={source}"], **flags)
    task = await next_release(web, "app:2", release_command="true")
    name = source.partition(",")[0]
    assert volumes_of(task) == (([name], []) if is_given else ([], [name]))
    assert set(web.replicas()) == {"app:2"}
    if "affinity" in source:
        assert {one.machine.id for one in world.runs(web.id)} == {task.node_id}


@story(3)
async def test_a_release_command_creates_a_new_volume_beside_the_replica(world) -> None:
    await set_swarm(world)
    web = await running(world, 1, mount_add=["target=/own,source=own{{.Task.Slot}}"])
    await next_release(web, "app:2", release_command="true", mount_add=["target=/data,source=data"])
    assert (web.replicas(), len({one.machine.id for one in world.runs(web.id)})) == ({"app:2": 1}, 1)


@story(3)
async def test_the_task_of_steps_gets_no_mount_in_place_of_the_replicas_directory(world) -> None:
    await set_swarm(world)
    web = await running(world, 1)
    replica, service = copy.deepcopy(world.tasks(web.id)[0]), copy.deepcopy(world.store.services.get(web.id))
    replica.status.container.kept_volumes["/data"] = f"{replica.id}/volumes/0"
    replica.status.container.held_volumes.append("/data")
    service.spec.task.container.pre_start.add(command=["migrate"])
    await world.store.update(lambda tx: (tx.update(replica), tx.update(service)))
    await web.update(env_add=["A=1"])
    await asyncio.sleep(5)
    task = web.releases()[0].task
    assert (task.runs_only_steps, task.HasField("left_image_volumes"), volumes_of(task)) == (True, True, ([], []))


@pytest.mark.parametrize("holds_files", [True, False])
@story(3)
async def test_a_release_command_leaves_a_volume_empty_that_receives_the_replicas_files(world, holds_files) -> None:
    await set_swarm(world)
    web = await running(world, 1)
    replica = copy.deepcopy(world.tasks(web.id)[0])
    replica.status.container.kept_volumes["/data"] = f"{replica.id}/volumes/0"
    replica.status.container.held_volumes[:] = ["/data"] * holds_files
    await world.store.update(lambda tx: tx.update(replica))
    await web.update(release_command="migrate", mount_add=["target=/data,source=data"])
    await asyncio.sleep(5)
    assert volumes_of(web.releases()[0].task) == (([], ["data"]) if holds_files else (["data"], []))
