"""A deploy whose tasks find no node goes on where it can, and otherwise says what it waits for."""

import asyncio

import pytest

from flota.specs.task_states import is_replica
from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.followed import followed
from tests.simulation.orchestration.shop import Shop, app, file, version_of
from tests.unit.worker.node import virtual

DRAIN, ACTIVE = NodeAvailability.NODE_AVAILABILITY_DRAIN, NodeAvailability.NODE_AVAILABILITY_ACTIVE


def one_per_node(version, replicas=3, order="start-first", **keys):
    deploy = {"replicas": replicas, "placement": {"max_replicas_per_node": 1}, "update_config": {"order": order}}
    return file(web=app(version, deploy=deploy, **keys))


def versions(world):
    return {task.node_id: version_of(task.spec) for task in world.running() if is_replica(task)}


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize("drained", range(3))
@virtual
async def test_a_slot_on_a_drained_node_does_not_hold_the_turn_of_the_others(drained, order):
    async with followed(drained, Shop, nodes=3) as world:
        await world.deploy(one_per_node(1, order=order), wait=60)
        node = sorted(versions(world))[drained]
        await world.set_availability(node, DRAIN)
        await asyncio.sleep(10)
        for version in "23":
            await world.deploy(one_per_node(version, order=order), wait=120)
            assert (world.outcome, list(versions(world).values())) == ("completed", [version] * 2), world.snapshot()
            assert node not in versions(world)
        await world.set_availability(node, ACTIVE)
        await asyncio.sleep(60)
        assert list(versions(world).values()) == ["3"] * 3


@pytest.mark.parametrize(("nodes", "version"), [(3, "bad"), (1, "2")])
@virtual
async def test_the_task_on_a_drained_node_runs_on_unless_others_have_proven_the_version(nodes, version):
    async with followed(1, Shop, nodes=nodes) as world:
        await world.deploy(one_per_node(1, nodes), wait=60)
        node = min(versions(world))
        await world.set_availability(node, DRAIN)
        await asyncio.sleep(10)
        await world.deploy(one_per_node(version, nodes), wait=700)
        assert world.outcome != "completed"
        assert versions(world)[node] == "1"


@pytest.mark.parametrize(
    ("volumes", "drained", "running"),
    [(["data:/d"], 2, "112"), (["/srv/d:/d"], 2, "112"), (["data:/d"], 1, "22"), ([], 2, "2")],
)
@virtual
async def test_replicas_with_data_on_drained_nodes_stop_only_if_most_replicas_remain(volumes, drained, running):
    async with followed(1, Shop, nodes=3) as world:
        await world.deploy(one_per_node(1, volumes=volumes), wait=60)
        nodes = sorted(versions(world))[:drained]
        for node in nodes:
            await world.set_availability(node, DRAIN)
        await asyncio.sleep(10)
        await world.deploy(one_per_node(2, volumes=volumes), wait=120)
        assert "".join(sorted(versions(world).values())) == running
        for node in nodes:
            await world.set_availability(node, ACTIVE)
        await asyncio.sleep(120)
        assert (world.outcome, list(versions(world).values())) == ("completed", ["2"] * 3)


def migrating(version, **keys):
    placed = {"placement": {"constraints": ["node.labels.db==yes"]}} if version > 1 else {}
    return file(web=app(version, {"release_command": "migrate"}, deploy=placed), **keys)


@pytest.mark.parametrize("others", [{}, {"worker": app(2)}])
@pytest.mark.parametrize("is_first", [False, True])
@virtual
async def test_a_release_command_without_a_node_is_reported_and_counts_against_the_timeout(is_first, others):
    async with followed(1, Shop) as world:
        if not is_first:
            await world.deploy(migrating(1), wait=90)
        await world.deploy(migrating(2, **others), wait=15, stall_timeout={"seconds": 20})
        run = world.store.stack_runs.get(world.store.stacks.by_name("shop").run_id)
        rollout = world.store.rollouts.get(world.service("shop_web").id)
        assert rollout.message.startswith("the release command waits for a node: no suitable node")
        assert f"shop_web: {rollout.message}" in [event.text for event in run.events] or run.events[-1].waits_for
        assert not run.failure
        await asyncio.sleep(20)
        failure = world.store.stack_runs.get(run.id).failure
        assert f"timed out after 20s without progress: service shop_web: {rollout.message}" in failure


@virtual
async def test_the_timeout_does_not_count_the_time_for_which_a_release_command_runs():
    async with followed(1, Shop) as world:
        world.command_lasts = 100
        await world.deploy(migrating(2, worker=app(2)), wait=10, stall_timeout={"seconds": 20})
        await world.change_node(min(node.id for node in world.store.nodes), add_label)
        await asyncio.sleep(60)
        assert world.store.rollouts.get(world.service("shop_web").id).message == "the release command runs"
        await asyncio.sleep(120)
        assert world.outcome == "completed"


def add_label(node):
    node.spec.annotations.labels["db"] = "yes"
