"""Tests which fields of a followed stack a commit changes, and which it preserves."""

import asyncio
import copy
from unittest.mock import AsyncMock, MagicMock

import pytest

from flota.client.errors import NotConverged
from flota.client.stacks.git_sync import until_polled
from flota.manager.control.services import update_as_requested
from flota.manager.controllers.stacks import release
from flota.manager.operations.services import update_controls
from flota.manager.operations.swarm import git_sync
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import SHARED
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.following_pb2 import FollowSpec, ListFollowedStacksResponse
from flota.v1.stack_pb2 import DeployInput
from tests.simulation.orchestration.followed import followed
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow


def shop(version, more="", db="1"):
    web = f'web: {{image: "app:1", environment: [V={version}], {more}}}'
    return f'services: {{{web}, db: {{image: "db:16", environment: [V={db}]}}}}'


@on_virtual_time
async def test_manual_changes_stay_until_a_commit_changes_their_field_or_a_user_syncs():
    async with followed() as world:
        await world.follow(shop(1), prune=True)
        await world.edit("stopped: true", "shop_db")
        await world.edit("replicated { replicas: 3 }", "shop_web")
        await world.add('annotations { labels { key: "com.docker.stack.namespace" value: "shop" } }', "shop_debug")
        await world.push(shop(1) + " # a comment")
        assert (world.state, len(world.deploys())) == (("drifted", "c2"), 1)
        await world.push(shop(2, db="2"))
        assert (world.container().env, world.container("db").env) == (["V=2"], ["V=2"])
        assert [len(world.task_ids(name)) for name in ("web", "db", "debug")] == [3, 0, 1]
        await world.push(shop(2, "deploy: {replicas: 2}", db="2"))
        assert (world.state, len(world.task_ids("web")), world.task_ids("db")) == (("drifted", "c4"), 2, set())
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        assert (world.state, len(world.task_ids("db")), world.service("shop_debug")) == (("synced", "c4"), 1, None)


@on_virtual_time
async def test_a_commit_that_changes_only_the_platform_is_applied_and_its_failure_is_rolled_back():
    def architectures():
        return [one.architecture for one in world.service("shop_web").spec.task.placement.platforms]

    async with followed() as world:
        await world.follow(shop(1))
        await world.push(shop(1, "platform: linux/amd64"))
        assert (world.state, architectures()) == (("synced", "c2"), ["amd64"])
        await world.push(shop(1, "platform: linux/x86_64/v2", db="2"))
        assert (world.state, architectures()) == (("synced", "c3"), ["amd64"])
        await world.push(shop(1, "platform: linux/arm46", db="2"))
        await asyncio.sleep(1000)
        assert (world.state, architectures(), len(world.task_ids("web"))) == (("failed", "c3"), ["amd64"], 1)


@on_virtual_time
async def test_an_unrelated_commit_does_not_repeat_a_failed_one():
    async with followed() as world:
        await world.follow(shop(1))
        await world.push(shop("bad"))
        tasks, deploys = world.task_ids("web"), world.deploys()
        await world.push(shop("bad") + " # a comment")
        assert (world.state, world.status.failed_commit) == (("failed", "c1"), "c3")
        assert (world.task_ids("web"), world.deploys()) == (tasks, deploys)


@on_virtual_time
async def test_the_revision_of_the_running_commit_is_kept_after_many_failed_commits():
    async with followed() as world:
        await world.follow(shop(1))
        await world.edit("replicated { replicas: 3 }", "shop_web")
        for number in range(11):
            await world.push(shop("bad", f"user: '{number}'"))
        await world.push(shop(2))
        assert (world.container().env, world.container().user, len(world.task_ids("web"))) == (["V=2"], "", 3)


@pytest.mark.parametrize("whole_stack", [False, True])
@on_virtual_time
async def test_a_manual_rollback_does_not_count_as_drift(whole_stack):
    async with followed() as world:
        await world.follow(shop(1), undo_drift=True)
        await world.push(shop(2))
        if whole_stack:
            await world.submit("RollbackStack", DeployInput(revision=1))
        else:
            request = UpdateServiceRequest(service_id="shop_web", version=world.service("shop_web").meta.version)
            request.rollback = UpdateServiceRequest.ROLLBACK_PREVIOUS
            await world.do(update_as_requested, request)
        await asyncio.sleep(200)
        await world.edit("replicated { replicas: 3 }", "shop_web")
        await asyncio.sleep(200)
        await world.push(shop(2, db="2"))
        assert (world.state, world.container().env, len(world.task_ids("web"))) == (("rolled back", "c3"), ["V=1"], 1)
        await world.push(shop(3, db="2"))
        assert (world.state, world.container().env) == (("synced", "c4"), ["V=3"])


@pytest.mark.parametrize("undo_drift", [False, True])
@on_virtual_time
async def test_a_paused_update_stays_paused(undo_drift):
    async with followed() as world:
        slow = "deploy: {replicas: 2, update_config: {delay: 10m}}"
        await world.follow(shop(1, slow), undo_drift=undo_drift)
        await world.edit('task { container { user: "app" } }', "shop_web")
        await world.do(update_controls.pause_update, "shop_web")
        await world.edit("replicated { replicas: 2 }", "shop_db")
        await asyncio.sleep(200)
        await world.push(shop(1, slow, db="2"))
        assert (world.state, world.container("db").env) == (("drifted", "c2"), ["V=2"])
        assert (world.service("shop_web").update_status.paused_by_user, world.container().user) == (True, "app")


@on_virtual_time
async def test_a_sharing_by_hand_is_no_drift_and_outlasts_the_one_that_a_commit_ends():
    async with followed() as world:
        await world.follow(shop(1, f"deploy: {{labels: {{{SHARED}: wiki}}}}"), undo_drift=True)
        await world.edit(f"annotations {{ labels {{ key: '{SHARED}' value: 'wiki,blog' }} }}", "shop_web")
        await asyncio.sleep(200)
        assert world.state == ("synced", "c1")
        assert world.service("shop_web").spec.annotations.labels[SHARED] == "wiki,blog"
        await world.push(shop(2))
        assert world.state == ("synced", "c2")
        assert world.service("shop_web").spec.annotations.labels[SHARED] == "blog"


@on_virtual_time
async def test_a_suspended_stack_keeps_a_manual_deploy_until_it_is_resumed():
    async with followed() as world:
        await world.follow(shop(1), undo_drift=True)
        await world.do(git_sync.suspend, "shop", True)
        await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(shop("hotfix"))))
        await world.change_leader()
        await world.push(shop(1, db="2"))
        assert (world.state, world.container().env, world.container("db").env) == (
            ("suspended", "c1"),
            ["V=hotfix"],
            ["V=1"],
        )
        with pytest.raises(FailedPrecondition, match="flota stack resume shop"):
            await world.do(git_sync.sync, "shop")
        await world.do(git_sync.suspend, "shop", False)
        await asyncio.sleep(60)
        assert (world.state, world.container().env, world.container("db").env) == (("synced", "c2"), ["V=1"], ["V=2"])


@on_virtual_time
async def test_following_a_manually_deployed_stack_does_not_start_stopped_services():
    async with followed() as world:
        await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(shop(1))))
        await asyncio.sleep(100)
        await world.edit("stopped: true", "shop_db")
        await world.follow(shop(2))
        assert (world.state, world.container().env, world.task_ids("db")) == (("drifted", "c1"), ["V=2"], set())


@on_virtual_time
async def test_a_previously_unset_variable_is_reported_and_a_newly_unset_one_fails_the_commit():
    async with followed() as world:
        await world.follow(shop(1))
        # Simulate release 0.2.0, which deploys commits with unset variables and does not record them.
        world.servers.commits["c1"] = shop("1:$OLD")
        stack = copy.deepcopy(world.store.followed_stacks.by_name("shop"))
        stack.status.checks_variables, stack.status.content = False, ""
        await world.store.update(lambda tx: tx.update(stack))
        await asyncio.sleep(200)
        (problem,) = await found(world.store, world.clock.now(), "variable-unset")
        assert (problem.text.endswith("OLD (compose.yml:1)"), len(world.deploys())) == (True, 1)
        await world.push(shop("2:$OLD"))
        assert world.state == ("synced", "c2")
        await world.push(shop("3:$OLD:$NEW"))
        assert (world.state, "NEW" in world.status.failure) == (("failed", "c2"), True)
        spec = FollowSpec(url="git://git.test/shop", branch="main", variables={"OLD": "a", "NEW": "b"})
        await world.do(git_sync.follow, "shop", spec)
        await asyncio.sleep(200)
        assert world.container().env == ["V=3:a:b"]
        assert not await found(world.store, world.clock.now(), "variable-unset")


@on_virtual_time
async def test_a_commit_is_held_until_its_stopped_dependency_is_started():
    async with followed() as world:
        await world.follow(shop(1))
        await world.edit("stopped: true", "shop_db")
        await world.push(shop(1).replace("db: {", 'api: {image: "app:1", depends_on: [db]}, db: {'))
        await asyncio.sleep(2000)
        assert (world.state, "shop_db, which is stopped" in world.status.run.reason) == (("held", "c1"), True)
        assert release.newest_run(world.store, "shop").advice[-1].endswith("To go back: flota stack abort shop")
        (problem,) = await found(world.store, world.clock.now(), "release-held")
        assert problem.fix.endswith("to go on: remove the cause; to go back: flota stack abort shop")
        stack = world.store.followed_stacks.by_name("shop")
        control = MagicMock(ListFollowedStacks=AsyncMock(return_value=ListFollowedStacksResponse(stacks=[stack])))
        control.GetStack = AsyncMock(return_value=MagicMock(release=release.newest(world.store, "shop")))
        control.ListServices = AsyncMock(return_value=MagicMock(services=list(world.store.services)))
        with pytest.raises(NotConverged, match="To go back: flota stack abort shop"):
            await until_polled(MagicMock(control=control), stack, print)
        with pytest.raises(FailedPrecondition, match="remove the cause, or run: flota stack abort shop"):
            await world.do(release.promote, "shop")
        await world.edit("stopped: false", "shop_db")
        await asyncio.sleep(200)
        assert (world.state, len(world.task_ids("api"))) == (("synced", "c2"), 1)
