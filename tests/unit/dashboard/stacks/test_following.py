"""The forms that follow a repository and stop that. tests/cluster/dashboard/test_first_day.py has a real one."""

import pytest

from flota.client.stacks.git_sync import followed
from flota.manager.controllers.git_sync.loop import FollowedStacks
from tests.simulation.orchestration.followed import Servers
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]

FORM = {"name": "shop", "url": "git://git.test/shop", "branch": "main", "back": "/follow"}
WEB = "services: {web: {image: 'web:1'}}"


@pytest.fixture
def git(daemon) -> Servers:
    servers = Servers()
    servers.build_seconds = 0
    servers.push(WEB)
    daemon.control.followed = FollowedStacks(daemon.operations, servers, daemon.control.followers, lambda _: False)
    return servers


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


async def test_only_those_who_may_deploy_get_the_form(routed: Site) -> None:
    await log_in(routed, "vic", "viewer")
    assert "/follow" not in await routed.get("/stacks")
    await routed.get("/follow", 403)
    await log_in(routed, "ann", "operator", "blog")
    assert 'href="/follow"' in await routed.get("/stacks")
