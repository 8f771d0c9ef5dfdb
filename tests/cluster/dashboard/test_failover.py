"""The dashboard while managers fail. This needs a lab of its own, which it leaves without a quorum."""

import http.client
import re
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from flota.lab import Lab
from tests.cluster.dashboard import team
from tests.cluster.dashboard.scene import chromium, flota_at
from tests.cluster.dashboard.team import enter, invite
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow]
expect.set_options(timeout=60_000)
STALE = "This may be old"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with team.lab_with_doors(managers=3, workers=1) as lab:
        lab.nodes["m1"].flota("service", "create", "-d", "--name=shop_mail", "--label=com.docker.stack.namespace=shop",
                              "--constraint=node.role==worker", "busybox:latest", "sleep", "100000")  # fmt: skip
        team.give_route(lab)
        yield lab


def test_managers_serve_the_dashboard_to_users(lab: Lab, tmp_path: Path) -> None:
    m3 = lab.nodes["m3"]
    flota_at(lab.nodes["m1"].host)("user", "create", "ann", str(tmp_path / "ann"), "--role", "viewer")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(tmp_path / "ann/cert.pem", tmp_path / "ann/key.pem")

    def page() -> str:
        connection = http.client.HTTPSConnection(m3.address, 8443, context=context, timeout=30)
        try:
            connection.request("GET", "/services")
            return connection.getresponse().read().decode()
        except OSError:
            return ""
        finally:
            connection.close()

    wait_until(lambda: "shop_mail" in page(), "m3 shows the services to ann")


def test_a_session_survives_manager_failures(lab: Lab) -> None:
    with chromium(*team.resolving(lab)) as browser:
        page = enter(browser, invite(lab, "max", "--role", "operator"))
        partition_the_serving_manager(lab, page)
        lose_managers(lab, page)


def partition_the_serving_manager(lab: Lab, page: Page) -> None:
    # Reverse proxies try the managers in the order of their addresses.
    lab.partition(["m1"], ["m2", "m3"])
    try:
        wait_until(lambda: lab.nodes["m2"].flota("service", "scale", "-d", "shop_mail=2", check=False), "m2 decides")
        wait_until(lambda: "shop_mail.2" in fetch(page, "/services/shop_mail"), "the page has the new state")
        page.goto("/services/shop_mail")
        expect(page.locator("#stale")).to_have_count(0)
    finally:
        lab.heal()
    wait_until(lambda: lab.nodes["m1"].flota("node", "ls", check=False).count("Reachable") == 2, "m1 is back")


def fetch(page: Page, path: str) -> str:
    """Return a page's markup, or "" after an error. Fetching costs much less than rendering."""
    return page.evaluate("(path) => fetch(path).then((reply) => reply.ok ? reply.text() : '').catch(() => '')", path)


class Counting:
    """The log page of a service that counts."""

    def __init__(self, lab: Lab, page: Page) -> None:
        self.page = page
        script = "while :; do echo $((n += 1)); sleep 0.3; done"
        lab.nodes["m2"].flota("service", "create", "-d", "--name=counter", "--constraint=node.role==worker",
                              "busybox:latest", "sh", "-c", script)  # fmt: skip
        wait_until(lambda: page.goto("/services/counter/logs").ok, "the dashboard knows the service")
        page.wait_for_selector("#lines li span")

    def numbers(self) -> list[int]:
        return [int(text) for text in self.page.locator("#lines li > span").all_inner_texts()]

    def goes_on(self) -> None:
        """Wait for more lines, and check that none is missing or duplicated."""
        self.page.locator("#lines li > span").nth(len(self.numbers()) + 8).wait_for(timeout=120_000)
        numbers = self.numbers()
        assert numbers == list(range(1, len(numbers) + 1))


def lose_managers(lab: Lab, page: Page) -> None:
    logs = Counting(lab, page.context.new_page())
    listed = lab.nodes["m2"].flota("node", "ls", "--format", "{{.ManagerStatus}} {{.Hostname}}")
    if (leader := re.findall(r"Leader (\w+)", listed)[0]) != "m2":
        lab.kill(leader)
        logs.goes_on()
        lab.start(leader)
        wait_until(lambda: lab.nodes[leader].flota("node", "ls", check=False).count("Reachable") == 2, "it is back")
    # The reverse proxy has used m2 since m1 was partitioned.
    lab.kill("m2")
    logs.goes_on()
    expect(page.locator("#lost")).to_be_hidden()
    wait_until(lambda: (text := fetch(page, "/")) and STALE not in text, "another one serves")
    page.get_by_label("Replicas", exact=True).fill("3")
    page.get_by_role("button", name="Scale").click()
    expect(page.locator("#notes")).to_contain_text("is scaled to 3")
    page.goto("/")
    expect(page.locator(".tile", has_text="m2")).to_contain_text(re.compile("cannot be reached|Down"))
    lab.kill("m1")
    wait_until(lambda: STALE in fetch(page, "/"), "the last one serves")
    expect(page.locator("#stale")).to_contain_text(STALE)
    expect(page.locator("#stale")).to_contain_text("Missing: m1, m2")
    expect(page.locator(".tile")).to_have_count(4)
    for path in ("/services/shop_mail", "/stacks/shop", "/nodes/w1", "/resources/volumes", "/resources/networks"):
        assert STALE in fetch(page, path)
    expect(logs.page.locator("#told")).to_contain_text("The connection is lost", timeout=120_000)
    assert logs.numbers()[0] == 1, "the lines stay"
    lab.start("m1")
    logs.goes_on()
    expect(page.locator("#stale")).to_have_count(0)
    lab.kill("m1")
    wait_until(lambda: STALE in fetch(page, "/"), "the quorum is lost again")
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("alert")).to_contain_text("This browser is logged out")
    assert page.context.cookies() == []
