"""Forms as a browser submits them: with only the fields that their page has."""

import re

from flota.dashboard.access.authentication import SESSION_COOKIE
from flota.dashboard.rendering.actions import JOBS
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]


async def test_an_invitation_gives_its_role_once(routed: Site) -> None:
    link = await log_in(routed, "ada", "admin")
    assert "Drain" in Forms(await routed.get("/nodes/w1")).by_button
    del routed.client.headers["Cookie"]
    async with routed.client.post(routed.url(link), allow_redirects=False) as response:
        assert (response.status, SESSION_COOKIE in response.cookies) == (401, False)


async def test_a_variable_with_markup_stays_text_in_the_form_its_differences_and_the_service(site: Site) -> None:
    await site.create("web")
    variable = {"environment": "GREETING=<b>a=b</b>"}
    action, fields = Forms(await site.get("/services/web/change")).by_button["Show the differences"]
    preview = await site.post(action, **{"csrf": ""} | fields | variable)
    assert re.search("<ins>[^<]*&lt;b&gt;a=b&lt;/b&gt;", preview)
    action, fields = Forms(preview).by_button["Update web"]
    await site.post(action, **fields | variable, shown=re.findall(r'name="shown" value="(\w+)"', preview)[0])
    assert "<b>a=b" not in preview + await site.shows("/services/web", "&lt;b&gt;a=b")


async def test_the_form_on_a_stacks_page_removes_it(site: Site) -> None:
    await site.deploy(QUICK + "services: {web: {<<: *quick, image: web}}")
    await site.press("/stacks/shop", "Remove", name="shop")
    await site.server.app[JOBS].of("stack shop").task
    assert not list(site.daemon.cluster.store.services)
