"""Who may name, share and use a stack's objects. ben operates the stack shop, cy also blog, and ann all stacks."""

import pytest

from flota.manager.access import delegations
from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.permissions import may_read_secret
from flota.manager.access.users import Users
from flota.manager.access.webhooks import admit_webhook
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets.secrets_and_configs import CONFIG, create_file, remove_file
from flota.manager.operations.services import services
from flota.rpc.auth.callers import LOCAL
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.access.ownership import BACKUP_SECRET, HOOK, HOOK_SERVICE, HOOK_USER, SHARED
from flota.specs.routing.reverse_proxy import CERTIFICATE, PURPOSE, USERS
from flota.specs.stacks.stack_records import RECORD
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Config, Secret, Service
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec
from flota.v1.users_pb2 import Owner, RemoveUserRequest, TransferOwnershipRequest
from tests.unit.manager.control.users import denied, named


@pytest.mark.parametrize(
    ("stack", "labels", "readers"),
    [
        # Operators read the secrets of their stacks, and those that are shared with them.
        ("blog", {}, {"ann", "cy"}),
        ("blog", {PURPOSE: USERS}, {"ann", "cy"}),
        ("bank", {}, {"ann"}),
        ("bank", {SHARED: "blog"}, {"ann", "cy"}),
        ("bank", {SHARED: "*"}, {"ann", "ben", "cy"}),
        # A secret that the managers use must be shared, even with its own stack.
        ("blog", {BACKUP_SECRET: "true"}, set()),
        ("blog", {PURPOSE: CERTIFICATE}, set()),
        ("blog", {PURPOSE: CERTIFICATE, SHARED: "blog"}, {"cy"}),
        ("blog", {PURPOSE: CERTIFICATE, SHARED: "*"}, {"ann", "ben", "cy"}),
    ],
)
async def test_who_besides_root_may_read_and_mount_a_secret(swarm, stack, labels, readers):
    secret = Secret(id="s1", spec={"annotations": named("key", stack, **labels), "data": b"x"})
    await swarm.cluster.put(secret)
    for user in ("", "viewer", "ann", "ben", "cy"):
        is_allowed = not user or user in readers
        caller = current_rights(swarm.store.trial(), caller_of(Owner(user=user, serial="1")))
        assert may_read_secret(caller, secret) == is_allowed, user
        with denied(None if is_allowed else f"^user {user} "):
            await swarm.create(user, f"web{user}", "task { container { secrets { secret_name: 'key' } } }", "shop")


@pytest.mark.parametrize(
    "use", ["task { networks { target: 'theirs' } }", "task { container { configs { config_name: 'theirs' } } }"]
)
@pytest.mark.parametrize(("labels", "refusal"), [({}, "theirs is of the stack bank"), ({SHARED: "shop"}, None)])
async def test_a_network_or_config_of_another_stack_must_be_shared(swarm, use, labels, refusal):
    annotations = named("theirs", "bank", **labels)
    await swarm.do("", networks.create_network, NetworkSpec(annotations=annotations))
    await swarm.do("", create_file, CONFIG, ConfigSpec(annotations=annotations, data=b"x"))
    with denied(refusal):
        await swarm.create("ben", "web", use)


@pytest.mark.parametrize(
    ("stacks", "refusal"),
    [
        ("blog,wiki", None),
        ("blog", None),
        ("", None),
        ("blog,bank", "needs the role admin"),
        ("*", "needs the role admin"),
    ],
)
async def test_an_operator_keeps_or_ends_an_admins_sharing_but_cannot_widen_it(swarm, stacks, refusal):
    def shared_with(value):
        return f"annotations {{ labels {{ key: '{SHARED}' value: '{value}' }} }}"

    await swarm.create("", "web", shared_with("blog,wiki"), "shop")
    with denied(refusal):
        await swarm.update("ben", "web", shared_with(stacks))


@pytest.mark.parametrize("stack", ["bank", "wiki", "blog"], ids=["by service", "by network", "by operator"])
async def test_a_known_stacks_prefix_is_reserved_for_new_objects(swarm, stack):
    await swarm.create("", "db", stack="bank")
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named("net", "wiki")))
    with denied(f"the name {stack}_web is of the stack {stack}"):
        await swarm.create("ben", f"{stack}_web")
    await swarm.create("ann", f"{stack}_web", stack="shop")
    await swarm.update("ben", f"{stack}_web", "replicated { replicas: 2 }")


async def add_webhook(swarm, user, service):
    """Return the name of the new webhook's config."""
    annotations = named(f"{service.id}.hook", "shop", **{RECORD: HOOK, HOOK_SERVICE: service.id})
    await swarm.do(user, create_file, CONFIG, ConfigSpec(annotations=annotations, data=b"x"))
    return annotations.name


async def test_removing_a_user_or_service_removes_only_its_own_webhooks(swarm):
    await add_webhook(swarm, "ben", await swarm.create("ben", "web"))
    await add_webhook(swarm, "ann", await swarm.create("ben", "api"))
    kept = await add_webhook(swarm, "ann", await swarm.create("ben", "db"))
    await swarm.do("", create_file, CONFIG, ConfigSpec(annotations=named("plain", **{HOOK_USER: "ben"}), data=b"x"))
    await Users(swarm.store).RemoveUser(RemoveUserRequest(name="ben"), None)
    await swarm.do("", services.remove_service, "api")
    assert {config.spec.annotations.name for config in swarm.store.configs} == {kept, "plain"}


async def test_removing_a_webhook_needs_the_right_to_its_service(swarm):
    hook = await add_webhook(swarm, "ann", await swarm.create("", "site", stack="blog"))
    with denied("the service site is of the stack blog"):
        await swarm.do("ben", remove_file, CONFIG, hook)
    await swarm.do("cy", remove_file, CONFIG, hook)


async def test_a_webhook_without_a_service_belongs_to_no_stack(swarm):
    await swarm.cluster.put(Config(id="h1", spec={"annotations": named("hook", "shop", **{RECORD: HOOK})}))
    with denied("the webhook hook"):
        await swarm.do("ben", remove_file, CONFIG, "hook")
    await swarm.do("ann", remove_file, CONFIG, "hook")


@pytest.mark.parametrize("field", ["git_secret", "age_secret", "registry_secret"])
async def test_the_new_owner_of_a_followed_stack_needs_the_stack_and_its_secrets(swarm, field):
    async def transfer(to):
        await Users(swarm.store).TransferOwnership(TransferOwnershipRequest(name="eve", to=to), None)

    await swarm.secret("", named("key", "bank"))
    await swarm.cluster.put(FollowedStack(id="f1", name="blog", spec={field: "key"}, owner={"user": "eve"}))
    with pytest.raises(FailedPrecondition, match="not the stack blog"):
        await transfer("ben")
    with pytest.raises(FailedPrecondition, match="may not use the secret key"):
        await transfer("cy")
    await transfer("ann")
    assert swarm.store.followed_stacks.get("f1").owner == Owner(user="ann", serial="1")


async def test_a_config_that_only_names_a_service_and_a_user_is_no_webhook(swarm):
    await swarm.create("", "web")
    labels = {HOOK_SERVICE: swarm.cluster.service("web").id, HOOK_USER: "eve"}
    for id, kind in (("plain", {}), ("hook", {RECORD: HOOK})):
        await swarm.cluster.put(Config(id=id, spec={"annotations": named(id, **labels, **kind)}))
        assert len(list(delegations.of_webhooks(swarm.store))) == (id == "hook")


def test_a_service_that_follows_no_image_needs_no_owner_for_that():
    service = Service(followed_image={"owner": {"user": "eve"}})
    assert list(delegations.of_service(service)) == []
    service.spec.follow_image.SetInParent()
    assert [one.owner.user for one in delegations.of_service(service)] == ["eve"]


async def test_a_webhook_needs_its_service_until_it_is_committed(swarm):
    service = await swarm.create("ben", "web")
    annotations = named("hook", "shop", **{RECORD: HOOK, HOOK_SERVICE: service.id})
    tx = swarm.store.trial()
    admit_webhook(tx, LOCAL, annotations)
    assert list(tx.actions) == [("service", service.id)]
    assert HOOK_USER not in annotations.labels
    await swarm.do("", services.remove_service, "web")
    with pytest.raises(NotFound):
        admit_webhook(swarm.store.trial(), LOCAL, annotations)
