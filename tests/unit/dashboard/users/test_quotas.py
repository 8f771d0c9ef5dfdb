"""The quota fields of the users' page, and the question before a role drops a limit."""

import pytest

from flota.client.users.users import find_user
from flota.v1.users_pb2 import Quota, UpdateUserRequest, UserRole
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms

OLGA = {"name": "olga", "role": "operator", "stacks": "pr-*", "max_cpus": "4", "max_memory": "8G"}
QUOTA = Quota(nano_cpus=4 * 10**9, memory_bytes=8 << 30)


async def olga(site: Site):
    return await find_user(site.cluster.session, "olga")


async def test_an_invitation_has_a_quota_whose_use_is_in_the_row(site: Site) -> None:
    assert "olga is invited" in await site.post("/users", **OLGA)
    assert (await olga(site)).quota == QUOTA
    text = "services: {web: {image: 'web:1', deploy: {resources: {reservations: {cpus: '0.5', memory: 64M}}}}}"
    await site.post("/users/olga/role", **OLGA | {"stacks": "shop"})
    await site.deploy(text)
    page = await site.get("/users")
    assert ("0.5 of 4" in page, "64MiB of 8GiB" in page) == (True, True)


@pytest.mark.parametrize(
    ("typed", "error"), [({"max_memory": "lots"}, "quota of memory"), ({"role": "viewer", "stacks": ""}, "operators")]
)
async def test_a_refused_quota_invites_nobody(site: Site, typed, error) -> None:
    page = await site.post("/users", **OLGA | typed, back="/users")
    assert error in page.partition('id="notes"')[2]
    assert 'name="max_cpus" value="4"' in page
    assert not (await olga(site)).name


async def test_a_blank_field_lifts_a_cap_and_an_untouched_one_keeps_the_exact_amount(site: Site) -> None:
    await site.post("/users", **OLGA)
    await site.cluster.session.users.UpdateUser(UpdateUserRequest(name="olga", quota={"memory_bytes": 1234567891}))
    form = Forms(await site.get("/users")).by_button["Save"]
    assert "olga is operator of pr-*" in await site.post(form[0], **form[1] | {"role": "operator", "max_cpus": ""})
    assert (await olga(site)).quota == Quota(nano_cpus=0, memory_bytes=1234567891)


@pytest.mark.parametrize(("role", "gain"), [("viewer", "the logs of every stack"), ("admin", "the right to change")])
async def test_a_role_that_drops_limits_is_asked_for_first(site: Site, role, gain) -> None:
    await site.post("/users", **OLGA)
    question = await site.post("/users/olga/role", **OLGA | {"role": role})
    assert f"olga gains {gain}" in question
    assert "olga loses the quota of 4 CPUs and 8GiB of memory" in question
    assert (await olga(site)).role == UserRole.USER_ROLE_OPERATOR
    assert f"olga is {role}<" in await site.confirm(question)
    assert "olga is operator of pr-*" in await site.post("/users/olga/role", **OLGA), "new limits need no question"
