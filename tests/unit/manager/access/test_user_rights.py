"""Changes of a user's role and stacks. An operator without stacks may change all of them."""

from contextlib import aclosing

import pytest

from flota.rpc.auth.callers import set_caller
from flota.rpc.errors import InvalidArgument, NotFound, PermissionDenied
from flota.v1.users_pb2 import HoldRightRequest
from tests.unit.manager.access.team import ADMIN, OPERATOR, VIEWER


@pytest.mark.parametrize(
    ("change", "role", "stacks"),
    [
        # An operator stays limited unless the request asks for all stacks.
        ({"role": OPERATOR}, OPERATOR, {"blog", "shop"}),
        ({"stacks": ["bank"]}, OPERATOR, {"bank"}),
        ({"add_stacks": ["bank"]}, OPERATOR, {"bank", "blog", "shop"}),
        ({"remove_stacks": ["blog"]}, OPERATOR, {"shop"}),
        ({"remove_stacks": ["blog", "shop"], "add_stacks": ["bank"]}, OPERATOR, {"bank"}),
        ({"all_stacks": True}, OPERATOR, set()),
        # The other roles have no stacks.
        ({"role": VIEWER}, VIEWER, set()),
        ({"role": ADMIN}, ADMIN, set()),
    ],
)
async def test_an_update_applies_to_the_certificate_in_use(team, change, role, stacks):
    certificate = await team.create("cy", stacks=["blog", "shop"])
    assert team.authenticate(certificate).stacks == {"blog", "shop"}
    await team.update("cy", **change)
    caller = team.authenticate(certificate)
    assert (caller.user_role, caller.stacks) == (role, stacks)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"remove_stacks": ["shop"]}, "would have no stack left"),
        ({"remove_stacks": ["shpo"]}, "is not limited to it"),
        ({"stacks": [""]}, "name is needed"),
        ({"all_stacks": True, "stacks": ["blog"]}, "exclude each other"),
        ({"all_stacks": True, "remove_stacks": ["shop"]}, "exclude each other"),
        ({"stacks": ["blog"], "add_stacks": ["bank"]}, "exclude each other"),
        ({"role": ADMIN, "add_stacks": ["blog"]}, "stacks are for operators"),
        ({"role": ADMIN + 1}, "invalid role"),
    ],
)
async def test_an_update_that_could_grant_more_than_intended_is_refused(team, change, words):
    await team.create("ben", stacks=["shop"])
    before = team.store.cluster
    with pytest.raises(InvalidArgument, match=words):
        await team.update("ben", **change)
    assert team.store.cluster is before


async def test_adding_a_stack_does_not_take_all_others_away(team):
    certificate = await team.create("ann", ADMIN)
    await team.update("ann", role=OPERATOR)
    with pytest.raises(InvalidArgument, match="may change all stacks already"):
        await team.update("ann", add_stacks=["shop"])
    assert not team.authenticate(certificate).stacks


async def test_an_update_creates_no_user(team):
    with pytest.raises(NotFound):
        await team.update("ann", role=ADMIN)


async def test_the_leader_authorizes_a_node_local_call_by_the_users_role(team):
    async def hold(method):
        async with aclosing(team.users.HoldRight(HoldRightRequest(method=f"/flota.v1.{method}"), None)) as stream:
            await anext(stream)

    set_caller(team.authenticate(await team.create("ann", OPERATOR)))
    await hold("Containers/ListContainers")
    with pytest.raises(PermissionDenied, match="needs the role admin"):
        await hold("Containers/ExecIn")
    with pytest.raises(PermissionDenied, match="is for this cluster's own machines"):
        await hold("Local/Leave")
    with pytest.raises(InvalidArgument, match="invalid method"):
        await hold("Local/Unknown")
