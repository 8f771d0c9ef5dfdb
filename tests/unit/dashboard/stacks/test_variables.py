"""The editor's fields for the variables of a file."""

import pytest

from flota.client import lookup
from flota.client.errors import ClientError
from flota.dashboard.rendering.actions import JOBS, Job
from flota.dashboard.stacks.masking import masker, message_masker
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms

FILE = """services:
  web:
    image: web:1
    environment: {URL: "db://app:${PASSWORD:?set it in .env}@db", LEVEL: "${LEVEL-info}"}
"""


async def submit(site: Site, page: str, action: str, text: str = FILE, **typed: str) -> str:
    """Send the editor's form, without its checkboxes."""
    fields = Forms(page).by_button["Show the plan"][1]
    fields = {name: value for name, value in fields.items() if not name.startswith(("unset_", "prune"))}
    page = await site.post(action, **fields | {"name": "shop", "text": text} | typed)
    if "is being deployed" in page:
        await site.server.app[JOBS].of("stack shop").task
    return page


async def environment(site: Site) -> set[str]:
    return set((await lookup.service(site.cluster.session, "shop_web")).spec.task.container.env)


async def test_typed_values_are_deployed_but_never_shown_and_a_blank_one_is_unset(site: Site) -> None:
    pages = [await submit(site, await site.get("/new-stack"), "/plan")]
    assert "set it in .env" in pages[0]
    assert {"secret_PASSWORD", "secret_LEVEL"} <= Forms(pages[0]).by_button["Show the plan"][1].keys()
    pages.append(await submit(site, pages[-1], "/plan", secret_PASSWORD="hunter2 $x"))
    pages.append(await submit(site, pages[-1], "/deploy"))
    assert await environment(site) == {"URL=db://app:hunter2 $x@db", "LEVEL=info"}

    pages.append(await site.get("/stacks/shop/edit"))
    assert "No changes" in await submit(site, pages[-1], "/plan"), "a blank field keeps the deployed value"
    pages.append(await submit(site, pages[-1], "/plan", secret_PASSWORD="hunter3"))
    assert "db://app:${PASSWORD}@db</ins>" in pages[-1]
    pages += [await submit(site, pages[-1], "/deploy"), await site.get("/stacks/shop"), await site.get("/audit")]
    assert await environment(site) == {"URL=db://app:hunter3@db", "LEVEL=info"}
    assert [number for number, page in enumerate(pages) if "hunter" in page] == []


async def test_an_error_does_not_quote_a_value_and_a_value_can_be_cleared(site: Site) -> None:
    text = "services: {web: {image: 'web:1', deploy: {replicas: '${COUNT:-2}'}}}"
    page = await submit(site, await site.get("/new-stack"), "/plan", text, secret_COUNT="hunter2")
    assert ('id="error"' in page, "hunter2" in page) == (True, False)
    page = await submit(site, page, "/plan", text)
    assert 'id="error"' in page
    assert "The plan" in await submit(site, page, "/plan", text, unset_COUNT="1")


async def test_a_default_is_not_deployed_in_place_of_a_forgotten_value(site: Site) -> None:
    text = FILE.replace(":?set it in .env", ":-default")
    page = await submit(site, await site.get("/new-stack"), "/plan", text, secret_PASSWORD="hunter2")
    assert "enter the variables again" in await submit(site, page, "/deploy", text, kept="unknown")
    assert site.server.app[JOBS].of("stack shop") is None


async def test_a_plan_hides_a_value_that_it_escapes_or_that_is_short(site: Site) -> None:
    text = "services: {web: {image: 'web:1', command: [run, '${KEY}'], environment: {PIN: '${PIN}'}}}"
    page = await submit(site, await site.get("/new-stack"), "/plan", text, secret_KEY='hunter"2\\é$', secret_PIN="417")
    assert ("${KEY}" in page.partition("The plan")[2], "hunter" in page, ">417<" in page) == (True, False, False)


@pytest.mark.parametrize(("port", "said"), [("${PORTS}", "part of ${PORTS}"), ("80:http", "http&#39; is not a port")])
async def test_an_error_quotes_no_part_of_a_value(site: Site, port: str, said: str) -> None:
    text = f"services: {{web: {{image: web, ports: ['{port}'], labels: {{a: '${{PORTS}}'}}}}}}"
    page = await site.post("/plan", name="shop", text=text, secret_PORTS="80:hunter2")
    assert said in page
    assert "hunter2" not in page


async def test_a_syntax_error_loses_no_value(site: Site) -> None:
    text = "services: {web: {image: web, environment: [TOKEN]}}"
    page = await site.post("/plan", name="shop", text=text, back="/new-stack")
    page = await submit(site, page, "/plan", text + "]", secret_TOKEN="hunter2")
    assert 'id="error"' in page
    page = await submit(site, page, "/plan", text)
    assert ("as typed before" in page, 'id="error"' in page, "hunter2" in page) == (True, False, False)


def test_a_part_with_an_apostrophe_is_masked_too() -> None:
    parts = ("hunter'2", "other's")
    mask = message_masker({"A": "80:hunter'2"})
    assert mask(f"{parts[0]!r} or {parts[1]!r}") == '"part of ${A}" or "other\'s"'


def test_longer_values_are_masked_first_and_names_stay_whole() -> None:
    mask = masker({"LONG": "hunter2-x", "PART": "hunter2", "NAME": "LONG", "PIN": "417"})
    assert mask("hunter2 hunter2-x LONG hunter2hunter2 417") == "${PART} ${LONG} ${NAME} ${PART}${PART} 417"
    assert (mask("417"), mask("")) == ("${PIN}", "")


async def test_variables_do_not_add_up_beyond_their_limit(site: Site) -> None:
    large = "x" * 300_000
    page = await submit(site, await site.get("/new-stack"), "/plan", secret_PASSWORD=large)
    page = await submit(site, page, "/plan", secret_PASSWORD=large.upper())
    assert 'id="error"' not in page
    page = await submit(site, page, "/plan", secret_OTHER=large)
    assert "may have 512" in page
    page = await submit(site, page, "/plan")
    assert ('id="error"' in page, "as typed before" in page) == (False, True)


async def test_the_warnings_of_a_deploy_quote_no_typed_value(site: Site) -> None:
    text = "services: {web: {image: 'web:1', depends_on: ['${A}', written]}}"
    plan = await submit(site, await site.get("/new-stack"), "/plan", text, secret_A="hunter2")
    await submit(site, plan, "/deploy", text)
    page = await site.get("/stacks/shop")
    assert ("${A}" in page, "&#39;written&#39;" in page, "hunter2" in plan + page) == (True, True, False)


def test_a_job_masks_its_warnings_and_its_error_but_not_its_progress() -> None:
    job = Job(mask=message_masker({"A": "shop"}))
    job.say("Creating shop")
    job.warn("no path /shop")
    job.fail(ClientError("bad shop"))
    assert [line for _, line in job.lines] == ["Creating shop", "no path /${A}", "Bad ${A}"]
