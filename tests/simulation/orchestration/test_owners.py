"""What happens to schedules, followed stacks, followed images and notifiers when their owner leaves."""

import asyncio

import pytest

from flota.manager.access.users import Users
from flota.manager.operations.swarm import git_sync, notifiers
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.access.delegations import removal_effects
from flota.specs.access.ownership import HOOK, HOOK_SERIAL, HOOK_SERVICE, HOOK_USER
from flota.specs.stacks.stack_records import RECORD
from flota.v1.following_pb2 import FollowSpec
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Config
from flota.v1.users_pb2 import Owner, RemoveUserRequest, TransferOwnershipRequest, UpdateUserRequest, User, UserRole
from tests.simulation.orchestration.receiver import DOWN, notified, set_state
from tests.simulation.orchestration.scheduled import change_cluster, jobs
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

ADMIN, OPERATOR, VIEWER = UserRole.USER_ROLE_ADMIN, UserRole.USER_ROLE_OPERATOR, UserRole.USER_ROLE_VIEWER
HOST_MOUNT = 'task { container { mounts { type: TYPE_BIND source: "/" target: "/host" } } }'


async def add_users(world, **roles):
    for name, role in roles.items():
        user = User(name=name, role=role, serial="1")
        await change_cluster(world, lambda cluster, user=user: cluster.users[user.name].CopyFrom(user))


async def delegate_all(world, user, follower=""):
    await world.add(user=user)
    await world.add(f"replicated {{ replicas: 0 }} follow_image {{}} {follower}", "web", user=user)
    await world.do(git_sync.follow, "shop", FollowSpec(url="https://git/shop", branch="main"), user=user)


async def lost(world):
    return sorted((one.name, one.fix) for one in await found(world.store, world.clock.now(), "owner-lost"))


async def remove(world, name):
    return list(removal_effects(name, await Users(world.store).RemoveUser(RemoveUserRequest(name=name), None)))


async def transfer(world, name, to):
    answer = await Users(world.store).TransferOwnership(TransferOwnershipRequest(name=name, to=to), None)
    return [one.name for one in answer.transferred]


@on_virtual_time
async def test_removing_a_user_lists_the_stopped_automation_and_a_transfer_resumes_it():
    async with jobs() as world:
        await add_users(world, eve=ADMIN, ben=OPERATOR)
        await delegate_all(world, "eve")
        await world.add(name="of-root")
        assert not await lost(world)
        assert await remove(world, "eve") == [
            f"the {what} stops until it has an owner: flota user transfer eve USER"
            for what in ("followed image of service web", "followed stack shop", "schedule of service job")
        ]
        await add_users(world, eve=ADMIN)
        await change_cluster(world, lambda cluster: setattr(cluster.users["eve"], "serial", "2"))
        assert await lost(world) == [
            ("job", "flota service update --force job"),
            ("shop", "flota user transfer eve USER"),
            ("web", "flota user transfer eve USER"),
        ], "a new user of the same name inherits nothing"
        await world.until_time("01:30:00")
        assert await transfer(world, "eve", "ben") == ["web", "shop", "job"]
        assert not await lost(world)
        await world.until_time("02:30:00")
        assert world.runs() == ["01:00 refused", "02:00 succeeded"]


@on_virtual_time
async def test_a_user_who_is_created_again_gets_the_automation_back_by_a_transfer():
    async with jobs() as world:
        await add_users(world, deploy=OPERATOR)
        await delegate_all(world, "deploy")
        await remove(world, "deploy")
        await add_users(world, deploy=OPERATOR)
        await change_cluster(world, lambda cluster: setattr(cluster.users["deploy"], "serial", "2"))
        assert await transfer(world, "deploy", "deploy") == ["web", "shop", "job"]
        assert not await lost(world)
        await world.until_time("01:30:00")
        assert world.runs() == ["01:00 succeeded"]


@on_virtual_time
async def test_a_demoted_owner_is_reported_only_for_objects_that_need_the_lost_right():
    async with jobs() as world:
        await add_users(world, eve=ADMIN)
        await delegate_all(world, "eve", HOST_MOUNT)
        for role, names in ((OPERATOR, ["web"]), (VIEWER, ["job", "shop", "web"]), (ADMIN, [])):
            await Users(world.store).UpdateUser(UpdateUserRequest(name="eve", role=role), None)
            assert [name for name, _ in await lost(world)] == names


@pytest.mark.parametrize(
    ("name", "to", "error", "words"),
    [
        ("eve", "ben", FailedPrecondition, "the followed image of service web cannot be transferred: user ben is"),
        ("eve", "nobody", NotFound, "user nobody not found"),
        ("eve", "eve", InvalidArgument, "another user is needed"),
        ("nobody", "ben", NotFound, "user nobody not found"),
        ("", "ben", NotFound, "not found"),
    ],
)
@on_virtual_time
async def test_a_refused_transfer_changes_nothing(name, to, error, words):
    async with jobs() as world:
        await add_users(world, eve=ADMIN, ben=OPERATOR)
        await delegate_all(world, "eve", HOST_MOUNT)
        await world.add(name="of-root")
        with pytest.raises(error, match=words):
            await transfer(world, name, to)
        assert [world.service(name).schedule_status.owner.user for name in ("job", "of-root")] == ["eve", ""]
        assert world.store.followed_stacks.by_name("shop").owner.user == "eve"


@on_virtual_time
async def test_a_webhook_is_never_transferred_and_is_removed_with_its_owner():
    async with jobs() as world:
        await add_users(world, eve=OPERATOR, ben=OPERATOR)
        web = await world.add("replicated { replicas: 0 }", "web")
        hook = Config(id="hook")
        hook.spec.annotations.name = "web.hook"
        hook.spec.annotations.labels.update({RECORD: HOOK, HOOK_SERVICE: web.id, HOOK_USER: "eve", HOOK_SERIAL: "1"})
        await world.store.update(lambda tx: tx.create(hook))
        assert not await lost(world)
        await Users(world.store).UpdateUser(UpdateUserRequest(name="eve", role=VIEWER), None)
        assert await lost(world) == [("web", "create the webhook again, on the dashboard's page of web")]
        assert await transfer(world, "eve", "ben") == []
        assert await remove(world, "eve") == ["the webhook of service web is removed with its owner eve"]
        assert not await lost(world)


@on_virtual_time
async def test_a_notifier_outlives_the_admin_who_added_it():
    async with notified("disk") as (world, receiver):
        await add_users(world, eve=ADMIN)
        await world.do(notifiers.create_notifier, "n2", "pager", "json://eve", ["node"], user="eve")
        assert await remove(world, "eve") == [
            "notifier pager, which eve added, keeps sending; to stop it: flota notify rm pager"
        ]
        await set_state(world, DOWN)
        await asyncio.sleep(60)
        assert len(receiver.take()) == 1
        assert not await lost(world)


@pytest.mark.parametrize("removed_before_upgrade", [False, True])
@on_virtual_time
async def test_a_notifier_of_an_older_release_is_adopted_unless_its_admin_had_left(removed_before_upgrade):
    def as_stored_before(notifier):
        changed = Notifier(owner=Owner(user="eve", serial="1"))
        changed.MergeFrom(notifier)
        return changed

    async with notified("node") as (world, receiver):
        if not removed_before_upgrade:
            await add_users(world, eve=ADMIN)
        await world.store.update(lambda tx: notifiers.change_state(tx, "n1", as_stored_before))
        await asyncio.sleep(5)
        if not removed_before_upgrade:
            assert len(await remove(world, "eve")) == 1
        await set_state(world, DOWN)
        await asyncio.sleep(60)
        assert len(receiver.take()) == (not removed_before_upgrade)
        assert await lost(world) == [("json", "flota notify rm json && flota notify add URL")] * removed_before_upgrade
