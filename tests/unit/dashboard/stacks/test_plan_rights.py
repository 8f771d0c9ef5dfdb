"""Who may ask the leader for the plans that the dashboard shows, and what they learn from them."""

import pytest

from flota.client import services
from flota.manager.access.owners import caller_of, current_rights
from flota.manager.operations.secrets.secrets_and_configs import SECRET, create_file
from flota.rpc.auth.callers import set_caller
from flota.rpc.errors import FailedPrecondition, PermissionDenied
from flota.specs.access.dashboard import ROLES
from flota.v1.control_pb2 import RemoveSecretRequest
from flota.v1.following_pb2 import FollowStackRequest, SyncStackRequest
from flota.v1.specs_pb2 import SecretSpec
from flota.v1.stack_pb2 import PlanStackAbortRequest
from flota.v1.users_pb2 import InviteUserRequest, Owner
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.stacks.following import FORM, follow, git
from tests.unit.manager.control.users import named

__all__ = ["git"]

SYNC = SyncStackRequest(name="shop")
SOURCE = {"url": FORM["url"], "branch": "main"}
WITH_BIND = "services: {web: {image: 'web:1', volumes: ['/etc:/host']}}"


async def user(site: Site, name: str, role: str, *stacks: str):
    await site.cluster.session.users.InviteUser(InviteUserRequest(name=name, role=ROLES[role], stacks=stacks))
    store = site.daemon.cluster.store
    return current_rights(store.trial(), caller_of(Owner(user=name, serial=store.cluster.users[name].serial)))


def call(site: Site, caller, name: str, request):
    async def ask():
        set_caller(caller)
        return await getattr(site.daemon.control, name)(request, None)

    return site.daemon.run(ask())


def store_secret(site: Site, caller, name: str, stack: str) -> None:
    async def store() -> None:
        spec = SecretSpec(annotations=named(name, stack), data=b"DIRECTORY=/etc")
        with site.daemon.operations.begin(caller) as op:
            await op.commit(lambda tx: create_file(tx, op, SECRET, spec))

    site.daemon.run(store())


async def test_a_user_who_may_not_change_the_stack_learns_nothing_and_starts_no_fetch(site: Site, git) -> None:
    await follow(site)
    outsiders, polls = (await user(site, "vic", "viewer"), await user(site, "bea", "operator", "blog")), git.polls
    for stack in ("shop", "absent"):
        requests = {
            "PlanStackSync": SyncStackRequest(name=stack),
            "PlanStackAbort": PlanStackAbortRequest(name=stack),
            "PlanFollowing": FollowStackRequest(name=stack, spec=SOURCE | {"git_secret": "absent"}),
        }
        for caller in outsiders:
            for name, request in requests.items():
                with pytest.raises(PermissionDenied, match=f"the stack {stack}"):
                    call(site, caller, name, request)
    assert (git.polls, git.reads) == (polls, 0)
    olga = await user(site, "olga", "operator", "shop")
    assert call(site, olga, "PlanStackSync", SYNC).plan.steps
    assert call(site, olga, "PlanFollowing", FollowStackRequest(name="shop", spec=SOURCE)).plan.steps
    with pytest.raises(FailedPrecondition):
        call(site, olga, "PlanStackAbort", PlanStackAbortRequest(name="shop"))


async def test_the_plan_of_a_repository_has_only_the_callers_secrets_and_rights(site: Site, git) -> None:
    olga = await user(site, "olga", "operator", "shop")
    store_secret(site, await user(site, "bea", "operator", "blog"), "blog_key", "blog")
    for field in ("git_secret", "variables_secret", "registry_secret", "age_secret"):
        with pytest.raises(PermissionDenied, match="blog_key"):
            call(site, olga, "PlanFollowing", FollowStackRequest(name="shop", spec=SOURCE | {field: "blog_key"}))
    assert git.polls == 0
    git.push(WITH_BIND)
    plan = call(site, olga, "PlanFollowing", FollowStackRequest(name="shop", spec=SOURCE)).plan
    assert "refuse" in {step.action for step in plan.steps}


@pytest.mark.parametrize("role", ["operator", "admin"])
async def test_the_plan_of_a_sync_checks_an_operators_variables_as_the_sync_does(site: Site, git, role: str) -> None:
    ada, olga = await user(site, "ada", "admin"), await user(site, "olga", "operator", "shop")
    store_secret(site, ada, "shop_env", "shop")
    await follow(site, variables_secret="shop_env")
    supplier = olga if role == "operator" else ada
    call(site, supplier, "RemoveSecret", RemoveSecretRequest(secret_id="shop_env", force=True))
    store_secret(site, supplier, "shop_env", "shop")
    assert call(site, olga, "PlanStackSync", SYNC).plan.steps
    assert git.last_request.HasField("accepted_variables_file") == (role == "operator")
    git.push(WITH_BIND)
    if role == "admin":
        assert {step.action for step in call(site, olga, "PlanStackSync", SYNC).plan.steps} == {"create"}
        return
    with pytest.raises(FailedPrecondition, match="the variables in secret shop_env are from olga"):
        call(site, olga, "PlanStackSync", SYNC)


async def test_a_plan_waits_in_the_queue_of_its_caller(site: Site, git, monkeypatch) -> None:
    ann, olga = await user(site, "ann", "operator"), await user(site, "olga", "operator", "shop")
    call(site, ann, "FollowStack", FollowStackRequest(name="shop", spec=SOURCE))
    read, queues = git.read, []
    monkeypatch.setattr(git, "read", lambda *arguments: queues.append(arguments[3]) or read(*arguments))
    for caller in (olga, ann):
        call(site, caller, "PlanStackSync", SYNC)
    assert queues == ["user olga", "user ann"]


@pytest.mark.parametrize("has_bind", [True, False])
async def test_the_plan_names_the_changes_by_hand_that_a_first_host_access_drops(site: Site, git, has_bind) -> None:
    await site.deploy("services: {web: {image: 'web:1', user: app}}")
    await services.change(site.cluster.session, "shop_web", lambda spec: setattr(spec.task.container, "user", "hand"))
    git.push(f"services: {{web: {{image: 'web:1', user: app, volumes: {['/etc:/host'] * has_bind}}}}}")
    assert ("changes by hand are dropped: user" in await site.post("/follow", **FORM)) == has_bind
