"""Image replication on virtual time: the real store and replicator, with nodes that only report their images."""

import asyncio

from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.dispatcher.images.replicator import ImageReplicator
from flota.v1.images_pb2 import HeldImage, HeldImages
from tests.simulation.orchestration.scheduled import jobs
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

IMAGE = "sha256:" + "a" * 64


@on_virtual_time
async def test_an_image_that_no_other_node_may_copy_is_reported() -> None:
    async with jobs() as world:
        first, second = world.store.nodes
        holders, asked = ImageHolders(world.rng, lambda _: "host"), []

        async def keep(node_id, request):
            asked.append(node_id)
            holders.put(node_id, HeldImages(port=1, images=[HeldImage(id=request.image_id)]))

        async def told():
            return [one.text for one in await found(world.store, 0, "image-on-one-node")]

        def lead():
            return asyncio.create_task(ImageReplicator(world.store, lambda: holders, keep).run())

        holders.put(first.id, HeldImages(port=1, images=[HeldImage(id=IMAGE)]))
        task = f'container {{ image: "app:1@{IMAGE}" }} placement {{ constraints: "node.id=={first.id}" }}'
        await world.add(f"replicated {{ replicas: 0 }} task {{ {task} }}", "web")
        watchdog = lead()
        await asyncio.sleep(60)
        (said,) = await told()
        assert said.startswith(f"only node {first.description.hostname} has the image app:1 of service web")

        version = world.service("web").meta.version.index
        watchdog.cancel()
        watchdog = lead()
        await asyncio.sleep(120)
        assert (asked, world.service("web").meta.version.index) == ([], version), "a new leader changes nothing"

        await world.edit(f'task {{ container {{ image: "app:1@{IMAGE}" }} }}', "web", clear="task")
        await asyncio.sleep(60)
        assert (asked, await told()) == ([second.id], [])
        watchdog.cancel()
