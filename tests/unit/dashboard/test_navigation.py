"""Where links and the back button lead, and what the titles of error pages say."""

import html
import re
import time

import grpc
import pytest

from flota.dashboard.access.access import BrowserSession
from flota.manager.problems.model import Subject
from flota.manager.problems.rules.services import CRASHING
from flota.specs.messages.diagnostics import offer
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.problems_pb2 import PastProblem
from flota.v1.store_pb2 import SwarmEvent
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]


async def crawl(site: Site) -> set[str]:
    """Open every page that links lead to from the overview and the search, and return the addresses."""
    seen, waiting = set(), ["/", "/search?q=web"]
    while waiting:
        path = waiting.pop()
        kind = re.sub(r"[?&](since|until|range|sort|q)=[^&]*|#.*", "", path)
        if kind not in seen and not path.startswith("/lines/download"):
            seen.add(kind)
            waiting += map(html.unescape, re.findall(r'<a [^>]*href="(/[^"]*)"', await site.get(path)))
    return seen


@pytest.mark.parametrize(("rights", "reads_blog"), [(("operator", "shop"), False), (("viewer",), True)])
async def test_a_user_may_follow_every_link(routed: Site, monkeypatch, rights, reads_blog) -> None:
    await routed.until(lambda: routed.running("blog_web") and routed.running("shop_web"))
    blog = Subject("service", "blog_web", stack="blog")
    problems = [CRASHING.problem(blog, "it crashes", offer("flota logs blog_web"))]
    problems.append(CRASHING.problem(Subject("user", "olga"), "her certificate expires", ""))
    monkeypatch.setattr(type(routed.cluster), "problems", property(lambda _: problems, lambda *_: None), raising=False)
    past = PastProblem(
        id="a", kind="service", name="blog_web", stack="blog", texts=["it crashed"], start={"seconds": int(time.time())}
    )
    routed.daemon.run(routed.daemon.cluster.put(past))
    await log_in(routed, "olga", *rights)
    page = await routed.get("/")
    assert ("Show logs" in page, "ask an admin for its logs" in page) == (reads_blog, not reads_blog)
    seen = await crawl(routed)
    assert {"/services/shop_web/logs", "/services/blog_web", "/history"} <= seen
    assert any("logs" in path and "blog" in path for path in seen) == reads_blog
    await routed.get("/services/blog_web/logs", 200 if reads_blog else 403)


async def test_events_link_only_to_what_exists(site: Site) -> None:
    await site.create("gone", replicas=1)
    await site.post("/services/gone/remove", name="gone")
    await site.until(lambda: not site.cluster.tables.services and not site.cluster.tables.tasks)
    assert "gone was removed" in await site.get("/history")
    await crawl(site)


async def test_the_event_of_a_join_names_its_node(site: Site) -> None:
    node = site.daemon.cluster.node("w1")
    site.cluster.events.append(SwarmEvent(kind="node", action="create", id=node.id))
    for path in ("/", "/history"):
        assert f'<a href="/nodes/{node.id}">w1</a> joined' in await site.get(path)


@pytest.mark.parametrize(
    ("action", "fields", "text"),
    [
        ("/services/web/rollback", {"revision": "0"}, "Roll web back"),
        ("/services/web/change", {"image": "web:1", "memory": "64M"}, "64MiB"),
        ("/plan", {"name": "shop", "text": "services: {web: {image: web}}"}, "The plan"),
        ("/nodes/w1/availability", {"availability": "drain"}, "Move all tasks"),
    ],
)
async def test_the_page_that_answers_a_form_can_be_loaded_again(site: Site, action, fields, text) -> None:
    await site.create("web")
    await site.post("/services/web/scale", replicas="3")
    async with site.client.post(site.url(action), data={"csrf": site.csrf, **fields}) as answer:
        assert (answer.method, text in await answer.text()) == ("GET", True)
    assert text in await site.get(answer.url.path_qs)


async def test_going_back_to_an_answered_question_leads_to_the_page_of_its_button(site: Site) -> None:
    form = {"csrf": site.csrf, "back": "/nodes/w1", "availability": "drain"}
    async with site.client.post(site.url("/nodes/w1/availability"), data=form) as question:
        await site.confirm(await question.text())
    async with site.client.get(question.url) as again:
        assert (again.status, again.url.path) == (200, "/nodes/w1")


@pytest.mark.parametrize(
    ("code", "status", "title"),
    [
        ("FAILED_PRECONDITION", 502, "This page cannot be shown"),
        ("UNAVAILABLE", 502, "This page cannot be shown"),
        ("NOT_FOUND", 404, "Not found"),
        ("PERMISSION_DENIED", 403, "Access denied"),
    ],
)
async def test_the_title_of_an_error_names_no_wrong_cause(site: Site, monkeypatch, code, status, title) -> None:
    async def fail(_: object) -> None:
        metadata = grpc.aio.Metadata()
        raise grpc.aio.AioRpcError(grpc.StatusCode[code], metadata, metadata, "directory /nas does not exist")

    monkeypatch.setattr(site.cluster.session.backups, "ListBackups", fail)
    monkeypatch.setattr("flota.dashboard.volumes.volumes.find_backups", lambda _: BackupStatus(volume="data"))
    assert re.search(
        f"<h1>{title}</h1><p>.irectory /nas does not exist", await site.get("/resources/backups/b", status)
    )


@pytest.mark.parametrize(("size", "kept"), [(10, 8), (400_000, 2), (2_000_000, 1)])
def test_a_session_keeps_fewer_answers_and_variables_if_they_are_large(size: int, kept: int) -> None:
    session = BrowserSession()
    ids = [session.keep_answer("/plan", bytes(size)) for _ in range(10)]
    assert list(session.answers) == ids[-kept:]
    ids = [session.keep_variables({"KEY": "x" * size}, "") for _ in range(10)]
    assert list(session.variables) == ids[-kept:]
