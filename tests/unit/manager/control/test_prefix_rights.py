"""The rights of the user `previews`, who operates the stacks pr-*."""

from dataclasses import replace

import pytest

from flota.dashboard.access.rights import Rights
from flota.manager.access.redaction import shown
from flota.manager.access.users import Users
from flota.manager.logbroker.selection import limit_to_stacks
from flota.manager.operations.networks import networks
from flota.manager.operations.services import services
from flota.manager.operations.swarm import git_sync
from flota.rpc.auth.rights import check_rights_kept
from flota.rpc.errors import InvalidArgument
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.stacks.stack_names import covers
from flota.v1.following_pb2 import FollowSpec
from flota.v1.logs_pb2 import LogSelector
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.users_pb2 import InviteUserRequest, UpdateUserRequest, User
from flota.worker.logs.retention import Origin
from tests.unit.manager.control.users import OPERATOR, act_as, copy, denied, named, volume

SECRET = "task { container { secrets { secret_name: '%s' file { name: 'key' } } } }"
ROUTE = "routes { host: '%s.example.com' port: 80 }"


@pytest.fixture(autouse=True)
async def previews(swarm):
    cluster = copy(swarm.store.cluster)
    cluster.users["previews"].CopyFrom(User(name="previews", role=OPERATOR, serial="1", stacks=["pr-*", "staging"]))
    await swarm.cluster.put(cluster)


@pytest.mark.parametrize("stack", ["production", "pr", "pr-", "PR-1", "pr-*", "pr-1,shop", ""])
async def test_a_prefix_covers_only_the_stacks_that_begin_with_it(swarm, stack):
    await swarm.create("previews", "pr-7_web", stack="pr-7")
    with denied("user previews"):
        await swarm.create("previews", "web", stack=stack)


@pytest.mark.parametrize("entry", ["*", "**", "*-pr", "pr-*-a", "pr-**", "-*", "pr ?", "a,b", "pr-", "", "a" * 62])
async def test_an_entry_that_no_stack_can_match_is_refused_and_covers_nothing(swarm, entry):
    users = Users(swarm.store)
    with pytest.raises(InvalidArgument, match="with a final"):
        await users.InviteUser(InviteUserRequest(name="new", role=OPERATOR, stacks=[entry]), None)
    with pytest.raises(InvalidArgument, match="with a final"):
        await users.UpdateUser(UpdateUserRequest(name="ben", add_stacks=[entry]), None)
    assert not covers([entry], "pr-1")


@pytest.mark.parametrize("other", ["pr-12", "staging", "production"])
async def test_a_stack_of_a_prefix_gets_nothing_of_another(swarm, other):
    await swarm.secret("", named(f"{other}_key", other))
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named(f"{other}_net", other)))
    uses = [SECRET % f"{other}_key", volume(f"{other}_data"), f"task {{ networks {{ target: '{other}_net' }} }}"]
    uses += [ROUTE % other, "endpoint { ports { target_port: 80 published_port: 8080 } }"]
    creator = "" if other == "production" else "previews"
    await swarm.create(creator, f"{other}_web", uses[0], other)
    for text in uses[1:]:
        service = await swarm.update(creator, f"{other}_web", text)
    for text in uses:
        with denied(f"is of the stack {other}"):
            await swarm.create("previews", "pr-1_web", text, "pr-1")
    with denied(f"the name {other}_db is of the stack {other}"):
        await swarm.create("previews", f"{other}_db", stack="pr-1")
    with denied("user previews"):
        await swarm.do("previews", git_sync.check_may_follow, "pr-1", FollowSpec(variables_secret=f"{other}_key"))
    moved = copy(service.spec)
    moved.annotations.labels[STACK] = "pr-1"
    with denied(f"is of the stack {other}"):
        await swarm.do("previews", services.update_service, service.id, moved)


@pytest.mark.parametrize(
    ("sharing", "refusal"), [("pr-*", None), ("pr-1", None), ("pr-12", "can share"), ("pr-2*", "can share")]
)
async def test_an_admin_shares_with_a_stack_or_a_prefix(swarm, sharing, refusal):
    await swarm.secret("", named("smtp", **{SHARED: sharing}))
    with denied(refusal):
        await swarm.create("previews", "pr-1_web", SECRET % "smtp", "pr-1")


async def test_the_names_of_a_stack_are_reserved_before_it_exists(swarm):
    with denied("the name pr-9_key is of the stack pr-9"):
        await swarm.secret("ben", named("pr-9_key"))
    for source in ("pr-12_data", "pr-1{{.Task.Slot}}_data", "pr-2{{.Task.Slot}}_data"):
        with denied("the volume"):
            await swarm.create("previews", "pr-1_web", volume(source), "pr-1")
    await swarm.create("previews", "pr-1_web", volume("pr-1_data{{.Task.Slot}}"), "pr-1")


async def test_a_new_object_joins_the_stack_that_its_name_begins_with(swarm):
    await swarm.secret("previews", named("pr-9_key"))
    assert swarm.store.secrets.by_name("pr-9_key").spec.annotations.labels[STACK] == "pr-9"
    with denied("as in pr-1_key"):
        await swarm.secret("previews", named("key"))


async def test_nodes_get_the_stack_as_the_limit_of_an_image_and_not_the_prefix(swarm):
    service = await swarm.create("previews", "pr-1_web", stack="pr-1")
    assert list(service.image_limits.values()) == ["pr-1"]


@pytest.mark.parametrize(("stack", "is_own"), [("pr-1", True), ("production", False)])
async def test_values_logs_and_controls_follow_the_prefix(swarm, stack, is_own):
    service = await swarm.create("", "web", "task { container { env: 'KEY=hunter2' } }", stack)
    caller = act_as(swarm, "previews")
    assert ("hunter2" in str(shown(service))) == is_own
    with denied(None if is_own else "may read only the logs"):
        limit_to_stacks(LogSelector(service_ids=[service.id]), caller, swarm.store)
    archived = LogSelector(stack=stack, only_stacks=caller.stacks)
    assert Origin("task", service.id, "web", stack, 1).is_named_by(archived) == is_own
    rights = Rights(OPERATOR, tuple(caller.stacks))
    assert rights.change(stack) == is_own
    assert rights.own_stacks([stack]) == [stack] * is_own + ["staging"]


async def test_a_wider_prefix_keeps_open_streams_and_a_narrower_one_ends_them(swarm):
    caller = act_as(swarm, "previews")
    check_rights_kept(caller, replace(caller, stacks=frozenset(["pr*", "s*"])))
    with denied("were reduced"):
        check_rights_kept(caller, replace(caller, stacks=frozenset(["pr-1*", "staging"])))
