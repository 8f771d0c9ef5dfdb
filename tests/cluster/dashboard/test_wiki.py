"""Volumes, backups, runs, commits and an unreachable node in the browser, and `doctor`'s check of the route.

The tests share a lab and depend on their order.
"""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from flota.lab import Lab
from tests.cluster.dashboard import team, wiki
from tests.cluster.dashboard.scene import check_legible, chromium
from tests.cluster.git_sync.repository import Repository
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow]
expect.set_options(timeout=60_000)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("wiki")


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with team.lab_with_doors(managers=1, workers=2) as lab:
        yield lab


@pytest.fixture(scope="module")
def root(lab: Lab) -> str:
    return team.give_route(lab)


@pytest.fixture(scope="module")
def repository(lab: Lab, folder: Path) -> Repository:
    return wiki.follow(lab, folder)


@pytest.fixture(scope="module")
def browser(lab: Lab, root: str, repository: Repository) -> Iterator[Browser]:
    with chromium(*team.resolving(lab, "m1")) as browser:
        yield browser


@pytest.fixture(scope="module")
def operator(lab: Lab, browser: Browser) -> Page:
    """An operator's page at phone width, with the dark theme."""
    return team.enter(browser, team.invite(lab, "otto", "--role=operator", "--stack=wiki"), width=375, theme="dark")


@pytest.fixture(scope="module")
def viewer(lab: Lab, browser: Browser) -> Page:
    page = team.enter(browser, team.invite(lab, "vera", "--role=viewer"))
    expect(page.locator(".summary")).to_contain_text("Everything runs")
    return page


def test_a_volumes_home_copy_and_backups_are_shown(operator: Page, viewer: Page, folder: Path) -> None:
    operator.goto("/resources/volumes")
    expect(operator.locator("[data-label=Node]")).to_contain_text("home")
    expect(operator.locator("[data-label=Copies]")).to_contain_text(re.compile("w[12]"))
    expect(operator.locator("[data-label=Size]")).to_have_text(re.compile(r"^3(\.0\d)? MB$"))
    check_legible(operator)
    tab = operator.get_by_role("navigation", name="Kinds").get_by_role("link", name="Backups")
    expect(tab).to_be_in_viewport(ratio=0.9)
    tab.click()
    row = operator.locator("tr", has_text="wiki_data")
    row.get_by_role("button", name="Back up now").click()
    expect(row.locator("[data-label=Size]")).to_have_text("3 MB")
    operator.get_by_role("link", name="wiki_data").click()
    expect(operator.locator("tbody tr")).to_contain_text("manual")
    check_legible(operator)

    (folder / "nas").rename(folder / "away")
    operator.goto("/resources/backups")
    row.get_by_role("button", name="Back up now").click()
    expect(viewer.locator(".summary.bad h1")).to_have_text("1 backup needs attention")
    viewer.locator(".alerts a").click()
    expect(viewer.locator("tr", has_text="wiki_data").locator("[data-label=State]")).to_contain_text("is missing")
    expect(viewer.locator("main button")).to_have_count(0)
    viewer.goto("/services/wiki_db")
    expect(viewer.locator(".facts")).to_contain_text("backup to nas failed last good one")
    (folder / "away").rename(folder / "nas")
    row.get_by_role("button", name="Back up now").click()
    expect(viewer.locator(".facts")).to_contain_text("backup to nas ok")


def test_an_admin_restores_a_volume_in_place(lab: Lab, browser: Browser) -> None:
    m1, admin = lab.nodes["m1"], team.enter(browser, team.invite(lab, "abe", "--role=admin"))
    m1.flota("volume", "backup", "create", "wiki_data")
    m1.flota("exec", "wiki_db", "touch", "/data/later")
    admin.goto("/resources/volumes")
    for _ in ("volume", "newest backup"):
        admin.get_by_role("link", name="Restore").first.click()
        admin.wait_for_load_state()
    form = admin.get_by_role("form", name="In place")
    expect(form).to_contain_text("replaces the data of wiki_data and restarts wiki_db")
    check_legible(admin)
    for name, answer in (("wiki", "Nothing was restored"), ("wiki_data", "The former data of wiki_data is in volume")):
        form.get_by_role("textbox").fill(name)
        form.get_by_role("button").click()
        expect(admin.locator("body")).to_contain_text(answer)
    wait_until(lambda: m1.flota("exec", "wiki_db", "ls", "/data", check=False).split() == ["pages"], "the task is back")
    kept = re.findall(r"is in volume (\S+)", admin.locator(".job").inner_text())[0]
    m1.flota("volume", "rm", kept)
    admin.context.close()


def test_runs_have_their_results_and_logs(operator: Page) -> None:
    operator.goto("/services/wiki_export")
    newest = operator.locator("#runs tbody tr").first
    for run in ("manual-1 succeeded", "manual-2 failed (3)", "manual-3 succeeded"):
        operator.get_by_role("button", name="Run now").click()
        expect(newest).to_contain_text(run)
        expect(newest.locator("[data-label=Duration]")).to_have_text(re.compile(r"\ds"))
        check_legible(operator)
    expect(operator.locator("#crash")).to_have_count(0)
    operator.locator("#runs tr", has_text="manual-2").get_by_role("link", name="Log").click()
    expect(operator.locator("#lines .err")).to_contain_text("no room on /export")


def test_a_failed_commit_is_shown_beside_the_running_commit(
    operator: Page, viewer: Page, repository: Repository
) -> None:
    good = repository.git("rev-parse", "HEAD")[:10]
    viewer.goto("/")
    bad = repository.commit({"compose.yml": "services: ["})
    expect(viewer.locator(".summary.bad h1")).to_have_text("1 stack needs attention")
    viewer.locator(".alerts a").click()
    expect(viewer.locator("#git")).to_contain_text(re.compile(f"Runs\\s*commit {good}.*Commit {bad} failed", re.DOTALL))
    for path in ("/stacks", "/stacks/wiki"):
        operator.goto(path)
        expect(operator.locator(".trouble")).to_contain_text(f"Commit {bad} failed")
        check_legible(operator)
    expect(operator.get_by_role("link", name="Edit")).to_have_count(0)
    mended = repository.commit({"compose.yml": wiki.COMPOSE})
    expect(viewer.locator("#git.ok")).to_contain_text(mended)


def test_usage_survives_a_restart_of_the_dashboard(lab: Lab, root: str, viewer: Page, operator: Page) -> None:
    # An open page would reconnect during the restart, and record the 503 as an error.
    operator.goto("about:blank")
    m1, line = lab.nodes["m1"], viewer.locator(".plot", has_text="Memory").locator(".line")
    viewer.goto("/services/wiki_db")
    expect(line).to_have_attribute("d", re.compile("(L.*){8}"))
    # Changing the port restarts the dashboard process.
    m1.flota("swarm", "update", "--dashboard", "8444")
    wait_until(lambda: "8444" in m1.exec(["ss", "-ltn"]).stdout, "the new process listens")
    wait_until(lambda: viewer.goto("/services/wiki_db").ok, "it answers")
    assert line.get_attribute("d").count("L") >= 7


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


def test_a_volumes_unreachable_node_is_removed_and_its_copy_promoted(
    lab: Lab, browser: Browser, operator: Page, viewer: Page
) -> None:
    viewer.goto("/services/wiki_db")
    home = viewer.locator("#tasks [data-label=Node]").inner_text()
    lab.kill(home)
    expect(viewer.locator("#tasks")).to_contain_text("the only writer of volume wiki_data")
    expect(viewer.locator("#tasks [data-label=Memory]")).to_have_text("–")
    expect(viewer.locator(".facts")).to_contain_text("flota volume promote wiki_data")
    for path, text in (("/", f"node {home} is down"), ("/nodes", "last heard"),
                       (f"/nodes/{home}", "It is unreachable"),
                       ("/resources/volumes", "node down"), ("/services/wiki_db", "node is unreachable")):  # fmt: skip
        operator.goto(path)
        expect(operator.locator("main")).to_contain_text(text)
        check_legible(operator)
    operator.get_by_role("link", name="Why?").click()
    expect(operator.locator(".matrix .no", has_text="wiki_data").first).to_be_attached()
    admin = team.enter(browser, team.invite(lab, "ada", "--role=admin"))
    admin.goto(f"/nodes/{home}")
    admin.get_by_role("button", name="Remove").click()
    expect(admin.locator("#ask")).to_contain_text("stay on it, and their tasks wait: wiki_data")
    admin.get_by_role("button", name="Yes").click()
    expect(admin.locator("#notes")).to_contain_text(f"{home} is removed")
    expect(viewer.locator(".facts")).to_contain_text("node removed")
    admin.goto("/resources/volumes")
    admin.get_by_role("link", name="Promote a copy").click()
    expect(admin.locator(".panel")).to_contain_text(f"replaces wiki_data on {home}")
    admin.get_by_role("button", name="Promote the copy").click()
    expect(admin.locator(".job")).to_contain_text("is now the home of wiki_data")
    wait_until(lambda: "promoted a copy" in admin.goto("/audit").text(), "the promotion is in the audit log")
    expect(admin.get_by_text("ada promoted a copy of volume wiki_data.")).to_have_count(1)
    expect(viewer.locator("h1")).to_contain_text("Running")
    expect(viewer.locator(".facts")).to_contain_text(f"has its home on {'w2' if home == 'w1' else 'w1'}")
    assert operator.errors == []


def test_a_route_without_a_certificate_is_reported(lab: Lab, root: str) -> None:
    m1 = lab.nodes["m1"]
    m1.flota("dashboard", "--route", "admin.elsewhere.test")
    for command in ("status", "doctor"):
        assert "https://admin.elsewhere.test does not answer: it has no certificate" in m1.flota(command, check=False)
