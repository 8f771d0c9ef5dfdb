"""Sessions, roles and user management pages, against the real control API. tests/cluster/dashboard covers TLS."""

import asyncio
import copy
import re
import time
from contextlib import AsyncExitStack
from dataclasses import replace

import grpc
import pytest
from aiohttp import WSServerHandshakeError
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import ECKey, KeySet
from yarl import URL

from flota.client import services
from flota.client.errors import NotConverged, Refused
from flota.dashboard.access.authentication import SESSION_COOKIE
from flota.dashboard.access.sign_on import verified
from flota.dashboard.rendering import streams
from flota.dashboard.rendering.actions import JOBS, Job, own_path
from flota.manager.access import audit
from flota.manager.clocks.clock import SystemClock
from flota.specs.access.dashboard import ROLES, parse_group, rights_of
from flota.specs.access.ownership import STACK
from flota.v1.audit_pb2 import AuditRecord
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.control_pb2 import (
    CreateServiceRequest,
    GetClusterRequest,
    ListRoutesRequest,
    RemoveNetworkRequest,
    RemoveServiceRequest,
)
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Task
from flota.v1.sessions_pb2 import GetSessionRequest, GetSignOnRequest, OpenSessionRequest
from flota.v1.specs_pb2 import ServiceSpec, SignOnConfig
from flota.v1.store_pb2 import SwarmEvent
from flota.v1.users_pb2 import InviteUserRequest, RemoveUserRequest, UpdateUserRequest
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import GROUPS, HOST, ISSUER, configure, create, routed

__all__ = ["routed"]


def publish(spec: ServiceSpec) -> None:
    spec.endpoint.ports.add(target_port=1, published_port=8443)


async def offered(site: Site, path: str) -> set[str]:
    page = (await site.get(path)).partition("<main")[2].partition("</main>")[0]
    return set(
        re.findall(r'method="post" action="([^"]+)"', page) + re.findall(r'"([^"]*/(?:edit|shell|new-stack))"', page)
    )


@pytest.mark.parametrize(
    ("rights", "value"),
    [(["viewer"], "(hidden)"), (["operator", "bank"], "(hidden)"), (["operator", "shop"], "hunter2")],
)
async def test_a_service_page_shows_values_only_to_those_who_may_change_it(routed: Site, rights, value) -> None:
    spec = ServiceSpec(annotations={"name": "shop_db", "labels": {STACK: "shop"}})
    spec.task.container.image, spec.task.container.env[:] = "db:1", ["MODE=hunter2"]
    spec.task.container.args.append("hunter2")
    await routed.cluster.session.control.CreateService(CreateServiceRequest(spec=spec))
    await log_in(routed, "ann", *rights)
    page = await routed.get("/services/shop_db")
    assert f"<dt>MODE</dt><dd>{value}</dd>" in page
    assert ("hunter2" in page) == (value == "hunter2")


@pytest.mark.parametrize(
    ("rights", "is_shown"), [(["viewer"], True), (["operator", "bank"], False), (["operator", "shop"], True)]
)
async def test_pages_show_the_output_in_errors_only_to_those_who_read_the_logs(routed: Site, rights, is_shown) -> None:
    spec = ServiceSpec(annotations={"name": "shop_db", "labels": {STACK: "shop"}}, task={"container": {"image": "db"}})
    service = (await routed.cluster.session.control.CreateService(CreateServiceRequest(spec=spec))).service
    await log_in(routed, "ann", *rights)
    status = {"state": "TASK_STATE_FAILED", "error": "hook 1 of post_start failed: exit code 1: a; hunter2"}
    task = Task(id="failed", service_id=service.id, slot=2, service_annotations=spec.annotations, status=status)
    task.status.timestamp.GetCurrentTime()
    routed.cluster.tables.put("task", task)
    for path in ("/services/shop_db", "/tasks/failed"):
        page = await routed.get(path)
        assert ("post_start failed" in page, "hunter2" in page) == (True, is_shown), path
    assert "hunter2" in task.status.error


@pytest.mark.parametrize("stack", ["shop", "bank"])
async def test_lists_show_the_output_in_errors_only_to_the_operators_of_its_stack(routed: Site, stack) -> None:
    spec = ServiceSpec(annotations={"name": "shop_db", "labels": {STACK: "shop"}}, task={"container": {"image": "db"}})
    service = (await routed.cluster.session.control.CreateService(CreateServiceRequest(spec=spec))).service
    await log_in(routed, "ann", "operator", stack)
    cluster, error = routed.cluster, "it failed: exit code 1: hunter2"
    node, running = next(iter(cluster.tables.nodes)), "TASK_STATE_RUNNING"
    task = Task(id="sick", service_id=service.id, slot=2, node_id=node, desired_state=running)
    task.MergeFrom(Task(service_annotations=spec.annotations, status={"state": running, "error": error}))
    cluster.tables.put("task", task)
    cluster.events.append(SwarmEvent(kind="task", action="failed", attributes={"stack": "shop", "error": error}))
    git = FollowedStack(name="shop", status={"error": error})
    backup = BackupStatus(id="1", service="shop_db", volume="data", error=error)
    cluster.storage = replace(cluster.storage, backups=[backup], followed={"shop": git})
    cluster.touch()
    for path in ("/", "/services", "/services/shop_db", "/resources/backups", "/stacks"):
        quoted = set(re.findall(r"it failed: exit code 1: ([\w()]+)", await routed.get(path), re.IGNORECASE))
        assert quoted == {"hunter2" if stack == "shop" else "(hidden)"}, path


@pytest.mark.parametrize("stack", ["shop", "bank"])
async def test_the_log_of_a_deploy_is_shown_only_to_the_stacks_operators(routed: Site, stack) -> None:
    async def work(job: Job) -> None:
        job.fail(NotConverged("shop_db failed", log=["its log says hunter2"]))

    await routed.server.app[JOBS].start("stack shop", work, routed.cluster.touch).task
    await log_in(routed, "ann", "operator", stack)
    assert ("hunter2" in await routed.get("/stacks/shop")) == (stack == "shop")


async def test_an_invitation_opens_one_session(routed: Site) -> None:
    assert "single sign-on" in await routed.get("/services", 401)
    link = await log_in(routed, "ann", "viewer")
    assert "was used already, or has expired. You are logged in as ann" in await routed.get(link)
    async with routed.client.post(routed.url("/leave"), data={"csrf": routed.csrf}) as answer:
        assert answer.status == 401, "the cookie is sent again, and the cluster no longer knows it"
    assert "was used already" in await routed.get(link, 401)


async def test_an_invitation_secret_is_not_valid_as_a_session_cookie(routed: Site) -> None:
    invited = await routed.cluster.session.users.InviteUser(InviteUserRequest(name="ann", role=ROLES["admin"]))
    routed.client.headers["Cookie"] = f"{SESSION_COOKIE}={invited.secret}"
    await routed.get("/", 401)


async def test_changing_or_removing_a_user_permanently_invalidates_their_session(routed: Site) -> None:
    users = routed.cluster.session.users
    await log_in(routed, "ann", "admin")
    for role in ("viewer", "admin"):
        await users.UpdateUser(UpdateUserRequest(name="ann", role=ROLES[role]))
        await routed.get("/", 401)
    await log_in(routed, "ann", "admin")
    await users.RemoveUser(RemoveUserRequest(name="ann"))
    await routed.get("/", 401)


async def test_an_edited_file_is_not_lost_when_the_session_expires(routed: Site) -> None:
    await log_in(routed, "ann", "admin")
    form = {"csrf": routed.csrf, "back": "/stacks/shop/edit", "name": "shop", "text": "# <my work>"}

    async def send(status: int, origin: str = f"http://{HOST}") -> str:
        async with routed.client.post(routed.url("/plan"), data=form, headers={"Origin": origin}) as answer:
            assert answer.status == status
            return await answer.text()

    await routed.cluster.session.users.RemoveUser(RemoveUserRequest(name="ann"))
    page = await send(401)
    for text in ("nothing was changed", "# &lt;my work&gt;", "next=%2Fstacks%2Fshop%2Fedit"):
        assert text in page
    await log_in(routed, "ann", "admin")
    assert "my work" in await send(403), "the form is one of the former session"
    assert "my work" not in await send(403, "https://shop.example.com")


async def test_pages_offer_only_the_actions_that_the_role_allows(routed: Site) -> None:
    await log_in(routed, "vera", "viewer")
    assert 'href="/users"' not in await routed.get("/")
    for path in ("/", "/services", "/services/shop_web", "/services/shop_web/revisions", "/stacks", "/stacks/shop",
                 "/nodes", "/nodes/w1", "/resources/secrets", "/resources/backups"):  # fmt: skip
        assert await offered(routed, path) == set(), path
    await log_in(routed, "otto", "operator", "shop")
    assert "/services/shop_web/scale" in await offered(routed, "/services/shop_web")
    assert await offered(routed, "/stacks") == {"/stacks/shop/edit", "/new-stack"}
    assert "shop_web" in (await routed.get("/")).partition("Your stack")[2].partition("</section>")[0]
    assert await offered(routed, "/services/blog_web") == await offered(routed, "/nodes/w1") == set()
    # Skip the overview's problems and events, which mention services in a different order.
    for path, heading in (("/", 'id="services-title"'), ("/services", "<main"), ("/stacks", "<main")):
        _, listed = (await routed.get(path)).split(heading)
        assert listed.index("shop_web") < listed.index("blog_web"), path


async def test_an_operator_is_offered_a_shell_only_in_their_own_tasks(routed: Site) -> None:
    await routed.until(lambda: all(map(routed.running, ("shop_web", "blog_web"))))
    tasks = {task.service_annotations.name: task.id for task in routed.cluster.tables.tasks.values()}
    for user, own in ((("vera", "viewer"), ""), (("otto", "operator", "shop"), "shop_web")):
        await log_in(routed, *user)
        for name, task in tasks.items():
            for path in (f"/services/{name}", f"/tasks/{task}"):
                assert (f"/tasks/{task}/shell" in await offered(routed, path)) == (name == own), (user, path)
            await routed.get(f"/tasks/{task}/shell", 200 if name == own else 403)


async def test_unauthorized_users_cannot_change_a_stack_or_replace_its_running_job(routed: Site) -> None:
    jobs = routed.server.app[JOBS]
    jobs.start("stack blog", lambda _: asyncio.Event().wait(), lambda: None)
    running = jobs.of("stack blog")
    for user in (("vera", "viewer"), ("otto", "operator", "shop")):
        await log_in(routed, *user)
        form = {"csrf": routed.csrf, "name": "blog", "text": "services: {web: {image: web:1}}"}
        for path in ("/stacks/blog/remove", "/stacks/blog/sync", "/deploy"):
            async with routed.client.post(routed.url(path), data=form) as answer:
                assert "may not change the stack blog" in await answer.text()
        await routed.get("/stacks/blog/edit", 403)
        for path in ("/services/blog_web/change", "/resources/volumes/a/promote", "/resources/backups/a/restore/b"):
            await routed.get(path, 403)
    assert (jobs.of("stack blog"), running.running) == (running, True)


async def test_a_stack_name_cannot_redirect_a_form_by_path_traversal(routed: Site) -> None:
    await create(routed.cluster.session, "odd", "../users/ada/remove?")
    await routed.until(lambda: len(routed.cluster.tables.services) == 3)
    await log_in(routed, "ada", "admin")
    path = "/stacks/..%2Fusers%2Fada%2Fremove%3F"
    assert f'href="{path}"' in await routed.get("/services/odd")
    async with routed.client.get(URL(routed.url("") + path, encoded=True)) as answer:
        assert re.findall(r'action="(/stacks[^"]+)"', await answer.text()) == [f"{path}/remove"]


async def test_one_user_cannot_take_all_streams(routed: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "_MAX_OF_USER", 1)
    async with AsyncExitStack() as opened:

        async def follow() -> int:
            try:
                await opened.enter_async_context(routed.client.ws_connect(routed.url("/nodes")))
            except WSServerHandshakeError as refusal:
                return refusal.status
            return 101

        await log_in(routed, "vera", "viewer")
        assert [await follow(), await follow()] == [101, 429]
        await log_in(routed, "ada", "admin")
        assert await follow() == 101


@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_a_stream_ends_when_its_session_expires_and_others_stay(routed: Site, monkeypatch, method: str) -> None:
    monkeypatch.setattr("flota.dashboard.rendering.pages._RIGHTS_CHECK_SECONDS", 3600)
    async with asyncio.timeout(90), AsyncExitStack() as opened:
        sockets = {}
        for name in ("vera", "vic"):
            await log_in(routed, name, "viewer")
            sockets[name] = await opened.enter_async_context(
                routed.client.ws_connect(routed.url("/nodes"), method=method)
            )

        def expire(tx) -> None:
            cluster = copy.deepcopy(tx.cluster)
            for session in cluster.sessions.values():
                if session.user == "vera":
                    session.expires_at.FromSeconds(1)
            tx.update(cluster)

        routed.daemon.run(routed.daemon.cluster.store.update(expire))
        async for _ in sockets["vera"]:
            pass
        routed.daemon.run(routed.daemon.cluster.add_node("newcomer"))
        while "newcomer" not in await sockets["vic"].receive_str():
            pass


async def test_the_dashboard_route_reserves_its_port_and_the_ingress_network(routed: Site) -> None:
    session = routed.cluster.session
    with pytest.raises(Refused, match="needed for the dashboard"):
        await services.change(session, "blog_web", publish)
    await session.control.RemoveService(RemoveServiceRequest(service_id="shop_web"))
    with pytest.raises(grpc.aio.AioRpcError, match="in use by the dashboard"):
        await session.control.RemoveNetwork(RemoveNetworkRequest(network_id="ingress"))


async def test_an_admin_manages_users_and_searches_the_audit_log(routed: Site) -> None:
    await log_in(routed, "ada", "admin")
    assert f"https://{HOST}/invite/" in await routed.post("/users", name="ben", role="operator", stacks="shop, blog")
    assert "ben is operator of wiki<" in await routed.post("/users/ben/role", role="operator", stacks="wiki")
    assert "ben is viewer<" in await routed.confirm(await routed.post("/users/ben/role", role="viewer", stacks="wiki"))
    assert "/users/ben/" not in await routed.post("/users/ben/remove")
    assert f"https://{HOST}/hooks/" in await routed.post("/services/shop_web/hook")
    records = [AuditRecord(who="user ben", call="RemoveNode", error="no"), AuditRecord(who="root", call="UpdateNode")]
    records[1].at.seconds = 1
    routed.daemon.run(routed.daemon.cluster.store.update(lambda tx: audit.write(tx, records)))
    for query, verbs in (("q=node", "updated remove"), ("user=ben", "remove"), ("refused=1", "remove")):
        assert re.findall(r"(\w+) node\.</p>", await routed.get(f"/audit?{query}")) == verbs.split()
    assert "ben tried to remove node." in await routed.get("/audit?q=tried+remove")


async def test_routes_are_listed_searchable_and_cannot_conflict_with_the_dashboard(routed: Site) -> None:
    session = routed.cluster.session
    await log_in(routed, "vera", "viewer")
    for path in ("/services", "/services/shop_web"):
        assert 'href="http://shop.example.com"' in await routed.get(path)
    assert "/services/shop_web" in await routed.get("/search?q=https://shop.example.com/")
    listed = await session.control.ListRoutes(ListRoutesRequest())
    assert HOST in [route.host for one in listed.services for route in one.routes]
    with pytest.raises(grpc.aio.AioRpcError, match="leads to the dashboard already"):
        await create(session, "other", host=HOST)
    with pytest.raises(grpc.aio.AioRpcError, match="leads to service shop_web already"):
        await configure(session, "shop.example.com")
    await configure(session, "")
    await services.change(session, "blog_web", publish)
    with pytest.raises(grpc.aio.AioRpcError, match="blog_web publishes port 8443"):
        await configure(session, "other.example.com")


async def test_sign_on_identifies_users_by_subject_and_derives_roles_from_groups(routed: Site) -> None:
    session = routed.cluster.session

    async def sign_on(subject: str, name: str, *groups: str) -> GetSessionRequest:
        claims = OpenSessionRequest.Claims(issuer=ISSUER, subject=subject, name=name, groups=groups)
        return GetSessionRequest(token=(await session.sessions.OpenSession(OpenSessionRequest(claims=claims))).token)

    async def rights() -> tuple:
        user = (await session.control.GetCluster(GetClusterRequest())).cluster.users["sue"]
        return user.role, user.stacks

    first = await sign_on("1", "sue", "shop")
    assert (await session.sessions.GetSession(first)).session.stacks == ["shop"]
    with pytest.raises(grpc.aio.AioRpcError, match="another user is called sue"):
        await sign_on("2", "sue", "ops")
    with pytest.raises(grpc.aio.AioRpcError, match="no group of sue has a role"):
        await sign_on("1", "sue", "guests")
    with pytest.raises(grpc.aio.AioRpcError, match="has ended"):
        await session.sessions.GetSession(first)
    assert await rights() == (ROLES["viewer"], []), "her webhooks and followed stacks can change nothing"
    second = await sign_on("1", "renamed", "ops")
    assert (await session.sessions.GetSession(second)).session.user == "sue"
    shown = (await session.control.GetCluster(GetClusterRequest())).cluster
    assert (len(shown.sessions), shown.spec.dashboard.sign_on.client_secret) == (0, "")
    await configure(session, groups=(*GROUPS, "more=viewer"))
    assert (await session.sessions.GetSession(second)).session.role == ROLES["admin"], "her rights are the same"
    await configure(session, groups=("ops=viewer",))
    with pytest.raises(grpc.aio.AioRpcError, match="has ended"):
        await session.sessions.GetSession(second)
    assert await rights() == (ROLES["viewer"], []), "without another sign-in"
    assert (await session.sessions.GetSignOn(GetSignOnRequest())).config.client_secret == "hush"
    assert "another browser" in await routed.get("/sign-on/callback?code=1&state=2", 401)


@pytest.mark.parametrize(
    ("groups", "role", "stacks"),
    [(["staff", "shop", "blog"], "operator", ["blog", "shop"]), (["shop", "dev"], "operator", []),
     (["shop", "ops"], "admin", []), (["guests"], "", [])],
)  # fmt: skip
def test_the_highest_role_of_all_groups_counts(groups: list[str], role: str, stacks: list[str]) -> None:
    assert rights_of(SignOnConfig(groups=map(parse_group, GROUPS)), groups) == (ROLES.get(role, 0), stacks)


@pytest.mark.parametrize("wrong", [{"iss": "https://other"}, {"aud": "other"}, {"nonce": "other"}, {"exp": 1}, None])
def test_an_id_token_must_be_for_this_sign_in(wrong: dict | None) -> None:
    key, other = (ECKey.generate_key("P-256", {"kid": "1"}) for _ in range(2))
    claims = {"iss": ISSUER, "sub": "1", "aud": "flota", "nonce": "n", "iat": int(time.time()), "exp": time.time() + 60}

    def check(claims: dict, signer: ECKey) -> dict:
        token = {"id_token": jwt.encode({"alg": "ES256", "kid": "1"}, claims, signer)}
        return verified(SignOnConfig(issuer=ISSUER, client_id="flota"), token, KeySet([key]), "n")

    assert check(claims, key)["sub"] == "1"
    with pytest.raises(JoseError):
        check(claims | (wrong or {}), key if wrong else other)


@pytest.mark.parametrize("where", ["//example.com", "/\\example.com", "https://example.com", "/\t/example.com", ""])
def test_redirects_stay_on_this_server(where: str) -> None:
    assert (own_path(where), own_path("/nodes?a=b")) == ("/", "/nodes?a=b")


async def test_an_invitation_and_a_session_end_at_their_time(routed: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await log_in(routed, "ada", "admin")
    (link,) = re.findall(r"/invite/[\w-]+", await routed.post("/users", name="ann", role="viewer"))
    begun = time.time()
    monkeypatch.setattr(SystemClock, "now", lambda _: begun + 3500)
    assert "Welcome, ann" in await routed.get(link)
    monkeypatch.setattr(SystemClock, "now", lambda _: begun + 29 * 86400)
    assert "has expired. You are logged in as ada" in await routed.get(link)
    monkeypatch.setattr(SystemClock, "now", lambda _: begun + 31 * 86400)
    assert "Log in to flota" in await routed.get("/", 401)
