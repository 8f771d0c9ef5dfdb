"""Followed stacks and images on virtual time."""

import asyncio
from collections import Counter

import pytest

from flota.manager.controllers.git_sync.working_trees import may_keep_tree
from flota.manager.operations.swarm import git_sync, notifiers
from flota.manager.operations.updates.load import set_scale
from flota.rpc.errors import ResourceExhausted, Unavailable
from flota.specs.access.ownership import STACK
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.objects_pb2 import Secret
from tests.simulation.orchestration.followed import digest, followed
from tests.simulation.orchestration.receiver import Receiver
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow

DB = 'db: {image: "db:16"}'
FOLLOWS = "x-flota: {follow_image: true}"


def shop(version, more="", db=DB):
    return f'services: {{web: {{image: "app:1", environment: [V={version}], {more}}}, {db}}}'


async def notified(world):
    receiver = Receiver(world)
    receiver.lead()
    world._agent_tasks.append(receiver.loop)
    await world.do(notifiers.create_notifier, "n1", "", "json://receiver", ["deploy"])
    return receiver


@pytest.mark.parametrize("seed", seeds(1))
@on_virtual_time
async def test_each_commit_is_deployed_once_despite_failovers(seed):
    async with followed(seed) as world:
        await world.follow(shop(0), every={"seconds": 5})
        good, version, db, deploys = "c1", 0, world.task_ids("db"), {}
        for number in range(1, 6):
            is_bad = number == 2 or world.rng.random() < 0.3
            commit = world.servers.push(shop("bad" if is_bad else number))
            for _ in range(8):
                await asyncio.sleep(world.rng.uniform(0, 8))
                await world.change_leader()
            await asyncio.sleep(120)
            good, version = (good, version) if is_bad else (commit, number)
            assert (world.state, world.container().env) == (("failed" if is_bad else "synced", good), [f"V={version}"])
            deploys |= world.deploys()
        assert {count for source, count in Counter(deploys.values()).items() if source.startswith("commit")} == {1}
        assert world.task_ids("db") == db


@pytest.mark.parametrize("more", ["", "deploy: {update_config: {failure_action: rollback}}"])
@on_virtual_time
async def test_a_failed_commit_is_reported_once_and_a_force_push_back_resolves_it(more):
    async with followed() as world:
        receiver = await notified(world)
        await world.follow(shop(1, more))
        await world.push(shop("bad", more))
        reads = world.servers.reads
        await world.change_leader()
        await asyncio.sleep(1000)
        (line,) = receiver.take()
        assert line.startswith("commit c2 of stack shop failed: service shop_web does not converge")
        assert (world.state, world.container().env, world.servers.reads) == (("failed", "c1"), ["V=1"], reads)
        world.servers.branch = "c1"
        await asyncio.sleep(400)
        assert (world.state, receiver.take()) == (("synced", "c1"), [f"Resolved: {line}"])


@on_virtual_time
async def test_a_missing_branch_is_reported_and_removes_nothing():
    async with followed() as world:
        receiver = await notified(world)
        await world.follow(shop(1), prune=True)
        tasks, world.servers.branch = world.running(), None
        await asyncio.sleep(600)
        assert not receiver.take()
        await asyncio.sleep(600)
        assert receiver.take() == ["stack shop cannot follow its repository: it has no branch main"]
        world.servers.branch = "c1"
        await asyncio.sleep(700)
        assert (len(receiver.take()), world.state, world.running()) == (1, ("synced", "c1"), tasks)


@on_virtual_time
async def test_a_service_dropped_from_the_file_is_not_drift_and_survives_a_rollback():
    async with followed() as world:
        await world.follow(shop(1), undo_drift=True)
        db = world.task_ids("db")
        await world.push(shop(2, db=""))
        assert (world.state, world.task_ids("db")) == (("synced", "c2"), db)
        await world.push(shop("bad", db='extra: {image: "app:1"}'))
        assert (world.state, world.task_ids("db"), world.service("shop_extra")) == (("failed", "c2"), db, None)


@on_virtual_time
async def test_tags_are_resolved_only_for_new_names_and_a_commit_waits_for_its_image():
    async with followed() as world:
        await world.follow(shop(1))
        asked, world.servers.image = world.servers.asked, Unavailable("no answer")
        await world.push(shop(2))
        await world.push(shop("bad"))
        assert (world.servers.asked, world.container().image) == (asked, f"app:1@{digest('1')}")
        await world.push(shop(3).replace("app:1", "app:2"))
        assert "waits for image app:2" in world.status.error
        world.servers.push_image("2")
        await asyncio.sleep(700)
        assert (world.container().image, world.container("db").image) == (
            f"app:2@{digest('2')}",
            f"db:16@{digest('1')}",
        )


@on_virtual_time
async def test_a_manually_changed_image_is_drift_until_the_next_sync():
    async with followed() as world:
        await world.follow(shop(1))
        await world.edit('task { container { image: "other:1" } }', "shop_web")
        await asyncio.sleep(200)
        assert world.status.drift == ["service shop_web has another image"]
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        assert (world.state, world.container().image) == (("synced", "c1"), f"app:1@{digest('1')}")


@on_virtual_time
async def test_a_followed_digest_survives_the_stacks_rollback_and_a_bad_one_is_tried_once():
    async with followed() as world:
        receiver = await notified(world)
        await world.follow(shop(1, FOLLOWS), undo_drift=True)
        world.servers.push_image("2")
        await asyncio.sleep(400)
        await world.edit("replicated { replicas: 2 }", "shop_db")
        await asyncio.sleep(400)
        assert (world.state, world.container().image) == (("synced", "c1"), f"app:1@{digest('2')}")
        assert len(world.task_ids("db")) == 1
        world.servers.push_image("bad")
        await asyncio.sleep(400)
        (line,) = receiver.take()
        assert line.startswith("the update of service shop_web was rolled back")
        tasks = world.task_ids("web")
        await world.change_leader()
        await asyncio.sleep(1000)
        assert (world.container().image, world.task_ids("web")) == (f"app:1@{digest('2')}", tasks)


@on_virtual_time
async def test_a_registry_is_polled_once_per_image_and_less_often_when_rate_limited():
    async with followed() as world:
        for name in "abc":
            await world.add(f'follow_image {{}} task {{ container {{ image: "app:1@{digest("1")}" }} }}', name)
        await asyncio.sleep(10)
        world.servers.asked = 0
        await asyncio.sleep(3000)
        assert world.servers.asked == 10
        world.servers.asked, world.servers.image = 0, ResourceExhausted("too many requests")
        await asyncio.sleep(3000)
        assert world.servers.asked == 3
        texts = [one.text for one in await found(world.store, world.clock.now(), "source-unreadable")]
        assert sorted(texts) == [f"service {name} cannot follow its image: too many requests" for name in "abc"]


@on_virtual_time
async def test_a_node_local_image_id_does_not_count_as_a_new_digest():
    async with followed() as world:
        await world.follow(shop(1, FOLLOWS))
        tasks, config = world.task_ids("web"), "application/vnd.oci.image.config.v1+json"
        world.servers.image = ResolveImageResponse(digest=digest("an id"), media_type=config)
        await asyncio.sleep(400)
        assert (world.task_ids("web"), bool(world.service("shop_web").followed_image.error)) == (tasks, True)


@on_virtual_time
async def test_a_canary_may_run_longer_than_the_stall_timeout():
    async with followed() as world:
        more = "x-flota: {routes: [web.test], canary: '10%:20m', canary_too_few: continue}"
        await world.follow(shop(1, more))
        await world.push(shop(2, more))
        assert world.state == ("deploying", "c1")
        await asyncio.sleep(1300)
        assert (world.state, world.container().env) == (("synced", "c2"), ["V=2"])


@on_virtual_time
async def test_a_commit_keeps_the_replica_count_of_an_autoscaled_service():
    async with followed() as world:
        more = "x-flota: {routes: [web.test], replicas_max: 9, target_requests: 10}"
        await world.follow(shop(1, more), undo_drift=True)
        await world.store.update(lambda tx: set_scale(tx, world.service("shop_web"), 4, "load", world.clock.now()))
        await asyncio.sleep(200)
        assert (world.state, len(world.deploys())) == (("synced", "c1"), 1)
        await world.push(shop(2, more))
        await world.push(shop("bad", more))
        assert (world.state, len(world.task_ids("web"))) == (("failed", "c2"), 4)


@on_virtual_time
async def test_a_dead_node_blocks_neither_a_commit_nor_an_image_update():
    async with followed() as world:
        more = f"deploy: {{mode: global}}, {FOLLOWS}"
        await world.follow(shop(1, more))
        await world.kill(next(iter(world.store.nodes)).id)
        await world.push(shop(2, more))
        assert world.state == ("synced", "c2")
        for version in "23":
            world.servers.push_image(version)
            await asyncio.sleep(400)
            images = {task.spec.container.image for task in world.up(world.service("shop_web").id)}
            assert images == {f"app:1@{digest(version)}"}


@on_virtual_time
async def test_commits_pushed_during_a_deploy_wait_and_only_the_last_is_deployed():
    async with followed() as world:
        more = "deploy: {replicas: 2, update_config: {delay: 10m}}"
        await world.follow(shop(1, more))
        await world.push(shop(2, more))
        await world.push(shop("bad", more))
        await world.push(shop(4))
        assert (world.state, world.container().env) == (("deploying", "c1"), ["V=2"])
        await asyncio.sleep(900)
        assert world.state == ("synced", "c4")
        assert sorted(world.deploys().values()) == [f"commit c{number} of main" for number in (1, 2, 4)]


@on_virtual_time
async def test_a_lost_image_is_built_again_without_a_new_commit():
    async with followed() as world:
        await world.follow(shop(1))
        await world.push(shop(2))
        (first,) = world.servers.built
        world.servers.lost.add(first)
        await asyncio.sleep(600)
        _, second = world.servers.built
        assert (dict(world.status.built), world.servers.reads) == ({"inputs": f"app@{second}"}, 3)


@pytest.mark.parametrize("failing", [shop("bad"), "services: 1"])
@on_virtual_time
async def test_a_lost_image_is_built_again_while_the_newest_commit_has_failed(failing):
    async with followed() as world:
        await world.follow(shop(1))
        await world.push(failing)
        failure, reads = world.status.failure, world.servers.reads
        world.servers.lost.add(world.servers.built[0])
        # The build outlasts the poll interval, so polls see the failed commit while it runs.
        world.servers.build_seconds = 200
        await asyncio.sleep(1200)
        _, second = world.servers.built
        assert (dict(world.status.built), world.servers.reads) == ({"inputs": f"app@{second}"}, reads + 1)
        assert (world.state, world.status.failure, world.container().env) == (("failed", "c1"), failure, ["V=1"])
        world.servers.build_seconds = 1
        await world.push(shop(3))
        assert (world.state, world.container().env) == (("synced", "c3"), ["V=3"])


@on_virtual_time
async def test_pruning_keeps_the_git_and_webhook_secrets_of_a_followed_stack():
    async with followed() as world:
        for name in ("shop_token", "shop_hook", "shop_unused"):
            secret = Secret(id=name, spec={"annotations": {"name": name, "labels": {STACK: "shop"}}, "data": b"a" * 40})
            await world.store.update(lambda tx, secret=secret: tx.create(secret))
        await world.follow(shop(1), prune=True, git_secret="shop_token", webhook_secret="shop_hook")
        await world.push(shop(2))
        assert world.state == ("synced", "c2")
        assert {secret.id for secret in world.store.secrets} == {"shop_token", "shop_hook", "shop_unused"}


@pytest.mark.parametrize("end", ["commit", "suspend", "unfollow", "follow"])
@on_virtual_time
async def test_a_hanging_build_is_cancelled(end):
    async with followed() as world:
        await world.follow(shop(1))
        world.servers.build_seconds = 1e6
        hanging = await world.push(shop(2))
        assert world.servers.building == [hanging]
        world.servers.build_seconds = 1
        if end == "commit":
            await world.push(shop(3))
        elif end == "follow":
            await world.follow(shop(3), every={"seconds": 3600})
        else:
            await world.do(getattr(git_sync, end), "shop", *[True] * (end == "suspend"))
            await asyncio.sleep(1)
        assert (world.servers.building, world.container().env) == (
            [],
            ["V=3" if end in ("commit", "follow") else "V=1"],
        )


@on_virtual_time
async def test_a_branch_is_deployed_even_if_commits_arrive_faster_than_they_build():
    async with followed() as world:
        await world.follow(shop(0))
        world.servers.build_seconds = 450
        for version in range(1, 16):
            await world.push(shop(version))
        assert world.container().env != ["V=0"]
        await asyncio.sleep(1000)
        assert world.container().env == ["V=15"]


@on_virtual_time
async def test_a_webhook_polls_at_once_and_a_flood_of_them_once_a_second():
    async with followed() as world:
        await world.follow(shop(1), every={"seconds": 3600})
        world.servers.polls, polls = 0, []
        for _ in range(55):
            world.followed.poll_soon(world.store.followed_stacks.by_name("shop"))
            await asyncio.sleep(0.1)
            polls.append(world.servers.polls)
        world.servers.push(shop(2))
        await asyncio.sleep(200)
        assert (polls[0], polls[-1], world.state) == (1, 6, ("synced", "c2"))


@pytest.mark.parametrize(
    "change",
    [
        lambda world: world.do(git_sync.unfollow, "shop"),
        lambda world: world.do(git_sync.suspend, "shop", True),
        lambda world: change_cluster(world, lambda one: setattr(one.spec.encryption, "auto_lock_managers", True)),
    ],
)
@on_virtual_time
async def test_a_working_tree_is_kept_only_for_an_active_stack_without_autolock(change):
    async with followed() as world:
        await world.follow(shop(1))
        id = world.store.followed_stacks.by_name("shop").id
        assert may_keep_tree(world.store, id)
        await change(world)
        assert not may_keep_tree(world.store, id)
