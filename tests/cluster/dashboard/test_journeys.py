"""Journeys through the dashboard of one lab. tests/unit/dashboard tests each page and action by HTTP.

A browser is used only for scripts, cookies and layout. The last tests lose a node, so the order matters.
"""

import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from flota.lab import Lab
from tests.cluster import forking
from tests.cluster.dashboard import accessibility, team, wiki
from tests.cluster.dashboard.scene import chromium, dashboard, deploy, flota_at, new_page, visit
from tests.cluster.dashboard.team import HOST, ask, enter, invite, sign_on
from tests.cluster.dashboard.visitor import Visitor, text_of
from tests.cluster.waiting import wait_until
from tests.unit.dashboard.forms import Forms, confirmation

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow]
expect.set_options(timeout=60_000)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with team.lab_with_doors(managers=1, workers=2) as lab:
        deploy(lab, tmp_path_factory.mktemp("shop"), small=True)
        team.add_site(lab)
        yield lab


@pytest.fixture(scope="module")
def root(lab: Lab) -> str:
    return team.give_route(lab)


@pytest.fixture(scope="module")
def shared_browser(lab: Lab, root: str) -> Iterator[Browser]:
    with chromium(*team.resolving(lab, "m1")) as browser:
        yield browser


@pytest.fixture
def browser(shared_browser: Browser) -> Iterator[Browser]:
    """Close the test's pages afterwards, because every change in the swarm renders an open page again."""
    yield shared_browser
    for context in shared_browser.contexts:
        context.close()


@pytest.fixture(scope="module")
def admin(lab: Lab, root: str) -> Visitor:
    return Visitor(lab, root, "abe", "--role=admin")


@pytest.fixture(scope="module")
def nas(lab: Lab, admin: Visitor, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Deploy the wiki, back it up, run its job until it fails, and return the backup target's folder."""
    wiki.follow(lab, folder := tmp_path_factory.mktemp("wiki"))
    admin.press("/resources/backups?q=wiki_data", "Back up now")
    admin.sees("/resources/backups", r"wiki_data ok nas .* 2\.8\d+MiB")
    for result in ("manual-1 succeeded", r"manual-2 failed \(3\)"):
        admin.press("/services/wiki_export", "Run now")
        admin.sees("/services/wiki_export", rf"{result} .*?\ds Log")
    return folder / "nas"


@pytest.fixture(scope="module")
def lost_node(lab: Lab, admin: Visitor, nas: Path) -> str:
    """Kill the home of the wiki's volume, and return its name."""
    home = admin.sees("/services/wiki_db", r"wiki_data has its home on (w\d) .*copy on w\d")[1]
    lab.kill(home)
    admin.sees("/resources/volumes", "node down")
    return home


def test_a_developer_reads_logs_edits_a_stack_and_opens_a_shell(lab: Lab, browser: Browser) -> None:
    with dashboard(lab.nodes["m1"].host) as link:
        page = visit(browser, link)
        edit_the_stack(page)
        read_logs(page)
        use_a_shell(page)
        keep_input_during_live_updates(page, lab)
        for path in ("/", "/services/shop_web", "/nodes/w1"):
            wait_until(lambda path=path: re.search(r'L[^"]+" class="line', page.request.get(path).text()), "a chart")
        assert page.errors == []


def edit_the_stack(page: Page) -> None:
    def decline_to_leave() -> None:
        page.once("dialog", lambda dialog: dialog.dismiss())
        with page.expect_event("dialog"):
            page.get_by_role("link", name="Nodes").click(no_wait_after=True)

    page.goto("/stacks/shop/edit")
    text = page.get_by_label("Compose file")
    indent_and_leave(page, text)
    text.fill(re.sub(r"(mail:.*?replicas: )1", r"\g<1>3", text.input_value(), flags=re.DOTALL))
    assert page.locator("#colours div").all_text_contents() == text.input_value().split("\n")
    expect(page.locator("#colours .comment")).to_have_text("# Only the front has a port.")
    decline_to_leave()
    text.press("Control+Enter")
    step = page.locator(".step.change")
    expect(step).to_have_count(1)
    expect(step).to_contain_text("shop_mail")
    expect(step.locator("ins")).to_have_text("3")
    page.wait_for_load_state()
    decline_to_leave()
    page.on("dialog", lambda dialog: (page.errors.append("the editor asked before a deploy"), dialog.accept()))
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator(".job")).to_contain_text("Done")
    expect(page.locator(".list li", has_text="shop_mail").locator(".cell.ok")).to_have_count(3)


def indent_and_leave(page: Page, text: Locator) -> None:
    original = text.input_value()
    text.press("Control+Home")
    for key in ("Shift+ArrowDown", "Shift+ArrowDown", "Tab"):
        page.keyboard.press(key)
    indented = original.replace("name: shop\nservices:", "  name: shop\n  services:")
    assert text.input_value() == indented != original
    assert page.locator("#colours div").all_text_contents() == indented.split("\n")
    for key, wanted in (("Shift+Tab", original), ("Control+z", indented), ("Control+z", original)):
        page.keyboard.press(key)
        assert text.input_value() == wanted, key
    page.keyboard.press("Escape")
    page.keyboard.press("Tab")
    expect(page.get_by_label("Remove what the file no longer names")).to_be_focused()


def read_logs(page: Page) -> None:
    page.keyboard.press("/")
    page.keyboard.type("shop_mail")
    expect(page.locator("#found [aria-selected=true]")).to_contain_text("shop_mail")
    page.keyboard.press("Enter")
    page.wait_for_url("/services/shop_mail")
    page.get_by_role("link", name="Logs").click()
    lines = page.locator("#lines li")
    expect(lines.first).to_contain_text("<img src=x onerror=alert(1)> sent")
    # Playwright polls a bare expression with eval, which the page's content security policy forbids.
    page.wait_for_function(
        "() => new Set([...document.querySelectorAll('#lines b')].map((who) => who.textContent)).size == 3"
    )
    page.get_by_role("link", name="Stacks and removed services").click()
    expect(page.get_by_label("Stack or service")).to_have_value("shop")
    page.get_by_label("Search in the logs").fill("CART 200")
    expect(page.locator("#lines mark").first).to_have_text("cart 200")
    with page.expect_download() as download:
        page.get_by_role("link", name="Download").click()
    assert re.fullmatch(r"(\S+Z shop_web.1@\w+ \| GET /cart 200 .*\n)+", download.value.path().read_text())
    for until, has_lines in ((1_000_000_000, False), (int(time.time()), True)):
        page.goto(f"/logs?name=shop&until={until}")
        expect(lines.last).to_have_text("End of the log.")
        assert (lines.count() > 1) == has_lines


def use_a_shell(page: Page) -> None:
    page.keyboard.press("g")
    page.keyboard.press("s")
    page.wait_for_url("/services")
    page.get_by_placeholder("Filter services").fill("_db")
    expect(page.locator("tbody th")).to_have_text(["shop_db"])
    page.get_by_role("link", name="shop_db").click()
    page.get_by_role("link", name="Shell").click()
    expect(page.locator(".xterm-rows")).to_contain_text("#")
    page.keyboard.type("echo $((40 + 2)) in $(hostname)\n")
    expect(page.locator(".xterm-rows")).to_contain_text("42 in")
    page.keyboard.type("exit\n")
    expect(page.locator("#ended")).to_have_text("The shell has ended with status 0.")


def keep_input_during_live_updates(page: Page, lab: Lab) -> None:
    m1 = lab.nodes["m1"]
    page.goto("/nodes/w1")
    page.get_by_label("New label").fill("half=")
    page.get_by_role("heading", name="Labels").click()
    m1.flota("node", "update", "--label-add", "rack=7", "w1")
    expect(page.locator(".labels")).to_contain_text("rack=7")
    expect(page.get_by_label("New label")).to_have_value("half=")
    m1.flota("service", "create", "-d", "--name", "idle", "--replicas", "0", "--constraint", "node.id==no", "busybox")
    wait_until(lambda: page.request.get("/services/idle").ok, "the dashboard knows the service")
    page.goto("/services/idle")
    m1.flota("service", "scale", "-d", "idle=2")
    expect(page.get_by_label("Replicas", exact=True)).to_have_value("2")
    page.get_by_role("button", name="One more").click()
    page.get_by_role("button", name="Stop").click()
    # Another user stops the service first, so Start replaces the Stop button while the confirmation is open.
    m1.flota("service", "stop", "-d", "idle")
    expect(page.locator("h1")).to_contain_text("Stopped")
    expect(page.locator("#replicas")).to_have_value("3")
    page.get_by_role("button", name="Yes").click()
    expect(page.locator("#notes")).to_contain_text("idle is stopped")


def test_a_session_begins_once_serves_no_other_site_and_ends_everywhere(
    lab: Lab, browser: Browser, admin: Visitor
) -> None:
    page = new_page(browser, f"https://{HOST}")
    guest = enter(browser, invite_with_double_clicks(page, lab))
    page.goto("/users?q=dirk")
    page.get_by_role("button", name="Remove").click()
    page.get_by_role("button", name="Yes").click()
    expect(guest.locator("h1")).to_have_text("Log in to flota")
    address = admin.sees("/audit?user=dora", r"dora removed user dirk\..*? (\d+\.\d+\.\d+\.\d+)")[1]
    assert address not in (node.address for node in lab.nodes.values()), "the browser's own address"
    assert len(re.findall(r"InviteUser.*dirk", lab.nodes["m1"].flota("audit"))) == 1

    shell = admin.link("/services/shop_db", "Shell")
    page.goto(shell)
    expect(page.locator(".xterm-rows")).to_contain_text("#")
    assert page.errors == []
    other = page.context.new_page()
    refuse_a_site_under_the_same_domain(other, shell, page.locator("input[name=csrf]").first.input_value())
    other.get_by_role("button", name="Log out").click()
    expect(page.locator("#ended")).not_to_be_empty()


def invite_with_double_clicks(page: Page, lab: Lab) -> str:
    """Log in as dora on a slow network, invite dirk, and return his link."""
    slow = {"offline": False, "latency": 300, "downloadThroughput": -1, "uploadThroughput": -1}
    network = page.context.new_cdp_session(page)
    network.send("Network.emulateNetworkConditions", slow)
    twice = "(button) => { button.click(); setTimeout(() => button.click(), 150); }"
    page.goto(invite(lab, "dora", "--role", "admin"))
    page.get_by_role("button").evaluate(twice)
    expect(page.locator(".who")).to_contain_text("dora")
    page.goto("/users")
    page.get_by_role("form", name="Invite a user").get_by_label("Name").fill("dirk")
    page.get_by_role("button", name="Invite", exact=True).evaluate(twice)
    expect(page.locator("#link")).to_be_visible()
    network.detach()
    return page.locator("#link").inner_text()


def refuse_a_site_under_the_same_domain(page: Page, shell: str, csrf: str) -> None:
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


def test_an_operator_signs_on_at_a_provider_and_connects_the_command_line(
    lab: Lab, root: str, browser: Browser, admin: Visitor, tmp_path: Path
) -> None:
    w1, users = lab.nodes["w1"], ["sue=shop-team"]
    address = f"{w1.address}:9443"
    with (
        tempfile.TemporaryDirectory() as scratch,
        team.provider(address, Path(scratch), users, ["nsenter", f"--target={w1.pid}", "--net", "--"]),
    ):
        (secret := Path(scratch) / "secret").write_text(f"{team.CLIENT_SECRET}\n")
        groups = [f"--oidc-group={one}" for one in ("staff=viewer", "shop-team=operator:shop", "ops=admin")]
        flota_at(lab.nodes["m1"].host)("dashboard", f"--oidc-issuer=https://{address}", "--oidc-client=flota", *groups,
                                       f"--oidc-secret-file={secret}", f"--oidc-root={scratch}/cert.pem")  # fmt: skip
        with team.adding_context(lab, root, tmp_path) as (command, link, check_code):
            operator = sign_on(browser, "sue", link)
            expect(operator.locator("#check-code")).to_have_text(check_code)
            assert accessibility.findings(operator) == []
            operator.get_by_role("button", name="Allow").click()
            expect(operator.locator("body")).to_contain_text("You can close this tab")
            said = command.communicate(timeout=60)[1]
            assert (command.returncode, "Logged in as sue" in said) == (0, True), said
    operator.goto("/resources/secrets")
    expect(operator.locator(".who")).to_contain_text("operator of shop")
    row = operator.locator("tr", has_text="shop_api-key")
    row.get_by_text("Rotate", exact=True).click()
    row.get_by_label("Content").fill("another key")
    row.get_by_label("Or a file").set_input_files({"name": "key", "mimeType": "text/plain", "buffer": b"a key"})
    row.get_by_role("button", name="Rotate shop_api-key").click()
    expect(row.get_by_role("alert")).to_contain_text("give either a text or a file")
    expect(row.get_by_label("Content")).to_have_value("another key")
    row.get_by_label("Or a file").set_input_files([])
    row.get_by_role("button", name="Rotate shop_api-key").click()
    expect(operator.locator("#notes")).to_contain_text("the update of shop_api has begun")
    foreign = admin.link("/services/watcher", "Shell").removesuffix("/shell")
    first_message = "(url) => new Promise((done) => { new WebSocket(url).onmessage = (event) => done(event.data); })"
    assert "may change only the stack shop" in operator.evaluate(first_message, f"wss://{HOST}{foreign}/terminal")
    operator.goto(admin.link("/services/shop_db", "Shell"))
    expect(operator.locator(".xterm-rows")).to_contain_text("#")
    for key, count in (("Tab", 1), ("Escape", 1), ("Shift+Tab", 0)):
        operator.keyboard.press(key)
        expect(operator.locator("#terminal:focus-within")).to_have_count(count)
    operator.goto("/stacks")

    def as_sue(*arguments: str) -> str:
        done = forking.run("flota.cli", ["flota", "-c", "prod", *arguments], "", 60, team.laptop(tmp_path), 0)
        return done.stdout + done.stderr

    assert "shop_web" in as_sue("service", "ls")
    assert "may change only the stack shop" in as_sue("service", "rm", "watcher")
    assert "logs in by single sign-on" in as_sue("dashboard", "--link")
    flota_at(lab.nodes["m1"].host)("dashboard", "--oidc-group=ops=admin")
    assert "no group of user sue@corp.test has a role" in as_sue("service", "ls")
    expect(operator.locator("h1")).to_have_text("Log in to flota")


def test_the_managers_enforce_the_rights_of_a_session(lab: Lab, root: str) -> None:
    m1, viewer = lab.nodes["m1"], Visitor(lab, root, "vera", "--role=viewer")
    assert "needs the role operator" in viewer.request("/services/shop_web/stop", {"csrf": viewer.csrf})
    assert "Access denied" in viewer.request("/audit")

    operator = Visitor(lab, root, "otto", "--role=operator", "--stack=shop")
    assert "may change only the stack shop" in operator.request("/services/watcher/resume", {"csrf": operator.csrf})
    (hook,) = re.findall(rf"https://{HOST}(/hooks/\S+)", operator.press("/services/shop_mail", "Create a webhook"))
    wait_until(lambda: ask(lab, root, HOST, hook, "POST") == 200, "the webhook answers at the route")
    m1.flota("service", "create", "-d", "--name", "shop_held", "--label", "com.docker.stack.namespace=shop",
             "--mount", "type=bind,src=/etc,dst=/x,ro", "busybox:latest", "sleep", "100000")  # fmt: skip
    page = operator.sees("/services/shop_held", "Restart.*shop_held.1 running").string
    assert "Update image" not in page
    assert "/shell" not in operator.request("/services/shop_held")
    assert "CheckChanges" not in m1.flota("audit"), "viewing a page is no attempt that was refused"


def test_a_prefix_of_stacks_and_a_quota_hold_for_a_session(lab: Lab, root: str) -> None:
    m1, previews = lab.nodes["m1"], Visitor(lab, root, "pia", "--role=operator", "--stack=pr-*")
    m1.flota("user", "update", "pia", "--max-cpus", "0.02")
    m1.flota("service", "create", "-d", "--name", "pr-1_web", "--label", "com.docker.stack.namespace=pr-1",
             "--reserve-cpu", "0.01", "busybox:latest", "sleep", "100000")  # fmt: skip

    def scale(service: str, replicas: str) -> str:
        return previews.request(f"/services/{service}/scale", {"csrf": previews.csrf, "replicas": replicas})

    assert "pr-1_web is scaled to 2" in scale("pr-1_web", "2")
    assert "would reserve 0.03 CPUs, and the quota is 0.02" in scale("pr-1_web", "3")
    assert "may change only the stacks pr-*" in scale("shop_web", "1")
    m1.flota("service", "rm", "pr-1_web")


def test_requests_are_counted_and_the_counts_survive_a_restart(lab: Lab, root: str, admin: Visitor) -> None:
    def is_counted() -> bool:
        return bool(re.search(f"{team.SITE} [1-9].* until 20", text_of(admin.request("/services/shop_site"))))

    m1 = lab.nodes["m1"]
    wait_until(lambda: ask(lab, root, team.SITE) == 200 and is_counted(), "requests are counted")
    assert admin.link("/services/shop_site", team.SITE) == f"https://{team.SITE}"
    # Changing the port restarts the dashboard process.
    m1.flota("swarm", "update", "--dashboard", "8444")
    wait_until(lambda: "8444" in m1.exec(["ss", "-ltn"]).stdout, "the new process listens")
    wait_until(is_counted, "the new process has the counts")


def test_doctor_and_status_say_why_the_route_does_not_answer(lab: Lab, root: str) -> None:
    m1 = lab.nodes["m1"]

    def both_say(text: str) -> bool:
        return all(text in m1.flota(command, check=False) for command in ("status", "doctor"))

    def nft(rules: str) -> None:
        subprocess.run(["nsenter", f"--target={m1.pid}", "--net", "nft", rules], check=True)

    # A request that arrived while the dashboard was starting is reported until the node's next probe.
    wait_until(lambda: "dashboard" not in m1.flota("status", check=False), "the dashboard has no problem")
    rule = f"ip saddr {lab.nodes['w1'].address} tcp dport 8443-8444 reject with tcp reset"
    nft(f"table inet wall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
    wait_until(lambda: team.ask(lab, root, team.HOST) == 503, "w1 reaches no manager")
    wait_until(lambda: both_say(f"https://{team.HOST} answers 503 on w1"), "that is reported")
    assert "route-misconfigured" not in m1.flota("status", check=False)
    nft("delete table inet wall")
    wait_until(lambda: "dashboard" not in m1.flota("status", check=False), "the report ends without a visitor")


def test_a_failed_backup_is_repeated_and_a_volume_is_restored(lab: Lab, root: str, admin: Visitor, nas: Path) -> None:
    m1, operator = lab.nodes["m1"], Visitor(lab, root, "wanda", "--role=operator", "--stack=wiki")
    operator.sees("/resources/volumes", r"wiki_data ready 2\.\d+MiB w\d home w\d")
    away = nas.rename(nas.with_name("away"))
    operator.press("/resources/backups", "Back up now")
    operator.sees("/", "1 backup .*attention.*is missing")
    operator.sees("/services/wiki_db", "backup to nas failed last success")
    assert "Back up now" not in Visitor(lab, root, "vic", "--role=viewer").request("/resources/backups")
    away.rename(nas)
    operator.press("/", "Back up now")
    operator.sees("/services/wiki_db", "backup to nas ok")
    operator.sees(operator.link("/resources/backups", "wiki_data"), "manual")

    m1.flota("exec", "wiki_db", "touch", "/data/later")
    form = admin.link(admin.link("/resources/volumes", "Restore"), "Restore")
    assert "replaces the data of wiki_data and restarts wiki_db" in admin.request(form)
    assert "Nothing was restored" in admin.press(form, "Replace the data", name="wiki")
    admin.press(form, "Replace the data", name="wiki_data")
    kept = admin.sees("/resources/volumes", r"The former data of wiki_data is in volume (\S+)")[1]
    wait_until(lambda: m1.flota("exec", "wiki_db", "ls", "/data", check=False).split() == ["pages"], "the task is back")
    m1.flota("volume", "rm", kept)


@pytest.mark.timeout(600)
def test_every_page_is_accessible(lab: Lab, browser: Browser, lost_node: str) -> None:
    # A drain of m1 would leave this volume behind, so it gets a page of warnings.
    mount = "source=files,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/run/files"
    m1, worker = lab.nodes["m1"], "w2" if lost_node == "w1" else "w1"
    m1.exec(["mkdir", "/run/files"])
    m1.flota("node", "update", "--availability=pause", worker)
    flags = ("--name=files", f"--mount={mount}", "--lost-after=15s", "--update-monitor=0s")
    m1.flota("service", "create", *flags, "busybox", "sleep", "1d")
    m1.flota("node", "update", "--availability=active", worker)
    page = enter(browser, invite(lab, "ada", "--role=admin"))
    results = [
        (f"{template}.html", accessibility.findings(page, with_phone_colours=template in ("overview", "services")))
        for template in accessibility.every_page(page)
    ]
    assert not (report := "\n".join(finding for _, findings in results for finding in findings)), report
    templates = {file.name for file in (files("flota.dashboard") / "templates").iterdir()}
    # The sign-on journey checks the consent page. The others are parts of pages.
    assert templates - dict(results).keys() == {"consent.html", "page.html", "parts.html", "unsent.html"}
    assert [error for error in page.errors if not re.search("status of 40[14]", error)] == []


def test_a_failed_run_has_its_log_and_is_repeated(admin: Visitor, nas: Path) -> None:
    path = "/services/wiki_export"
    admin.sees(path, "ended with exit code 3 .*no room on /export")
    assert "no room on /export" in admin.request("/lines/download?" + admin.link(path, "Log").partition("?")[2])
    admin.press("/", "Run again")
    admin.sees(path, "wiki_export Scheduled Tasks .*manual-3 succeeded")
    assert 'id="crash"' not in admin.request(path)


def test_a_lost_node_is_removed_and_the_copy_of_its_volume_promoted(admin: Visitor, lost_node: str) -> None:
    other = "w2" if lost_node == "w1" else "w1"
    admin.sees(
        "/services/wiki_db", "unreachable.*only writer of volume wiki_data.* – – .*flota volume promote wiki_data"
    )
    admin.sees("/nodes", "last heartbeat")
    admin.sees(f"/nodes/{lost_node}", f"Last heartbeat.*critical node {lost_node}")
    admin.sees(admin.link("/services/wiki_db", r"Why\?"), "✕ [^✓]*wiki_data")
    question = admin.request(*Forms(admin.request("/")).by_button[f"Remove {lost_node}"])
    assert re.search(f"volume [^<]*wiki_data[^<]* stays on {lost_node}", question)
    assert f"{lost_node} is removed" in admin.request(*confirmation(question))
    admin.sees("/services/wiki_db", "node removed")
    form = admin.link("/resources/volumes", "Promote a copy")
    admin.sees(form, f"replaces wiki_data on {lost_node}")
    admin.press(form, f"Promote the copy on {other}")
    admin.sees("/resources/volumes", "is now the home of wiki_data")
    assert admin.sees("/audit", "promoted a copy").string.count("abe promoted a copy of volume wiki_data.") == 1
    admin.sees("/services/wiki_db", f"wiki_db Running.*has its home on {other}")
