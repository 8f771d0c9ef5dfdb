"""Which stacks' objects a user may change, and which stack a new object belongs to."""

from dataclasses import replace

import pytest

from flota.manager.access.permissions import (
    adopt,
    check_annotations_change,
    check_stack,
    is_admin,
    may_change,
    stack_of,
)
from flota.rpc.auth.callers import LOCAL, Caller
from flota.specs.access.ownership import SHARED
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Network
from tests.unit.manager.access.team import ADMIN, OPERATOR, VIEWER
from tests.unit.manager.control.users import denied, named

BEN = Caller(Kind.CALLER_USER, user="ben", user_role=OPERATOR, stacks=frozenset({"shop"}))
CY = replace(BEN, user="cy", stacks=frozenset({"blog", "shop"}))


def user(role):
    return Caller(Kind.CALLER_USER, user="ann", user_role=role)


def test_only_root_and_admins_have_all_rights():
    assert list(map(is_admin, (LOCAL, user(ADMIN), user(OPERATOR), user(VIEWER)))) == [True, True, False, False]


def test_a_viewer_changes_no_stack():
    assert not may_change(user(VIEWER), "shop")
    with denied("a change of the stack shop needs the role operator"):
        check_stack(user(VIEWER), "shop")


@pytest.mark.parametrize(("caller", "stacks"), [(BEN, "the stack shop"), (CY, "the stacks blog, shop")])
async def test_an_operator_cannot_label_an_object_for_another_stack(team, caller, stacks):
    with denied(f"may change only {stacks}: the secret key is of the stack bank"):
        check_annotations_change(team.store.trial(), caller, "secret", named("key", "bank"), named("key", "shop"))


async def test_an_operator_may_keep_the_label_that_shares_an_object_but_not_add_it(team):
    shared = named("key", "shop", **{SHARED: "bank"})
    check_annotations_change(team.store.trial(), BEN, "secret", shared, before=shared)
    with denied("needs the role admin"):
        check_annotations_change(team.store.trial(), BEN, "secret", shared, before=named("key", "shop"))


async def test_the_names_of_a_stack_that_has_only_a_network_are_reserved(team):
    network = Network(id="bank", spec={"annotations": named("bank_default", "bank")})
    await team.store.update(lambda tx: tx.create(network))
    with denied("the name bank_key is of the stack bank"):
        check_annotations_change(team.store.trial(), BEN, "secret", named("bank_key", "shop"), before=None)


def test_an_unlabelled_object_stays_in_its_stack_or_joins_the_one_that_its_name_begins_with():
    changed, new = named("blog_key"), named("blog_key")
    adopt(CY, "secret", changed, before=named("blog_key", "shop"))
    adopt(CY, "secret", new)
    assert (stack_of(changed), stack_of(new)) == ("shop", "blog")
