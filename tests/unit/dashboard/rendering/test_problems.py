"""Pages take their colours, problems and remedies from the leader's list."""

import re

import pytest

from flota.client.services import change
from flota.dashboard.state.cluster import list_problems
from flota.dashboard.state.tones import tone_of
from flota.manager.problems.rules.checks import NO_NOTIFIER
from flota.manager.problems.rules.volumes import UNPROTECTED
from flota.specs.messages.problems import by_cause
from flota.specs.rollout.updates import is_paused
from flota.v1.control_pb2 import PauseUpdateRequest
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeRole
from tests.garbling import garbled
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]


def problem(kind: str, name: str, severity: str = "CRITICAL", **fields) -> Problem:
    """Return a problem that offers the commands in its fix."""
    fields.setdefault("commands", {"lines": re.findall(r"flota [^;]+", fields.get("fix", ""))})
    return Problem(id=name, kind=kind, name=name, severity=f"SEVERITY_{severity}", text=f"{name} is broken", **fields)


@pytest.fixture
def report(routed: Site, monkeypatch: pytest.MonkeyPatch):
    """Replace the leader's list. The tests of its rules are in tests/unit/manager/problems."""

    async def report(*problems: Problem) -> None:
        async def listed(_) -> list[Problem]:
            return list(problems)

        monkeypatch.setattr("flota.dashboard.state.cluster.list_problems", listed)
        await routed.until(lambda: routed.cluster.problems == list(problems) and routed.running("shop_web"))

    return report


@pytest.mark.parametrize(
    ("severity", "fields", "tone"),
    [("CRITICAL", {}, "bad"), ("CRITICAL", {"pending": True}, "bad"), ("WARNING", {}, "busy"), ("ADVICE", {}, "ok"),
     ("CRITICAL", {"pending": True, "planned": True}, "busy"), ("CRITICAL", {"acknowledgement": {}}, "busy")],
)  # fmt: skip
def test_the_colour_follows_severity_and_state(severity, fields, tone):
    assert tone_of([problem("node", "w1", severity, **fields)], "ok") == tone


async def test_each_problem_is_listed_once_on_the_overview_and_on_its_objects_page(routed: Site, report):
    await log_in(routed, "ada", "admin")
    await report(
        problem("node", "w1"),
        problem("service", "shop_web", cause="w1", stack="shop"),
        problem("stack", "blog", stack="blog"),
        problem("volume", "data"),
        problem("volume", "files", topic="backup"),
        problem("secret", "key"),
        problem("user", "ben", admin_only=True),
        problem("node", "w2", "ADVICE"),
    )
    overview = await routed.get("/")
    links = re.findall(r'href="([^"]+)">(\w+ is broken)', overview)
    assert len(links) == overview.count("is broken") == 8
    assert re.search(
        r"(?s)w1 is broken.*Consequences.*shop_web is broken.*blog is broken.*Advice.*w2 is broken", overview
    )
    for path, text in links:
        assert (await routed.get(path)).count(text) == 1, path
    for path in ("/services/shop_web", "/stacks/shop", "/nodes/w1"):
        page = await routed.get(path)
        assert re.findall(r"(\w+) is broken", page) == ["w1", "shop_web"], path
        assert re.search(r'<h1>.*"state bad">.*1 problem', page), path
    for path, count in (("/services", 1), ("/nodes", 1), ("/stacks", 2), ("/nodes/w2", 0), ("/services/blog_web", 0)):
        assert (await routed.get(path)).count("state bad") == count, path
    for path, heading in (("/", 'id="services-title"'), ("/services?sort=state", "<tbody>")):
        listed = (await routed.get(path)).partition(heading)[2]
        assert listed.index("shop_web") < listed.index("blog_web"), path
    await log_in(routed, "vera", "viewer")
    assert "ben is broken" not in await routed.get("/")


async def test_a_command_that_is_only_in_the_text_of_a_fix_gets_no_button(routed: Site, report):
    await report(problem("node", "w1", fix="never: flota node rm w1", commands={}))
    await log_in(routed, "ada", "admin")
    assert not Forms(await routed.get("/")).by_button


async def test_a_button_reads_its_command_as_a_shell_does(routed: Site, report):
    await report(problem("node", "w1", fix="flota node rm 'w1'"))
    await log_in(routed, "ada", "admin")
    assert len(Forms(await routed.get("/")).by_button) == 1


async def test_advice_leads_to_its_form_for_those_who_may_use_it(routed: Site, report):
    await report(
        problem("swarm", "swarm", "ADVICE", code=NO_NOTIFIER.name),
        problem("service", "shop_web", "ADVICE", code=UNPROTECTED.name, stack="shop"),
    )
    for user, labels in (
        (("bea", "operator", "blog"), set()),
        (("otto", "operator", "shop"), {"Plan backups"}),
        (("ada", "admin"), {"Add a notifier", "Plan backups"}),
    ):
        await log_in(routed, *user)
        assert set(re.findall(">(Add a notifier|Plan backups)</a>", await routed.get("/"))) == labels


async def test_remedies_are_offered_by_role_and_stack(routed: Site, report):
    await report(
        problem("node", "w1", fix="start it; if it is gone: flota node rm w1"),
        problem("service", "shop_web", stack="shop", fix="flota logs shop_web; or: flota service restart shop_web"),
        problem("service", "blog_web", stack="blog", fix="flota service update --force --image IMAGE blog_web"),
        problem("stack", "blog", stack="blog", fix="repair it, then: flota stack sync blog"),
    )
    for user, buttons in (
        (("vera", "viewer"), set()),
        (("otto", "operator", "shop"), {"Restart"}),
        (("bea", "operator", "blog"), {"Sync now"}),
        (("ada", "admin"), {"Remove w1", "Restart", "Sync now"}),
    ):
        await log_in(routed, *user)
        page = await routed.get("/")
        assert set(Forms(page).by_button) == buttons
        assert ('href="/services/shop_web/logs"' in page) == (user[0] != "bea")


@pytest.mark.slow
async def test_the_buttons_of_real_problems_resolve_them_in_any_wording(site: Site, monkeypatch: pytest.MonkeyPatch):
    async def listed(session) -> list[Problem]:
        return [garbled(problem) for problem in await list_problems(session)]

    monkeypatch.setattr("flota.dashboard.state.cluster.list_problems", listed)

    def service():
        return site.daemon.cluster.service("web")

    session = site.cluster.session
    await site.create("web", replicas=0)
    await change(session, "web", lambda spec: spec.routes.add(host="web.test"))
    await site.press("/", "Scale to 1")
    await site.until(lambda: site.running("web") == 1)

    await change(session, "web", lambda spec: setattr(spec.task.container, "image", "crash"))
    question = await site.press("/", "Roll back")
    assert "<del>crash</del><ins>web:1</ins>" in question
    await site.confirm(question)
    assert service().spec.task.container.image == "web:1"

    await change(session, "web", lambda spec: setattr(spec.task.container, "image", "web:2"))
    await session.control.PauseUpdate(PauseUpdateRequest(service_id=service().id))
    await site.press("/services/web", "Resume the update")
    assert not is_paused(service())

    assert "w1 and w2 become managers" in await site.confirm(await site.press("/", "Promote w1 and w2"))
    assert {node.spec.desired_role for node in site.daemon.cluster.store.nodes} == {NodeRole.NODE_ROLE_MANAGER}


async def test_a_pending_task_links_to_the_filter_that_refuses_it(site: Site):
    text = "services: {it: {image: 'web:1', deploy: {placement: {constraints: [node.labels.gpu == yes]}}}}"
    await site.post("/deploy", name="lost", text=text)
    await site.shows("/", "(?s)>waiting<.*service lost_it has 0 of 1.*Show placement")
    await site.shows("/services/lost_it", 'href="/services/lost_it/placement">Why')
    await site.shows("/services/lost_it/placement", '(?s)No node would take it.*class="no"><b>✕</b> [^<]*gpu')


async def test_critical_consequences_come_before_warnings_and_are_not_cut_off(routed: Site, report):
    await log_in(routed, "ada", "admin")
    images = [problem("service", f"image{number}", "WARNING", cause="w1") for number in range(14)]
    starting = problem("service", "starting", cause="w1", pending=True, planned=True)
    await report(problem("node", "w1"), *images, problem("service", "down", cause="w1", pending=True), starting)
    page = await routed.get("/")
    assert re.findall(r"(\w+) is broken", page) == ["w1", "down", *(f"image{number}" for number in range(9))]
    assert "and 6 more" in page
    # The order of `flota status` is part of its output.
    assert by_cause(routed.cluster.problems)[0][1].name == "image0"
