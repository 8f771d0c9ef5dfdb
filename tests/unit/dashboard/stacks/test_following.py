"""The forms that follow a repository and stop that. tests/cluster/dashboard/test_first_day.py has a real one."""

import grpc
import pytest

from flota.client.stacks.git_sync import followed
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import PermissionDenied
from flota.specs.access.passwords import without_login
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.following_pb2 import SyncStackRequest
from flota.v1.stack_pb2 import StackPlan
from flota.v1.users_pb2 import USER_ROLE_OPERATOR, InviteUserRequest
from tests.simulation.orchestration.followed import Servers
from tests.unit.dashboard.conftest import Site, fail_with
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed
from tests.unit.dashboard.stacks.following import FORM, WEB, follow, git

__all__ = ["git"]

__all__ = ["routed"]


async def test_a_repository_is_followed_after_its_plan_and_until_that_is_stopped(site: Site, git: Servers) -> None:
    question = await site.post("/follow", **FORM, paths="a.yml, b.yml", every="5m", undo_drift="1")
    assert "create service</span> shop_web" in question
    assert "exists already" not in question
    assert git.last_request.is_for_plan
    assert not await followed(site.cluster.session)
    assert "Stack shop follows branch main" in await site.confirm(question)
    spec = (await followed(site.cluster.session))["shop"].spec
    assert (list(spec.paths), spec.every.seconds, spec.undo_drift, spec.prune) == (["a.yml", "b.yml"], 300, True, False)
    assert "stack shop follows branch main of git://git.test/shop: this replaces" in await site.post("/follow", **FORM)
    assert "no longer follows" in await site.press("/stacks/shop", "Stop following")
    assert not await followed(site.cluster.session)


async def test_the_plan_names_a_replaced_stack_and_is_shown_again_after_a_commit(site: Site, git: Servers) -> None:
    await site.deploy("services: {web: {image: 'web:0'}, db: {image: 'db:1'}}")
    question = await site.post("/follow", **FORM, prune="1")
    assert "a stack called shop exists already, with shop_db, shop_web" in question
    assert "remove service</span> shop_db" in question
    git.push(WEB.replace("web:1", "web:2"))
    assert "no longer those that you have confirmed" in await site.confirm(question)
    assert not await followed(site.cluster.session)


@pytest.mark.parametrize(
    ("typed", "commit", "error"),
    [
        ({"url": "https://ann:hunter2@git.test/shop"}, WEB, "put that into a secret, chosen under “Login”"),
        ({"url": "https://hunter2@git.test/shop"}, WEB, "a login in the URL"),
        ({"url": "https://ann:hunter2/x@git.test/shop"}, WEB, "a login in the URL"),
        ({"url": "https://ann@corp.test:x@hunter2@git.test/shop"}, WEB, "a login in the URL"),
        ({"url": "htps://hunter2@git.test/shop"}, WEB, "https://HOST/PATH"),
        ({"every": "often"}, WEB, "time between checks"),
        ({"name": "sh op"}, WEB, "sh op"),
        ({}, "services: {web: {image: '${TAG}'}}", "cannot be deployed"),
    ],
)
async def test_a_refused_form_keeps_all_but_a_login(site: Site, git: Servers, typed, commit, error) -> None:
    git.push(commit)
    page = await site.post("/follow", **FORM | typed)
    assert error in page.partition('id="notes"')[2]
    assert "://git.test/shop" in page.partition('id="notes"')[0]
    assert "hunter2" not in page
    assert not await followed(site.cluster.session)


@pytest.mark.parametrize(
    "url", ["git@host:a/b", "ssh://git@host:22/a", "sftp://ann@host/a", "https://host:8443/@a/b", "https://host/a:b@c"]
)
def test_a_url_without_a_password_stays_whole(url: str) -> None:
    assert without_login(url) == url


@pytest.mark.parametrize("start", ["//", "https//", "https;//", "https:///", "s3:https://"])
@pytest.mark.parametrize("login", ["hunter2", "ann:hunter2", "ann:hunter2//x"])
def test_a_login_is_also_removed_after_a_mistyped_scheme(start: str, login: str) -> None:
    assert without_login(f"{start}{login}@host/a") == f"{start}host/a"
    assert without_login(f"{start}host//a") == f"{start}host//a"
    assert "hunter2" not in without_login("ann:hunter2//x@host/a")


@pytest.mark.parametrize("prunes", [False, True])
async def test_a_sync_shows_what_it_undoes_and_removes_before_it_does(site: Site, git: Servers, prunes: bool) -> None:
    await site.deploy("services: {web: {image: 'web:0'}, db: {image: 'db:1'}}")
    await follow(site, prune=prunes)
    question = await site.press("/stacks/shop", "Sync now")
    assert "<del>web:0" in question.replace("</mark>", "").replace("<mark>", "")
    assert ("remove service</span> shop_db" in question) == prunes
    assert not (await followed(site.cluster.session))["shop"].status.applies_all
    assert "is being synced" in await site.confirm(question)
    assert (await followed(site.cluster.session))["shop"].status.applies_all


async def test_the_plan_of_a_sync_has_the_owners_rights_and_hides_its_values_from_others(site: Site, git) -> None:
    git.push("services: {web: {image: 'web:1', environment: {KEY: hunter2}, volumes: ['/etc:/host']}}")
    await follow(site)

    async def plan_for(name: str, stack: str) -> StackPlan:
        call = InviteUserRequest(name=name, role=USER_ROLE_OPERATOR, stacks=[stack])
        await site.cluster.session.users.InviteUser(call)
        serial = site.daemon.cluster.store.cluster.users[name].serial
        caller = Caller(Kind.CALLER_USER, user=name, serial=serial, user_role=call.role, stacks=frozenset([stack]))

        async def ask() -> StackPlan:
            set_caller(caller)
            return (await site.daemon.control.PlanStackSync(SyncStackRequest(name="shop"), None)).plan

        return site.daemon.run(ask())

    plan = await plan_for("olga", "shop")
    assert {step.action for step in plan.steps} == {"create"}
    assert "environment.KEY" in str(plan)
    assert "hunter2" not in str(plan)
    assert "hunter2" in await site.post("/stacks/shop/sync")
    with pytest.raises(PermissionDenied):
        await plan_for("bea", "blog")


async def test_a_sync_whose_plan_fails_cannot_be_confirmed(site: Site, git, monkeypatch) -> None:
    await follow(site)
    fail_with(monkeypatch, site, "PlanStackSync", grpc.StatusCode.FAILED_PRECONDITION)
    assert 'name="confirmed"' not in await site.post("/stacks/shop/sync")


async def test_only_those_who_may_deploy_get_the_form(routed: Site) -> None:
    await log_in(routed, "vic", "viewer")
    assert "/follow" not in await routed.get("/stacks")
    await routed.get("/follow", 403)
    await log_in(routed, "ann", "operator", "blog")
    assert 'href="/follow"' in await routed.get("/stacks")
