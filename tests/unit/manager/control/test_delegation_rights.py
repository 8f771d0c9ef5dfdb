"""Who may take over a user's schedules and followed images. ben operates the stack shop, and ann all stacks."""

import pytest

from flota.manager.access import delegations
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import HOOK, HOOK_SERVICE, HOOK_USER
from flota.specs.stacks.stack_records import RECORD
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Config, Service
from flota.v1.users_pb2 import Owner
from tests.unit.manager.control.users import BIND, named, spec

SCHEDULED, FOLLOWING = "schedule { cron: '@daily' } replicated_job {} ", "follow_image {} "


async def add_service(swarm, text, schedule_owner="eve", image_owner="eve", stack="shop"):
    owners = {
        "schedule_status": {"owner": {"user": schedule_owner}},
        "followed_image": {"owner": {"user": image_owner}},
    }
    await swarm.cluster.put(Service(id="job", spec=spec("job", text, stack), **owners))


async def transfer(swarm, to):
    return await swarm.store.update(lambda tx: delegations.transfer(tx, "eve", Owner(user=to, serial="1")))


@pytest.mark.parametrize(("before", "after"), [(("eve", "cy"), ("ben", "cy")), (("cy", "eve"), ("cy", "ben"))])
async def test_a_transfer_leaves_the_delegation_of_another_user_alone(swarm, before, after):
    await add_service(swarm, SCHEDULED + FOLLOWING, *before)
    await transfer(swarm, "ben")
    service = swarm.cluster.service("job")
    assert (service.schedule_status.owner.user, service.followed_image.owner.user) == after


async def test_the_new_owner_of_a_schedule_needs_its_stack(swarm):
    await add_service(swarm, SCHEDULED, stack="bank")
    with pytest.raises(FailedPrecondition, match="the service job is of the stack bank"):
        await transfer(swarm, "ben")


async def test_an_operator_may_own_the_schedule_of_a_privileged_service(swarm):
    await add_service(swarm, SCHEDULED + BIND)
    assert await transfer(swarm, "ann")


async def test_only_an_admin_may_own_the_followed_image_of_a_privileged_service(swarm):
    await add_service(swarm, FOLLOWING + BIND)
    with pytest.raises(FailedPrecondition, match="so a change of image needs the role admin"):
        await transfer(swarm, "ann")


async def test_a_webhook_is_never_transferred_and_counts_only_while_its_service_exists(swarm):
    labels = {RECORD: HOOK, HOOK_SERVICE: "job", HOOK_USER: "eve"}
    await swarm.cluster.put(Config(id="hook", spec={"annotations": named("hook", **labels)}))
    assert delegations.of_user(swarm.store.trial(), "eve") == []
    await add_service(swarm, SCHEDULED, "cy")
    assert len(delegations.of_user(swarm.store.trial(), "eve")) == 1
    assert await transfer(swarm, "ben") == []


async def test_a_transferred_stack_is_polled_at_once(swarm):
    await swarm.cluster.put(FollowedStack(id="f1", name="shop", owner={"user": "eve"}))
    await transfer(swarm, "ben")
    assert swarm.store.followed_stacks.get("f1").status.asked == 1
