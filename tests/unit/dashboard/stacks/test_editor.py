"""The stack editor shows the deployed file, and removes or replaces objects only after confirmation."""

import asyncio
import html
import re
import subprocess
import sys
from pathlib import Path

import pytest

from flota.dashboard.state.polled_state import web_page_of
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import FailedPrecondition, PermissionDenied
from flota.specs.access.dashboard import ROLES
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.following_pb2 import FollowedStack
from flota.v1.stack_pb2 import GetStackRequest
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.registry import digest, registry

__all__ = ["registry"]
pytestmark = pytest.mark.slow

SHOP = f"""# The shop.{QUICK}services:
  web: {{<<: *quick, image: "shop/web:1", secrets: [key]}}  # <the front>
  db: {{<<: *quick, image: "shop/db:1"}}
secrets: {{key: {{content: marked-value}}}}
"""
WITHOUT_DB = re.sub(r"  db:.*\n", "", SHOP)


def image_of(site: Site, name: str) -> str:
    return site.daemon.cluster.service(name).spec.task.container.image


async def editor(site: Site, query: str = "") -> str:
    page = await site.get(f"/stacks/shop/edit{query}")
    return html.unescape(re.findall(r"(?s)<textarea[^>]*>\n(.*)</textarea>", page)[0])


@pytest.mark.parametrize("is_piped", [False, True])
async def test_only_a_changed_tag_is_resolved_again(site: Site, tmp_path: Path, is_piped: bool) -> None:
    (file := tmp_path / "compose.yml").write_text(SHOP)
    command = [sys.executable, "-m", "flota.cli", "-H", site.daemon.host, "stack", "deploy", "shop", "-c"]
    await asyncio.to_thread(subprocess.run, [*command, "-" if is_piped else file], input=SHOP, text=True, check=True)
    text = await editor(site)
    assert ("# <the front>" in text, "marked" in text, "sha256" in text) == (not is_piped, False, False)
    assert 'class="warning"' not in await site.get("/stacks/shop/edit")
    site.daemon.agent.registry["shop/db:1"] = digest(4)
    assert "The plan: 1 to change" in await site.deploy(text.replace("shop/web:1", "shop/web:2"))
    assert image_of(site, "shop_web") == f"shop/web:2@{digest(2)}"
    assert image_of(site, "shop_db") == f"shop/db:1@{digest(3)}"
    assert [secret.spec.data for secret in site.daemon.cluster.store.secrets] == [b"marked-value"]


@pytest.mark.parametrize("exists", [False, True])
async def test_a_mount_of_a_missing_path_is_refused(site: Site, exists: bool) -> None:
    async def check(node, task):
        if not exists:
            raise FailedPrecondition("there is no such path on this node")
        return CheckTaskResponse()

    site.daemon.operations.check_task = check
    page = await site.post("/plan", name="shop", text=SHOP.replace("secrets: [key]", "volumes: ['/nas/photos:/a']"))
    assert ("mkdir -p /nas/photos" in page, "The plan" in page) == (not exists, True)


async def test_the_stored_source_tracks_comments_and_rollbacks_and_is_hidden_from_viewers(site: Site) -> None:
    await site.deploy(SHOP)
    commented = f"{await editor(site)}# a remark\n"
    assert "Store the file" in await site.deploy(commented)
    assert (await editor(site), len(site.daemon.cluster.store.stack_revisions)) == (commented, 1)
    await site.deploy(commented.replace("web:1", "web:2"))
    await site.confirm(await site.post("/stacks/shop/rollback", revision="1"))
    await site.until(lambda: len(site.daemon.cluster.store.stack_revisions) == 3)
    assert await editor(site) == commented
    await site.post("/services/shop_db/scale", replicas="2")
    assert "differs from this file" not in await site.get("/stacks/shop/edit")
    assert "replicas: 2" in await editor(site, "?export")
    await site.post("/services/shop_db/scale", replicas="0")
    assert "differs from this file in shop_db." in await site.get("/stacks/shop/edit")

    async def ask(role: str, *stacks: str, with_source: bool) -> list[bool]:
        set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=ROLES[role], stacks=frozenset(stacks)))
        request = GetStackRequest(name="shop", with_revisions=True, with_source=with_source)
        return [one.HasField("compose") for one in (await site.daemon.control.GetStack(request, None)).revisions]

    assert site.daemon.run(ask("viewer", with_source=False)) == [False] * 3
    assert site.daemon.run(ask("operator", "shop", with_source=True)) == [True, False, False]
    for rights in (["viewer"], ["operator", "blog"]):
        with pytest.raises(PermissionDenied):
            site.daemon.run(ask(*rights, with_source=True))


async def test_nothing_is_replaced_or_removed_without_a_confirmation(site: Site) -> None:
    services = site.daemon.cluster.store.services
    await site.deploy(WITHOUT_DB)
    await site.deploy(SHOP)
    assert " checked" not in await site.get("/stacks/shop/edit")
    assert "read the plan first" in await site.post("/deploy", name="shop", text=SHOP.replace("web:1", "web:2"))
    assert "exists already" in await site.post("/plan", name="shop", text=SHOP, new="1")
    assert "remove service</span> shop_db" in await site.post("/stacks/shop/rollback", revision="1")
    page = await site.post("/plan", name="shop", text=WITHOUT_DB, prune="1")
    plan = re.findall(r'name="plan" value="(\w+)"', page)[0]
    assert "confirm what the plan removes" in await site.post(
        "/deploy", name="shop", text=WITHOUT_DB, prune="1", plan=plan
    )
    assert (len(services), image_of(site, "shop_web")) == (2, f"shop/web:1@{digest(1)}")
    assert "Remove service shop_db" in await site.deploy(WITHOUT_DB, prune="1", removes="service shop_db")
    assert services.by_name("shop_db") is None


async def test_a_concurrent_edit_causes_a_warning_before_the_deploy(site: Site) -> None:
    def field(name: str, page: str) -> str:
        return re.findall(rf'name="{name}" value="(\w+)"', page)[0]

    await site.deploy(SHOP)
    text = await editor(site)
    form = {"name": "shop", "text": text.replace("web:1", "web:2")}
    form["opened"] = field("opened", await site.get("/stacks/shop/edit"))
    page = await site.post("/plan", **form)
    assert 'class="warning"' not in page
    await site.deploy(f"{text}# the first editor\n")
    page = await site.post("/deploy", **form, plan=field("plan", page))
    assert ("Nothing was deployed" in page, "deployed again after you opened" in page) == (True, True)
    assert field("opened", page) == form["opened"]
    assert "is being deployed" in await site.post("/deploy", **form, plan=field("plan", page))


async def test_a_file_that_contains_a_secret_value_is_not_offered_for_storing(site: Site) -> None:
    await site.deploy(SHOP)
    page = await site.post("/plan", name="shop", text=f"{SHOP}# the key is marked-value\n")
    assert ("will not be stored" in page, "Store the file" in page) == (True, False)


async def test_a_followed_stack_links_to_its_repository(site: Site) -> None:
    stack = FollowedStack(id="f", name="shop", spec={"url": "git@example.com:team/shop.git", "branch": "main"})
    stack.status.suspended = True
    site.daemon.run(site.daemon.cluster.store.update(lambda tx: tx.create(stack)))
    for path in ("/stacks/shop", "/stacks/shop/edit"):
        page = await site.get(path)
        assert ('href="https://example.com/team/shop"' in page, "<textarea" in page) == (True, False)
    assert "follows a repository: change its file there" in await site.post("/deploy", name="shop", text=SHOP)


@pytest.mark.parametrize(
    ("url", "page"),
    [("https://ann:word@example.com/a/b.git", "https://example.com/a/b"), ("git://example.com/a", ""),
     ("ssh://git@example.com:2222/a/b.git", "https://example.com/a/b"), ("/srv/git/a", "")],
)  # fmt: skip
def test_a_repository_url_maps_to_its_web_page(url: str, page: str) -> None:
    assert web_page_of(url) == page
