"""Sorting and filtering, "used by", and the content of configs."""

import html
import re

from flota.dashboard.rendering.listing import Listing
from flota.specs.routing.reverse_proxy import CERTIFICATE, PURPOSE
from flota.v1.backups_pb2 import BackupTarget
from flota.v1.objects_pb2 import Node, Secret
from tests.unit.cli.stacks import QUICK
from tests.unit.dashboard.conftest import Site

SHOP = f"""{QUICK}services:
  api: {{<<: *quick, image: "web:1", secrets: [key], configs: [motd]}}
secrets: {{key: {{content: hidden}}}}
configs: {{motd: {{content: "<b>hello</b>"}}}}
"""


async def names(site: Site, path: str) -> list[str]:
    return [re.sub("<[^>]*>", "", cell) for cell in re.findall('<th scope="row">(.*?)</th>', await site.get(path))]


async def test_lists_are_sorted_and_filtered(site: Site):
    for name, replicas in (("web10", 2), ("web9", 10), ("db", 3)):
        await site.create(name, "app:1", replicas)
    for path, expected in (
        ("/services?sort=-name", "web10 web9 db"),
        ("/services?sort=tasks", "web10 db web9"),
        ("/services?q=WEB+app&sort=unknown", "web9 web10"),
        ("/services?q=nothing", ""),
        ("/services/db?sort=-task", "db.3 db.2 db.1"),
        ("/nodes?q=worker&sort=-name", "w2 w1"),
    ):
        assert await names(site, path) == expected.split(), path
    assert 'aria-sort="ascending"><a href="?q=web&amp;sort=-name"' in await site.get("/services?q=web&sort=name")
    for path in ("/services", "/services/db", "/nodes", "/nodes/w1"):
        for link in re.findall(r'href="(\?sort=[^"]+)', await site.get(path)):
            assert sorted(await names(site, path + html.unescape(link))) == sorted(await names(site, path))


def test_empty_cells_are_sorted_last():
    for sort, rows in (("port", ["9", "80", ""]), ("-port", ["80", "9", ""])):
        assert Listing({"sort": sort}, ["", "80", "9"], {"Port": str}).rows == rows


async def test_resources_name_all_that_uses_them(site: Site):
    await site.deploy(SHOP)
    for kind in ("networks", "secrets", "configs"):
        await site.shows(f"/resources/{kind}", '"Used by"><a href="/services/shop_api"')
    await site.post("/resources/secrets", name="password", content="long")
    await site.shows("/resources/secrets?q=password", "(?s)>nothing<.*/rotate.*/remove")
    site.daemon.run(site.daemon.cluster.put(BackupTarget(id="nas", name="nas", password_secret="password")))
    page = await site.shows("/resources/secrets?q=password", '"Used by">backup target nas<')
    assert not re.search("/rotate|/remove", page)


async def test_the_content_of_a_config_is_shown_but_not_that_of_a_secret_or_webhook(site: Site):
    await site.deploy(SHOP)
    await site.press("/services/shop_api", "Create a webhook")
    tables = site.cluster.tables
    await site.until(lambda: len(tables.configs) == 2)
    (config,) = re.findall(r"\?show=(\w+)", await site.get("/resources/configs"))
    assert "&lt;b&gt;hello&lt;/b&gt;</pre>" in await site.get(f"/resources/configs?show={config}")
    for other in {*tables.configs, *tables.secrets} - {config}:
        await site.get(f"/resources/configs?show={other}", 404)


async def test_volumes_are_used_by_services_without_tasks_and_through_templates(site: Site):
    names = ("plain", "slot-2", "on-w7", "spare")
    node = Node(id="w7", description={"hostname": "w7", "volumes": [{"name": name} for name in names]})
    site.daemon.run(site.daemon.cluster.put(node))
    await site.deploy("""
services: {db: {image: "web:1", volumes: ["a:/a", "b:/b", "c:/c"], deploy: {replicas: 0}}}
volumes: {a: {name: plain}, b: {name: "slot-{{.Task.Slot}}"}, c: {name: "on-{{.Node.Hostname}}"}}
""")
    for name in names[:3]:
        await site.shows(f"/resources/volumes?q={name}", '"Used by"><a href="/services/shop_db"')
    await site.shows("/resources/volumes?q=spare", ">no service<")
    assert ">spare<" not in await site.shows("/services/shop_db", ">slot-2</a>")


async def test_a_certificate_is_used_by_the_reverse_proxy_and_a_plain_secret_by_nothing(site: Site) -> None:
    for name, labels in (("plain", {}), ("certificate", {PURPOSE: CERTIFICATE})):
        await site.daemon.cluster.put(Secret(id=name, spec={"annotations": {"name": name, "labels": labels}}))
    page = await site.shows("/resources/secrets", "f-certificate")
    assert re.findall(r'"Used by"><span class="quiet">([^<]+)', page) == ["the reverse proxy", "nothing"]
