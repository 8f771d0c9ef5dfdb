"""A viewer, a stack's operator and an admin at the dashboard's route, by invitation and by a provider."""

import http.client
import re
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from flota.lab import Lab
from tests.cluster.dashboard import team
from tests.cluster.dashboard.scene import chromium, deploy, flota_at, new_page
from tests.cluster.dashboard.team import HOST, ask, enter, invite, sign_on
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow]
expect.set_options(timeout=60_000)
ACTIONS = "main :is(form[method=post] button, a[href$='/edit'], a[href$='/shell'], a[href^='/new-'])"
# Fetching a page costs much less than rendering it.
STATUS_AND_MATCHES = """async ([path, selector]) => {
  const response = await fetch(path);
  const fetched = new DOMParser().parseFromString(await response.text(), "text/html");
  return [response.status, [...fetched.querySelectorAll(selector)].map((element) => element.textContent)];
}"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with team.lab_with_doors(managers=3, workers=1) as lab:
        deploy(lab, tmp_path_factory.mktemp("shop"), small=True)
        team.add_site(lab)
        yield lab


@pytest.fixture(scope="module")
def root(lab: Lab) -> str:
    return team.give_route(lab)


@pytest.fixture(scope="module")
def shared_browser(lab: Lab, root: str) -> Iterator[Browser]:
    with chromium(*team.resolving(lab)) as browser:
        yield browser


@pytest.fixture
def browser(shared_browser: Browser) -> Iterator[Browser]:
    """Close the test's pages afterwards, because every change in the swarm renders an open page again."""
    yield shared_browser
    for context in shared_browser.contexts:
        context.close()


def offered(page: Page, path: str) -> list[str]:
    """Return the labels of the page's buttons and links that modify something."""
    page.goto(path)
    return [text.strip() for text in page.locator(ACTIONS).all_text_contents()]


def check_viewer(page: Page) -> None:
    for path in ("/", "/services", "/services/shop_web", "/services/shop_web/revisions", "/stacks", "/stacks/shop",
                 "/nodes", "/nodes/w1", "/resources/secrets", "/resources/backups"):  # fmt: skip
        assert page.evaluate(STATUS_AND_MATCHES, [path, ACTIONS]) == [200, []], path
    expect(page.get_by_role("link", name="Team")).to_have_count(0)
    assert page.goto("/audit").status == 403


def check_operator(page: Page) -> None:
    page.goto("/")
    expect(page.locator(".own")).to_contain_text("shop_web")
    assert {"Restart", "Shell"} <= set(offered(page, "/services/shop_web"))
    assert offered(page, "/services/watcher") == offered(page, "/nodes/w1") == []
    page.goto("/services")
    expect(page.locator("tbody th").first).to_contain_text("shop_")


def check_admin(page: Page) -> None:
    assert "Drain" in offered(page, "/nodes/w1")
    assert "Invite" in offered(page, "/users")


def test_managers_serve_the_dashboard_to_users(lab: Lab, tmp_path: Path) -> None:
    m1, m3 = lab.nodes["m1"], lab.nodes["m3"]
    m1.flota("swarm", "update", "--dashboard", "8443")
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

    wait_until(lambda: "shop_web" in page(), "m3 shows the services to ann")


def test_a_viewer_sees_routes_and_crashes_but_cannot_change_anything(lab: Lab, root: str, browser: Browser) -> None:
    link = invite(lab, "vera", "--role", "viewer")
    assert ask(lab, root, HOST, link.removeprefix(f"https://{HOST}")) == 200, "a preview does not use the link up"
    page = enter(browser, link)
    assert ask(lab, root, HOST, link.removeprefix(f"https://{HOST}"), "POST") == 401
    page.keyboard.press("/")
    page.keyboard.type(f"https://{team.SITE}/")
    expect(page.locator("#found [aria-selected=true]")).to_contain_text("shop_site")
    page.keyboard.press("Enter")
    row = page.locator("#addresses tbody tr")
    expect(row.get_by_role("link")).to_have_attribute("href", f"https://{team.SITE}")
    expect(row).to_contain_text("until 20")

    def counted() -> bool:
        ask(lab, root, team.SITE)
        page.wait_for_timeout(200)
        return row.locator("td").first.inner_text() != "0"

    wait_until(counted, "requests are counted")
    lab.nodes["m1"].flota("service", "create", "-d", "--name", "broken", "--restart-condition", "none",
                          "busybox:latest", "sh", "-c", "echo no database >&2; exit 3")  # fmt: skip
    page.goto("/")
    page.locator(".alerts a", has_text="broken").click()
    expect(page.locator("#crash")).to_contain_text("exit status 3")
    expect(page.locator("#crash pre")).to_have_text("no database")
    assert page.errors == []
    check_viewer(page)
    page.goto("/")
    post = "async (body) => (await fetch('/services/shop_web/stop', {method: 'POST', body: new URLSearchParams(body)}))"
    said = page.evaluate(f"{post}.text()", {"csrf": page.locator("input[name=csrf]").first.input_value()})
    assert "needs the role operator" in said, "the managers decide, not the page"


def test_a_double_click_sends_a_form_once(lab: Lab, browser: Browser) -> None:
    page = new_page(browser, f"https://{HOST}")
    slow = {"offline": False, "latency": 300, "downloadThroughput": -1, "uploadThroughput": -1}
    page.context.new_cdp_session(page).send("Network.emulateNetworkConditions", slow)
    twice = "(button) => { button.click(); setTimeout(() => button.click(), 150); }"
    page.goto(invite(lab, "dora", "--role", "admin"))
    page.get_by_role("button").evaluate(twice)
    expect(page.locator(".who")).to_contain_text("dora")
    page.goto("/users")
    page.get_by_role("form", name="Invite a user").get_by_label("Name").fill("dirk")
    page.get_by_role("button", name="Invite", exact=True).evaluate(twice)
    expect(page.locator("#link")).to_be_visible()
    # Audit records are stored in order, after a short delay, so wait for a later record.
    invite(lab, "dieter", "--role", "viewer")
    audit = wait_until(lambda: "dieter" in (text := lab.nodes["m1"].flota("audit")) and text, "the last is recorded")
    assert len(re.findall(r"InviteUser.*dirk", audit)) == 1


def test_an_operator_can_change_only_their_own_stack(lab: Lab, root: str, browser: Browser) -> None:
    m1 = lab.nodes["m1"]
    page = enter(browser, invite(lab, "otto", "--role", "operator", "--stack", "shop"))
    check_operator(page)
    page.goto("/services/shop_db")
    page.get_by_role("link", name="Shell").click()
    expect(page.locator(".xterm-rows")).to_contain_text("#")
    page.goto("/services/watcher")
    foreign = page.locator("#tasks tbody th a").first.get_attribute("href")
    first_message = "(url) => new Promise((done) => { new WebSocket(url).onmessage = (event) => done(event.data); })"
    assert "may change only the stack shop" in page.evaluate(first_message, f"wss://{HOST}{foreign}/terminal")
    page.goto("/resources/secrets")
    row = page.locator("tr", has_text="shop_api-key")
    row.get_by_text("Rotate", exact=True).click()
    row.get_by_label("Content").fill("another key")
    row.get_by_role("button", name="Rotate shop_api-key").click()
    expect(page.locator("#notes")).to_contain_text("the update of shop_api has begun")
    assert "shop_api-key.2" in m1.flota("service", "inspect", "shop_api")
    page.goto("/services/shop_mail")
    page.get_by_text("More", exact=True).click()
    page.get_by_role("button", name="Make a webhook").click()
    hook = re.fullmatch(rf"curl -X POST https://{HOST}(/hooks/\S+)", page.locator("#command").inner_text())
    assert hook is not None
    wait_until(lambda: ask(lab, root, HOST, hook[1], "POST") == 200, "the webhook answers at the route")
    m1.flota("service", "create", "-d", "--name", "shop_held", "--label", "com.docker.stack.namespace=shop",
             "--mount", "type=bind,src=/etc,dst=/x,ro", "busybox:latest", "sleep", "100000")  # fmt: skip
    wait_until(lambda: "Restart" in offered(page, "/services/shop_held"), "the page knows the service")
    expect(page.locator("#tasks .cell.ok")).to_have_count(1)
    assert not {"Take the newest image", "Shell"} & set(offered(page, "/services/shop_held"))
    assert "CheckChanges" not in m1.flota("audit"), "looking at a page is no attempt that was refused"
    page.goto("/services/shop_web")
    m1.flota("user", "update", "otto", "--role", "viewer")
    expect(page.locator("h1")).to_have_text("Log in to flota")


def test_an_operator_aborts_one_canary_and_promotes_the_next(lab: Lab, root: str, browser: Browser) -> None:
    m1, page = lab.nodes["m1"], enter(browser, invite(lab, "cara", "--role", "operator", "--stack", "shop"))
    page.goto("/services/shop_site")

    def is_compared() -> bool:
        ask(lab, root, team.SITE)
        page.wait_for_timeout(200)
        return "0" not in page.locator("#canary tbody tr").first.locator("td").all_inner_texts()

    for button, shown in (("Abort", "EUR"), ("Promote", "CHF")):
        m1.flota(
            "service", "update", "-d", "--canary=50%", "--update-monitor=1s", "--env-add=CURRENCY=CHF", "shop_site"
        )
        expect(page.locator("#canary")).to_contain_text("50 %")
        wait_until(is_compared, "both versions have requests")
        page.get_by_role("button", name=f"{button} the canary").click()
        page.get_by_role("button", name="Yes").click()
        expect(page.locator("#canary")).to_have_count(0)
        expect(page.locator("#environment")).to_contain_text(shown)
        expect(page.locator("h1")).to_contain_text("Running")


def test_a_site_under_the_same_domain_cannot_use_the_session(lab: Lab, browser: Browser) -> None:
    page = enter(browser, invite(lab, "alma", "--role", "admin"))
    page.goto("/services/shop_db")
    shell = page.get_by_role("link", name="Shell").get_attribute("href")
    csrf = page.locator("input[name=csrf]").first.input_value()
    page.goto(f"https://{team.SITE}/")
    connect = """(url) => new Promise((done) => {
      const socket = new WebSocket(url); socket.onopen = () => done("open"); socket.onerror = () => done("refused");
    })"""
    assert page.evaluate(connect, f"wss://{HOST}{shell.replace('/shell', '/terminal')}") == "refused"
    # Cookies for the whole domain, as large as those of sign-in proxies, come to the dashboard too.
    for number in range(3):
        page.evaluate(f"document.cookie = 'big{number}={'x' * 3500}; domain={team.DOMAIN}'")
    page.set_content(
        f'<form method="post" action="https://{HOST}/services/shop_db/stop">'
        f'<input name="csrf" value="{csrf}"><button>Send</button></form>'
    )
    page.get_by_role("button").click()
    expect(page.locator("main")).to_contain_text("This comes from another site")
    assert page.goto("/services/shop_db").status == 200


def test_an_admin_invites_and_reads_the_audit_log(lab: Lab, browser: Browser) -> None:
    page = enter(browser, invite(lab, "ada", "--role", "admin"))
    check_admin(page)
    page.get_by_role("form", name="Invite a user").get_by_label("Name").fill("nina")
    page.get_by_role("button", name="Invite", exact=True).click()
    guest = enter(browser, page.locator("#link").inner_text())
    page.goto("/users")
    page.locator("tr", has_text="nina").get_by_role("button", name="Remove").click()
    page.get_by_role("button", name="Yes").click()
    expect(guest.locator("h1")).to_have_text("Log in to flota")
    wait_until(lambda: "RemoveUser" in page.goto("/audit?user=ada").text(), "the removal is in the audit log")
    address = page.locator("tr", has_text="ada removed user nina.").locator("[data-label=From]").inner_text()
    assert address not in ("", *(node.address for node in lab.nodes.values())), "the browser's own address"
    assert page.errors == []


def test_logging_out_ends_an_open_shell(lab: Lab, browser: Browser) -> None:
    page = enter(browser, invite(lab, "abe", "--role", "admin"))
    page.goto("/services/shop_db")
    page.get_by_role("link", name="Shell").click()
    expect(page.locator(".xterm-rows")).to_contain_text("#")
    assert page.errors == []
    other = page.context.new_page()
    other.goto("/")
    other.get_by_role("button", name="Log out").click()
    expect(page.locator("#ended")).not_to_be_empty()


def test_groups_of_a_provider_become_roles(lab: Lab, root: str, browser: Browser, tmp_path: Path) -> None:
    w1, users = lab.nodes["w1"], ("sam=staff", "sue=shop-team", "sol=ops", "gus=guests")
    address = f"{w1.address}:9443"
    with (
        tempfile.TemporaryDirectory() as scratch,
        team.provider(address, Path(scratch), users, ["nsenter", f"--target={w1.pid}", "--net", "--"]),
    ):
        (secret := Path(scratch) / "secret").write_text(f"{team.CLIENT_SECRET}\n")
        groups = [f"--oidc-group={one}" for one in ("staff=viewer", "shop-team=operator:shop", "ops=admin")]
        flota_at(lab.nodes["m1"].host)("dashboard", f"--oidc-issuer=https://{address}", "--oidc-client=flota", *groups,
                                       f"--oidc-secret-file={secret}", f"--oidc-root={scratch}/cert.pem")  # fmt: skip
        check_viewer(sign_on(browser, "sam"))
        with team.adding_context(lab, root, tmp_path) as (command, link, check_code):
            operator = sign_on(browser, "sue", link)
            expect(operator.locator("#check-code")).to_have_text(check_code)
            operator.get_by_role("button", name="Allow").click()
            expect(operator.locator("body")).to_contain_text("You can close this tab")
            said = command.communicate(timeout=60)[1]
            assert (command.returncode, "Logged in as sue" in said) == (0, True), said
        check_operator(operator)
        admin = sign_on(browser, "sol", "/nodes")
        expect(admin).to_have_url(f"https://{HOST}/nodes")
        check_admin(admin)
        expect(sign_on(browser, "gus").get_by_role("alert")).to_contain_text("No group of gus@corp.test has a role")

    def as_sue(*arguments: str) -> str:
        command, variables = [sys.executable, "-m", "flota.cli", "-c", "prod", *arguments], team.laptop(tmp_path)
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=False)
        return done.stdout + done.stderr

    assert "shop_web" in as_sue("service", "ls")
    assert "may change only the stack shop" in as_sue("service", "rm", "watcher")
    assert "logs in by single sign-on" in as_sue("dashboard", "--link")
    flota_at(lab.nodes["m1"].host)("dashboard", "--oidc-group=ops=admin")
    assert "no group of user sue@corp.test has a role" in as_sue("service", "ls")
    admin.get_by_role("button", name="Log out").click()
    expect(admin.locator("h1")).to_have_text("Log in to flota")


def test_the_dashboard_fails_over_from_a_partitioned_manager(lab: Lab, browser: Browser) -> None:
    page = enter(browser, invite(lab, "pia", "--role", "viewer"))
    # Reverse proxies try the managers in the order of their addresses.
    lab.partition(["m1"], ["m2", "m3"])
    try:
        wait_until(lambda: lab.nodes["m2"].flota("service", "scale", "-d", "shop_mail=2", check=False), "m2 decides")
        rows = page.locator("#tasks tbody tr")
        wait_until(lambda: page.goto("/services/shop_mail") and rows.count() == 2, "the page has the new state")
        expect(page.locator("#stale")).to_have_count(0)
    finally:
        lab.heal()
    wait_until(lambda: lab.nodes["m1"].flota("node", "ls", check=False).count("Reachable") == 2, "m1 is back")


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
        self.page.locator("#lines li > span").nth(len(self.numbers()) + 20).wait_for(timeout=120_000)
        numbers = self.numbers()
        assert numbers == list(range(1, len(numbers) + 1))


def test_a_session_survives_manager_failures(lab: Lab, browser: Browser) -> None:
    page = enter(browser, invite(lab, "max", "--role", "operator"))
    page.goto("/services/shop_mail")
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
    other = page.context.new_page()
    wait_until(lambda: other.goto("/").status == 200 and not other.locator("#stale").count(), "another one serves")
    page.get_by_label("Replicas", exact=True).fill("3")
    page.get_by_role("button", name="Scale").click()
    expect(page.locator("#notes")).to_contain_text("is scaled to 3")
    other.goto("/")
    expect(other.locator(".tile", has_text="m2")).to_contain_text(re.compile("cannot be reached|Down"))
    lab.kill("m1")
    wait_until(lambda: other.goto("/").status == 200 and other.locator("#stale").count(), "the last one serves")
    expect(other.locator("#stale")).to_contain_text("This may be old")
    expect(other.locator("#stale")).to_contain_text("Missing: m1, m2")
    expect(other.locator(".tile")).to_have_count(4)
    for path in ("/services/shop_web", "/stacks/shop", "/nodes/w1", "/resources/volumes"):
        other.goto(path)
        expect(other.locator("#stale")).to_contain_text("This may be old")
    expect(logs.page.locator("#told")).to_contain_text("The connection is lost", timeout=120_000)
    assert logs.numbers()[0] == 1, "the lines stay"
    lab.start("m1")
    logs.goes_on()
    expect(other.locator("#stale")).to_have_count(0)
    lab.kill("m1")
    wait_until(lambda: other.goto("/").status == 200 and other.locator("#stale").count(), "the quorum is lost again")
    other.get_by_role("button", name="Log out").click()
    expect(other.get_by_role("alert")).to_contain_text("This browser is logged out")
    assert page.context.cookies() == []
