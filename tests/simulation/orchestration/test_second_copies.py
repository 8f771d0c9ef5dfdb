"""Image replication on virtual time: the real store and replicator, with nodes that only report their images."""

import asyncio
import copy
from unittest.mock import AsyncMock

from flota.manager.dispatcher.images.grants import is_granted, last_node_to_run
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.dispatcher.images.replicator import ImageReplicator
from flota.rpc.errors import PermissionDenied
from flota.specs.images.image_ownership import pull_receipt
from flota.specs.images.image_references import ImageReference
from flota.v1.images_pb2 import HeldImage, HeldImages
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.scheduled import jobs
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

IMAGE = "sha256:" + "a" * 64
DIGEST = "sha256:" + "b" * 64
PRIVATE = HeldImages(port=1, images=[HeldImage(id=IMAGE, digests=[DIGEST], private_repositories=["r.test/app"])])


class Registry:
    """Registries as a node sees them. They have every digest, and accept one login."""

    def __init__(self, node_id):
        pass

    async def resolve(self, reference, registry_auth):
        if registry_auth != "a-login":
            raise PermissionDenied("the login is refused")
        return ResolveImageResponse(digest=reference.partition("@")[2])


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
            return asyncio.create_task(ImageReplicator(world.store, lambda: holders, keep, Registry).run())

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

        mount = f'mounts {{ type: TYPE_IMAGE source: "app:1@{IMAGE}" target: "/files" }}'
        await world.edit(f'task {{ container {{ image: "other" {mount} }} }}', "web")
        await asyncio.sleep(60)
        (problem,) = await found(world.store, 0, "image-on-one-node")
        assert "--image" not in problem.fix

        await world.edit(f'task {{ container {{ image: "app:1@{IMAGE}" }} }}', "web", clear="task")
        await asyncio.sleep(60)
        assert (asked, await told()) == ([second.id], [])
        watchdog.cancel()


@on_virtual_time
async def test_an_image_is_not_reported_while_its_second_copy_is_on_its_way() -> None:
    async with jobs() as world:
        first, second = world.store.nodes
        holders, asked = ImageHolders(world.rng, lambda _: "host"), []
        held = HeldImages(port=1, images=[HeldImage(id=IMAGE)])

        async def keep(node_id, request):
            asked.append(node_id)
            await asyncio.sleep(120)
            holders.put(node_id, held)

        holders.put(first.id, held)
        await world.add(f'replicated {{ replicas: 0 }} task {{ container {{ image: "app:1@{IMAGE}" }} }}', "web")
        replicator = asyncio.create_task(ImageReplicator(world.store, lambda: holders, keep, Registry).run())
        for _ in range(40):
            await asyncio.sleep(5)
            assert await found(world.store, 0, "image-on-one-node") == []
        assert asked == [second.id]
        replicator.cancel()


def holders_in(world, holder):
    holders = ImageHolders(world.rng, lambda _: "host")
    for node in world.store.nodes:
        holders.put(node.id, PRIVATE if node.id == holder.id else HeldImages(port=1))
    return holders


@on_virtual_time
async def test_a_private_image_gets_a_second_copy_once_its_service_has_run_it() -> None:
    async with jobs(3) as world:
        first, excluded, allowed = world.store.nodes
        holders, asked = holders_in(world, first), []

        async def keep(node_id, request):
            asked.append((node_id, request.service_id, request.registry_auth))
            holders.put(node_id, PRIVATE)

        task = f'container {{ image: "r.test/app@{DIGEST}" registry_auth: "a-login" }}'
        task += f' placement {{ constraints: "node.id!={excluded.id}" }}'
        web = await world.add(f"replicated {{ replicas: 0 }} task {{ {task} }}", "web")
        replicator = asyncio.create_task(ImageReplicator(world.store, lambda: holders, keep, Registry).run())
        await asyncio.sleep(30)
        assert asked == []
        for replicas in (1, 0):
            await world.edit(f"replicated {{ replicas: {replicas} }}", "web")
            await asyncio.sleep(90)
        assert asked == [(allowed.id, web.id, "")]
        assert not world.store.tasks.by("service", web.id)
        assert is_granted(world.store, web.id, DIGEST), "the grant outlasts the tasks"
        await world.edit('task { container { registry_auth: "renewed" } }', "web")
        for name, host, login in (("anonymous", "r", ""), ("refused", "r", "bad"), ("elsewhere", "other", "a-login")):
            task = f'container {{ image: "{host}.test/app@{DIGEST}" registry_auth: "{login}" }}'
            other = await world.add(f"replicated {{ replicas: 1 }} task {{ {task} }}", name)
            await asyncio.sleep(30)
            assert last_node_to_run(world.store, other.id, DIGEST)
            assert not is_granted(world.store, other.id, DIGEST), name
        replicator.cancel()


@on_virtual_time
async def test_a_standby_gets_the_image_and_is_listed_until_then() -> None:
    async with jobs(3) as world:
        first, _, standby = world.store.nodes
        holders, errors = holders_in(world, first), [PermissionDenied("the login has expired")]

        async def keep(node_id, request):
            if errors:
                raise errors.pop()
            holders.put(node_id, PRIVATE)

        async def listed():
            facts = {"missing_standby_images": lambda: holders.missing_on_standbys}
            return [problem.text for problem in await found(world.store, 0, "standby-cannot-start", **facts)]

        mount = 'mounts { type: TYPE_VOLUME source: "data" target: "/data" volume_copies: 2 }'
        await world.add(
            f'replicated {{ replicas: 0 }} task {{ container {{ image: "r.test/app@{DIGEST}" {mount} }} }}', "db"
        )
        home = VolumeHome(id="h", name="data", node_id=first.id, writers=["db"], copies=[{"node_id": standby.id}])
        await world.store.update(lambda tx: tx.create(home))
        replicator = asyncio.create_task(ImageReplicator(world.store, lambda: holders, keep, Registry).run())
        await asyncio.sleep(30)
        (text,) = await listed()
        assert text.endswith("could not start service db, because it lacks an image: the login has expired")
        await asyncio.sleep(60)
        assert (await listed(), holders.nodes_with(DIGEST)) == ([], {first.id, standby.id})
        replicator.cancel()


@on_virtual_time
async def test_a_standby_that_has_the_image_but_may_not_take_the_task_is_listed() -> None:
    async with jobs() as world:
        first, standby = world.store.nodes
        mount = 'mounts { type: TYPE_VOLUME source: "data" target: "/data" volume_copies: 2 }'
        container = f'container {{ image: "app" {mount} }}'
        await world.add(f"replicated {{ replicas: 0 }} task {{ {container} }}", "db")
        home = VolumeHome(id="h", name="data", node_id=first.id, writers=["db"], copies=[{"node_id": standby.id}])
        await world.store.update(lambda tx: tx.create(home))

        async def listed(settings):
            await world.edit(f"task {{ {container} {settings} }}", "db", clear="task")
            return await found(world.store, 0, "standby-cannot-start")

        for settings, reason in (
            (f'placement {{ constraints: "node.id=={first.id}" }}', "does not fulfil node.id"),
            ('placement { platforms { os: "linux" architecture: "riscv64" } }', "the image is for linux/riscv64"),
            (f"resources {{ reservations {{ memory_bytes: {1 << 42} }} }}", "are asked for"),
        ):
            (problem,) = await listed(settings)
            assert reason in problem.text
            assert not problem.pending
        assert await listed("") == []

        drained = copy.deepcopy(world.store.nodes.get(standby.id))
        drained.spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN
        await world.store.update(lambda tx: tx.update(drained))
        (problem,) = await listed("")
        assert problem.pending, "maintenance raises no alarm"


@on_virtual_time
async def test_a_pull_grants_an_image_to_its_login_even_if_that_has_expired() -> None:
    async with jobs() as world:
        holders, report = ImageHolders(world.rng, lambda _: "host"), copy.deepcopy(PRIVATE)
        node_id = next(iter(world.store.nodes)).id
        holders.put(node_id, PRIVATE)
        services = {}
        for name, host, login in (("puller", "r", "expired"), ("cached", "r", "bad"), ("elsewhere", "other", "own")):
            image = f"{host}.test/app:1@{DIGEST}"
            task = f'container {{ image: "{image}" registry_auth: "{login}" }}'
            services[name] = await world.add(f"replicated {{ replicas: 1 }} task {{ {task} }}", name)
            if name != "cached":
                report.images[0].pull_receipts.append(pull_receipt(ImageReference.parse(image), login))
        replicator = asyncio.create_task(ImageReplicator(world.store, lambda: holders, AsyncMock(), Registry).run())
        # The registry refuses all three before the node's report arrives.
        await asyncio.sleep(30)
        holders.put(node_id, report)
        await asyncio.sleep(30)
        assert [name for name, service in services.items() if is_granted(world.store, service.id, DIGEST)] == ["puller"]
        replicator.cancel()
