"""A node's return and a rotation raise no alert, and add nothing to the history, unless a problem remains."""

import asyncio

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.dispatcher.images.replicator import ImageReplicator
from flota.specs import versions
from flota.v1.images_pb2 import HeldImage, HeldImages
from flota.v1.objects_pb2 import Secret
from flota.v1.problems_pb2 import PastProblem
from tests.simulation.orchestration.receiver import DOWN, READY, notified, set_state
from tests.simulation.scenes import on_virtual_time

IMAGE = "sha256:" + "a" * 64


def history(world):
    return {entry.id: entry.code for entry in world.store.table(PastProblem)}


@pytest.mark.parametrize("has_image", [True, False])
@on_virtual_time
async def test_a_returning_node_raises_an_alert_only_if_it_keeps_no_copy(has_image):
    async with notified() as (world, receiver):
        first, second = world.store.nodes
        holders, held = ImageHolders(world.rng, lambda _: "host"), HeldImages(port=1, images=[HeldImage(id=IMAGE)])

        async def keep(*_):
            raise TimeoutError

        def come_back(node):
            node.status.state = READY
            node.status.since.CopyFrom(timestamp(world.clock.now()))

        holders.put(first.id, held)
        holders.put(second.id, held)
        await world.add(f'replicated {{ replicas: 0 }} task {{ container {{ image: "app:1@{IMAGE}" }} }}', "web")
        replicator = asyncio.create_task(ImageReplicator(world.store, lambda: holders, keep, None).run())
        await set_state(world, DOWN, second.id)
        await asyncio.sleep(120)
        before = history(world)
        assert sorted(before.values()) == ["image-on-one-node", "node-down"]
        assert all("is lost" in line for line in receiver.take())

        holders.put(second.id, held if has_image else HeldImages(port=1))
        await world.change_node(second.id, come_back)
        await asyncio.sleep(10)
        assert ("image-on-one-node" in {problem.code for problem in receiver.problems.latest.problems}) != has_image
        await asyncio.sleep(300)
        new = [line for line in receiver.take() if not line.startswith("Resolved")]
        assert (["has the image" in line for line in new], history(world)) == ([] if has_image else [True], before)
        replicator.cancel()


@pytest.mark.parametrize(("seconds", "count"), [(10, 0), (120, 1)])
@on_virtual_time
async def test_a_rotation_is_reported_only_if_a_service_stays_behind(seconds, count):
    async with notified() as (world, receiver):

        async def store(id, name, labels):
            secret = Secret(id=id, spec={"annotations": {"name": name, "labels": labels}, "data": b"x"})
            await world.store.update(lambda tx: tx.create(secret))
            reference = f'secret_id: "{id}" secret_name: "{name}" file {{ name: "key" }}'
            return f'task {{ container {{ image: "app" secrets {{ {reference} }} }} }}'

        await world.add("replicated { replicas: 0 } " + await store("k1", "key", {}), "web")
        labels = {versions.OBJECT: "key", **versions.activation([world.store.secrets.get("k1")])}
        task = await store("k2", "key.2", labels)
        await asyncio.sleep(seconds)
        assert [problem.code for problem in receiver.problems.latest.problems if problem.kind == "service"] == [
            "version-outdated"
        ]
        await world.edit(task, "web", clear="task")
        await asyncio.sleep(120)
        assert (len(history(world)), len(receiver.take())) == (count, 2 * count)
