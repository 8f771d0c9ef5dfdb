"""A leader keeps the meaning of what earlier releases stored, and warns before a slot gets another volume."""

import asyncio
import copy

import pytest

from flota.manager.migrations import migrate
from flota.manager.operations.swarm import git_sync
from flota.manager.recovery.state import prepare_state
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.swaps import swapped_volumes
from flota.stacks.records import pack, unpack
from flota.v1.following_pb2 import ENV_FILE_VALUES_ALL, ENV_FILE_VALUES_COMMITTED
from flota.v1.recovery_pb2 import Recovery
from flota.v1.stack_pb2 import DeployInput
from flota.v1.store_pb2 import Object, StoreSnapshot
from tests.simulation.orchestration.storage_plans import deploy, file, problems, report, swarm
from tests.simulation.scenes import on_virtual_time

SLICED = "a: {name: 'v{{.Task.Slot}}{{slice .Service.Name 4}}'}"
PAIR = "volumes: ['a:/data'], deploy: {replicas: 2}"


async def rewrite(world, objects, change):
    def write(tx):
        for changed in copy.deepcopy(list(objects)):
            change(changed)
            tx.update(changed)

    await world.store.update(write)


def volumes(world):
    return sorted(expand(task.spec.container.mounts[0].source, task, None) for task in world.running())


async def store_as_earlier_releases(world, slots_of_0_3):
    await deploy(world, volumes=SLICED, db=PAIR)
    assert volumes(world) == ["v1_db", "v2_db"]
    world.stop_leader()
    await asyncio.sleep(1)
    await world.store.update(lambda tx: [tx.remove(home) for home in list(tx.volume_homes)])
    await rewrite(world, world.store.services, lambda service: service.ClearField("slice_ends"))
    tasks = [task for task in world.store.tasks if task.slot in slots_of_0_3]
    await rewrite(world, tasks, lambda task: task.ClearField("kind"))


@pytest.mark.parametrize(
    ("slots_of_0_3", "existing"),
    [
        ((1, 2), ["v1shop", "v2shop"]),
        ((), ["v1_db", "v2_db"]),
        ((2,), ["v1_db", "v2shop"]),
        # A worker of 0.3.0 ran the tasks of a leader of 0.4.0.
        ((), ["v1shop", "v2shop"]),
    ],
)
@on_virtual_time
async def test_each_slot_keeps_its_volume_through_updates(slots_of_0_3, existing):
    async with swarm() as world:
        await store_as_earlier_releases(world, slots_of_0_3)
        for task in world.running():
            await report(world, task.node_id, existing[task.slot - 1])
        await migrate(world.store)
        assert world.service("shop_db").slice_ends
        world.start_leader()
        before = world.task_ids("db")
        assert await deploy(world, volumes=SLICED, db=f"{PAIR}, environment: [V=2]") == ""
        assert before.isdisjoint(world.task_ids("db"))
        assert volumes(world) == existing
        if len(slots_of_0_3) != 1:
            await deploy(world, other="command: other")
            await deploy(world, volumes=SLICED, db=PAIR)
            assert volumes(world) == existing


@on_virtual_time
async def test_a_recovery_keeps_the_meaning_although_it_discards_the_tasks():
    async with swarm() as world:
        await store_as_earlier_releases(world, (1, 2))
        objects = [Object(service=world.service("shop_db")), *(Object(task=task) for task in world.store.tasks)]
        state = prepare_state(StoreSnapshot(objects=objects).SerializeToString(), Recovery(), 0)
        task = example_task(StoreSnapshot.FromString(state).objects[0].service, 1)
        assert expand(task.spec.container.mounts[0].source, task, None) == "v1shop"
        world.start_leader()


@pytest.mark.parametrize(
    ("replicas", "changed", "warning"),
    [
        (1, "volumes: ['b:/data/']", "/data changes from the volume data to the volume shop_b"),
        (0, "volumes: ['b:/data']", "/data changes from the volume data to the volume shop_b"),
        (1, "volumes: ['/data']", "/data changes from the volume data to an anonymous volume"),
        (
            1,
            "volumes: ['a:/data'], deploy: {labels: [tier=2]}",
            "/data changes from the volume data to the volume data2",
        ),
        (1, "volumes: ['a:/data'], deploy: {labels: [other=2]}", ""),
        (1, "volumes: ['a:/old', 'b:/data']", ""),
    ],
)
@on_virtual_time
async def test_a_deploy_warns_before_a_slot_gets_another_volume(replicas, changed, warning):
    declared = "a: {name: 'data{{.Service.Labels.tier}}'}, b: {}"
    async with swarm() as world:
        for name in ("data", "data2", "shop_b"):
            await report(world, next(iter(world.store.nodes)).id, name)
        await deploy(world, volumes=declared, db=f"volumes: ['a:/data'], scale: {replicas}")
        warnings = await deploy(world, volumes=declared, db=changed)
        assert warning in warnings
        assert ("changes from" in warnings) == bool(warning)


@on_virtual_time
async def test_a_node_label_can_swap_a_volume():
    async with swarm() as world:
        await deploy(world, volumes="a: {name: 'data{{.Node.Labels.zone}}'}", db="volumes: ['a:/data']")
        (task,) = world.running()
        node = world.store.nodes.get(task.node_id)
        relabelled = copy.deepcopy(node)
        relabelled.spec.annotations.labels["zone"] = "-north"
        assert not list(swapped_volumes(task, node, task, node))
        assert "to the volume data-north" in next(swapped_volumes(task, node, task, relabelled))


@pytest.mark.parametrize(
    ("kept", "other"),
    [(ENV_FILE_VALUES_COMMITTED, ENV_FILE_VALUES_ALL), (ENV_FILE_VALUES_ALL, ENV_FILE_VALUES_COMMITTED)],
)
@on_virtual_time
async def test_a_followed_stack_keeps_its_env_file_values_until_a_user_chooses(kept, other):
    def as_earlier_release(stored):
        revision = unpack(stored.content)
        revision.lists_warnings = kept == ENV_FILE_VALUES_ALL
        stored.content = pack(revision)

    async with swarm() as world:
        await world.follow(file(web=""))
        assert world.servers.last_request.env_file_values == ENV_FILE_VALUES_ALL
        await rewrite(world, world.store.stack_revisions, as_earlier_release)
        await rewrite(world, world.store.followed_stacks, lambda stack: stack.status.ClearField("env_file_values"))
        await asyncio.sleep(120)
        assert world.store.followed_stacks.by_name("shop").status.env_file_values == kept

        async def follow_anew(text):
            await world.do(git_sync.unfollow, "shop")
            await world.follow(text)

        for version, act in enumerate((follow_anew, world.push, world.push, world.follow)):
            await act(file(web=f"environment: [V={version}]"))
            assert world.container().env == [f"V={version}"]
            assert world.servers.last_request.env_file_values == kept
        await world.do(git_sync.follow, "shop", world.store.followed_stacks.by_name("shop").spec, other)
        await asyncio.sleep(60)
        assert world.servers.last_request.env_file_values == other


@pytest.mark.parametrize(("source", "count"), [("", 1), ("network_mode: 'none'", 1), ("network_mode: host", 0)])
@on_virtual_time
async def test_status_names_a_service_that_the_next_deploy_may_disconnect(source, count):
    async with swarm() as world:
        former = world.servers.stack_of(file(web="", box=""))
        former.warnings.append("network_mode (box) is ignored: use networks:")
        await world.submit("ApplyStack", DeployInput(spec=former))
        await asyncio.sleep(150)
        await rewrite(world, world.store.stack_revisions, lambda stored: setattr(stored.compose, "text", source))
        assert [text.split()[1] for text in await problems(world, "network-mode-ignored")] == ["shop_box"] * count
        await rewrite(world, world.store.stack_revisions, lambda stored: setattr(stored.compose, "text", file(box="")))
        assert not await problems(world, "network-mode-ignored")
