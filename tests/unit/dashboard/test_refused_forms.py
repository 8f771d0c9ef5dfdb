"""What a browser shows after a refusal, and what a reload does."""

import re

import aiohttp
import grpc
import pytest

from flota.v1.backups_pb2 import BackupStatus, ListBackupsResponse
from flota.v1.control_pb2 import CreateConfigRequest
from flota.v1.specs_pb2 import ConfigSpec
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.forms import Forms
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import routed

__all__ = ["routed"]


async def submit_and_reload(site: Site, action: str, **fields: str) -> tuple[str, str]:
    """Return the page after a form, and after a reload, which repeats the last request."""
    data = {"csrf": site.csrf, **fields}
    async with site.client.post(site.url(action), data=data) as answer:
        first = await answer.text()
    async with site.client.request(answer.method, answer.url, data=data if answer.method == "POST" else None) as again:
        return first, await again.text()


async def test_a_reload_keeps_the_new_webhook_and_only_the_button_replaces_it(site: Site) -> None:
    site.daemon.agent.registry = {"web:1": "sha256:" + "1" * 64}
    await site.create("web")
    first, reloaded = await submit_and_reload(site, "/services/web/hook")
    (url,) = re.findall(r"curl -X POST (\S+)</code>", first)
    assert url not in reloaded
    assert "It was not replaced" in reloaded
    await site.shows("/services/web", "Replace the webhook")
    async with site.client.post(url) as answer:
        assert answer.status == 200
    (new,) = re.findall(r"curl -X POST (\S+)</code>", await site.press("/services/web", "Replace the webhook"))
    async for _ in site.cluster.changes(1):
        async with site.client.post(new) as answer:
            if answer.status == 200:
                break
    async with site.client.post(url) as answer:
        assert answer.status == 404


async def test_a_reload_keeps_the_new_invitation(routed: Site) -> None:
    await log_in(routed, "ada", "admin")
    first, reloaded = await submit_and_reload(routed, "/users", name="ann", role="viewer")
    (link,) = re.findall(r"/invite/[\w-]+", first)
    assert link not in reloaded
    assert "Welcome, ann" in await routed.get(link)


async def test_a_new_invitation_is_shown_only_in_its_own_session(routed: Site) -> None:
    await log_in(routed, "ada", "admin")
    data = {"csrf": routed.csrf, "name": "ann", "role": "admin"}
    async with routed.client.post(routed.url("/users"), data=data, allow_redirects=False) as answer:
        result = answer.headers["Location"]
    await log_in(routed, "bob", "admin")
    assert "/invite/" not in await routed.get(result)


@pytest.mark.parametrize(
    ("path", "button", "typed"),
    [
        ("/users", "Invite", {"name": 'a "b"', "stacks": "shop, blog"}),
        ("/resources/configs", "Create", {"name": "a <b>", "stack": "shop"}),
        ("/nodes/w1", "Add", {"label": "=a"}),
        ("/services/shop_web", "Scale", {"replicas": "12345678"}),
        ("/services/shop_web", "Remove", {"name": "shop_we"}),
        ("/stacks/shop", "Remove", {"name": "sho"}),
    ],
)
async def test_a_refused_form_keeps_its_fields_for_one_page(site: Site, path: str, button: str, typed: dict) -> None:
    await site.deploy(QUICK + "services: {web: {<<: *quick, image: web}}")
    action, empty = Forms(await site.shows(path, f">{button}<")).by_button[button]
    page = await site.post(action, **empty | typed | {"role": "operator"})
    assert 'class="note bad"' in page
    assert Forms(page).by_button[button] == (action, empty | typed)
    assert ("<option selected>operator" in page) == (path == "/users")
    assert Forms(await site.get(path)).by_button[button] == (action, empty)


async def test_an_accepted_form_is_empty_again(site: Site) -> None:
    page = await site.press("/nodes/w1", "Add", label="zone=a")
    assert Forms(page).by_button["Add"][1]["label"] == ""


async def test_only_the_refused_one_of_alike_forms_is_filled_and_open(site: Site) -> None:
    for name in ("ann", "bob"):
        await site.post("/users", name=name, role="viewer")
    page = await site.post("/users/ann/role", role="operator", stacks="no/stack", back="/users")
    assert page.count('value="no/stack"') == page.count('<details class="more" open>') == 1
    assert re.search(r'open><summary>Change</summary><div><form method="post" action="/users/ann/role"', page)


@pytest.mark.parametrize("kind", ["configs", "secrets"])
async def test_a_refused_content_comes_back_unless_it_is_a_secret(site: Site, kind: str) -> None:
    page = await site.post(f"/resources/{kind}", name="a b", content="\n<hush>", back=f"/resources/{kind}")
    assert 'value="a b"' in page
    assert (">\n\n&lt;hush&gt;</textarea>" in page) == ("hush" in page) == (kind == "configs")


async def test_a_form_that_a_script_sends_gets_only_the_reason(site: Site) -> None:
    await site.cluster.session.control.CreateConfig(
        CreateConfigRequest(spec=ConfigSpec(annotations={"name": "taken"}, data=b"x"))
    )
    for name, status in (("taken", 422), ("free", 303)):
        data = aiohttp.FormData({"csrf": site.csrf, "name": name})
        data.add_field("file", b"x", filename="x")
        options = {"headers": {"Accept": "text/plain"}, "allow_redirects": False}
        async with site.client.post(site.url("/resources/configs"), data=data, **options) as answer:
            assert (answer.status, "taken" in await answer.text()) == (status, status == 422)


async def test_the_variables_can_be_copied_if_the_service_was_removed_meanwhile(site: Site) -> None:
    data = {"csrf": site.csrf, "image": "web", "environment": "A=typed"}
    async with site.client.post(site.url("/services/gone/change"), data=data) as answer:
        assert (answer.status, "A=typed</textarea>" in await answer.text()) == (404, True)


@pytest.mark.parametrize("stack", ["shop", "my shop", "../x", "-a", "a" * 80])
async def test_every_form_checks_a_stack_name(site: Site, stack: str) -> None:
    pages = [
        await site.post("/resources/secrets", name="key", content="x", stack=stack),
        await site.post("/resources/configs", name="key", content="x", stack=stack),
        await site.post("/plan", name=stack, new="1", text="services: {web: {image: web}}"),
        # This field is a list, which blanks separate.
        await site.post("/users", name="ann", role="operator", stacks=stack.replace(" ", "/")),
    ]
    assert [bool(re.search("[Ii]nvalid (stack|name)", page)) for page in pages] == [stack != "shop"] * 4


@pytest.mark.parametrize(
    ("code", "fields", "is_unknown"),
    [("ALREADY_EXISTS", {"name": "taken"}, False), ("UNAVAILABLE", {"name": "data", "in_place": "1"}, True)],
)
async def test_a_restore_that_fails_at_once_returns_to_its_form(
    site: Site, monkeypatch: pytest.MonkeyPatch, code: str, fields: dict, is_unknown: bool
) -> None:
    async def fail(_: object) -> None:
        raise grpc.aio.AioRpcError(grpc.StatusCode[code], grpc.aio.Metadata(), grpc.aio.Metadata(), "no way")

    async def listed(_: object) -> ListBackupsResponse:
        return ListBackupsResponse(snapshots=[{"id": "s1"}])

    monkeypatch.setattr(site.cluster.session.backups, "RestoreVolume", fail)
    monkeypatch.setattr(site.cluster.session.backups, "ListBackups", listed)
    monkeypatch.setattr("flota.dashboard.volumes.volume_recovery.find_backups", lambda _: BackupStatus(volume="data"))
    path = "/resources/backups/b1/restore/s1"
    page = await site.post(path, back=path, **fields)
    assert re.findall(r'name="name" value="(\w*)"', page) == (
        ["data_restored", "data"] if is_unknown else ["taken", ""]
    )
    assert ("the managers finish the restore" in await site.get("/resources/volumes")) == is_unknown


@pytest.mark.parametrize("method", ["POST", "GET"])
async def test_a_form_without_a_session_says_first_that_nothing_was_changed(site: Site, method: str) -> None:
    async with aiohttp.request(method, site.url("/resources/secrets")) as answer:
        first, *_ = re.findall("<p[ >].*", await answer.text())
    assert ("nothing was changed" in first) == (method == "POST")
