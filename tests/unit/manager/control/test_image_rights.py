"""An image that was built for a stack is refused to other stacks' operators, by the managers or by the node."""

from random import Random

import pytest

from flota.manager.access.image_rights import limit_images, shared_images
from flota.manager.operations.services import services
from flota.manager.orchestrator.model.tasks import new_task
from flota.rpc.auth.callers import LOCAL
from flota.rpc.errors import PermissionDenied
from flota.specs.access.ownership import SHARED
from flota.specs.images.image_ownership import BUILT_FOR, namespace_of, why_refused
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.control.users import spec

ID, DIGEST = "sha256:" + "a" * 64, "sha256:" + "b" * 64
NAME = f"{namespace_of('bank')}web:latest"
BUILT = f"{NAME}@{ID}"
SHARE = f"annotations {{ labels {{ key: '{SHARED}' value: 'blog, shop' }} }}"


def runs(image):
    return f"task {{ container {{ image: '{image}' }} }}"


def mounts(image):
    return f"task {{ container {{ mounts {{ type: TYPE_IMAGE source: '{image}' target: '/a' }} }} }}"


def limits(swarm):
    task = new_task(None, swarm.cluster.service("look"), 1, "", TaskState.TASK_STATE_RUNNING, 0, Random(1))
    return dict(task.image_limits)


@pytest.fixture
async def bank(swarm):
    await swarm.cluster.put(FollowedStack(id="f", name="bank", status={"built": {"inputs": BUILT}}))
    await swarm.create("", "bank_web", runs(BUILT), "bank")


@pytest.mark.usefixtures("bank")
@pytest.mark.parametrize("use", [runs, mounts])
@pytest.mark.parametrize("image", [BUILT, NAME, ID, f"busybox@{ID}", f"{namespace_of('shop')}web@{ID}"])
async def test_managers_refuse_an_image_known_to_be_built_for_another_stack(swarm, use, image):
    with pytest.raises(PermissionDenied, match="was built for"):
        await swarm.create("ben", "look", use(image))
    await swarm.create("ann", "look", use(image), "shop")
    await swarm.update("ben", "look", "task { container { env: 'A=1' } }")
    assert limits(swarm) == {}


@pytest.mark.usefixtures("bank")
async def test_sharing_a_service_shares_its_image_and_no_other(swarm):
    await swarm.update("", "bank_web", SHARE)
    await swarm.create("ben", "look", runs(BUILT))
    assert limits(swarm) == {BUILT: "bank,shop"}
    with pytest.raises(PermissionDenied):
        await swarm.update("ben", "look", runs(f"{NAME}@{DIGEST}"))


async def test_an_image_restriction_survives_an_admins_update_and_rollback_until_the_image_is_shared(swarm):
    await swarm.create("ben", "look", runs("bank-web"))
    await swarm.update("", "look", runs("busybox"))
    await swarm.do("", services.roll_back_service, "look")
    assert limits(swarm) == {"bank-web": "shop"}
    await swarm.create("", "bank_web", runs("bank-web") + SHARE, "bank")
    await swarm.update("ben", "look", "task { force_update: 1 }")
    assert limits(swarm) == {"bank-web": "bank,shop"}


@pytest.mark.parametrize(
    ("reference", "owner", "names", "stacks", "is_refused"),
    [
        ("aaaa", "bank", [], ["shop"], True),
        ("aaaa", "bank", [], ["shop", "bank"], False),
        ("aaaa", "bank", [], [], False),
        ("busybox", "", ["busybox:latest"], ["shop"], False),
        # An image copied from another node is stored under the requested name.
        (f"mine@{ID}", "bank", [f"mine@{ID}"], ["shop"], True),
        ("busybox", "", ["busybox:latest", BUILT], ["shop"], False),
        # Built by release 0.2.0.
        ("aaaa", "", [NAME], ["shop"], True),
        ("aaaa", "", [NAME], ["bank"], False),
        # Pushed to a registry.
        ("example.com/app:1", "bank", [f"example.com/app@{DIGEST}"], ["shop"], False),
        (f"busybox@{DIGEST}", "bank", [f"example.com/app@{DIGEST}"], ["shop"], True),
    ],
)
def test_the_node_checks_the_owner_of_the_image_that_a_reference_resolves_to(
    reference, owner, names, stacks, is_refused
):
    assert bool(why_refused(reference, ID, {BUILT_FOR: owner} if owner else {}, names, stacks)) == is_refused


async def test_an_image_restriction_ends_when_an_admin_sets_that_image_again(swarm):
    await swarm.create("ben", "look", runs("bank-web"))
    await swarm.update("", "look", runs("busybox"))
    await swarm.update("", "look", runs("bank-web"))
    assert limits(swarm) == {}


@pytest.mark.parametrize("has_task", [False, True])
async def test_an_image_restriction_lasts_while_a_task_has_the_image(swarm, has_task):
    service = await swarm.create("ben", "look", runs("bank-web"))
    if has_task:
        await swarm.cluster.put(Task(id="t1", service_id=service.id, spec=service.spec.task))
    updated = Service(id=service.id, image_limits=service.image_limits)
    limit_images(swarm.store.trial(), LOCAL, updated, Service(id=service.id), goes_back=False)
    assert ("bank-web" in updated.image_limits) == has_task


async def test_an_update_by_an_operator_of_more_stacks_does_not_widen_an_image_restriction(swarm):
    await swarm.create("ben", "look", runs("bank-web"))
    await swarm.update("cy", "look", "task { force_update: 1 }")
    assert limits(swarm) == {"bank-web": "shop"}


async def test_a_shared_service_without_a_stack_shares_no_image(swarm):
    await swarm.create("", "web", runs("bank-web") + SHARE)
    assert shared_images(swarm.store.trial(), ["shop"]) == {}


async def test_the_restriction_of_a_service_without_a_stack_gains_no_empty_name(swarm):
    service = Service(spec=spec("look", runs("bank-web")), image_limits={"bank-web": "shop"})
    limit_images(swarm.store.trial(), LOCAL, service, Service(spec=service.spec), goes_back=False)
    assert service.image_limits == {"bank-web": "shop"}
