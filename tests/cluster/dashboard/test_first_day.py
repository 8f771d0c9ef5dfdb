"""An admin who came by an invitation sets a swarm up in a browser, without a command."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from flota.lab import Lab
from tests.cluster import webhook
from tests.cluster.backups import servers
from tests.cluster.dashboard import team
from tests.cluster.dashboard.scene import chromium
from tests.cluster.git_sync.repository import Repository
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow, pytest.mark.needs("restic", "git")]

NOTES = """services:
  db:
    image: busybox:latest
    command: [sh, -c, "echo $$GREETING >/data/page; exec sleep 1d"]
    environment: {GREETING: "${GREETING:?set it in .env}", LEVEL: "${LEVEL-info}"}
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 100ms}}
volumes: {data: {}}
"""
WIKI = """services:
  web:
    build: .
    command: sleep 1d
    stop_grace_period: 0s
    volumes: ["./pages:/pages:ro"]
    deploy: {update_config: {monitor: 100ms}, resources: {reservations: {cpus: "0.1", memory: 8M}}}
"""
WAIT = {"timeout": 120_000}


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with team.lab_with_doors(managers=1, workers=0) as lab:
        team.give_route(lab, "m1")
        yield lab


@pytest.fixture(scope="module")
def browser(lab: Lab) -> Iterator[Browser]:
    with chromium(*team.resolving(lab, "m1")) as browser:
        yield browser


@pytest.fixture(scope="module")
def admin(lab: Lab, browser: Browser) -> Page:
    """The admin's page, after the deploy of a pasted file with a volume."""
    page = team.enter(browser, team.invite(lab, "ann", "--role=admin"))
    page.goto("/new-stack?name=notes")
    page.get_by_label("Compose file").fill(NOTES)
    press(page, "Show the plan")
    expect(page.locator("#error")).to_contain_text("set it in .env", **WAIT)
    assert_fits(page, "variables")
    page.get_by_label("GREETING").fill("good-morning")
    press(page, "Show the plan")
    page.wait_for_selector(".plan")
    assert "good-morning" not in page.content()
    assert_fits(page, "variables-plan")
    press(page, "Deploy")
    expect(page.locator("#job")).to_contain_text("Done", **WAIT)
    return page


def press(page: Page, button: str, row: str = "", note: str = "") -> None:
    """Press a button, in the table row with the text `row`, and wait for the note about its outcome."""
    (page.locator("tr", has_text=row) if row else page).get_by_role("button", name=button, exact=True).click()
    if note:
        expect(page.locator("#notes")).to_contain_text(note, **WAIT)


def assert_fits(page: Page, name: str) -> None:
    page.wait_for_load_state()
    for width in (390, 1440):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.evaluate("document.documentElement.scrollWidth") <= width, name


def add_target(page: Page, name: str, url: str, login: dict[str, str], outcome: str = "the leader can use it") -> None:
    page.goto("/resources/backups")
    page.get_by_text("New target").click()
    if login:
        page.get_by_text("Login for SFTP or S3").click()
    passwords = dict.fromkeys(("Password", "The same again"), servers.PASSWORD)
    for label, text in ({"Name": name, "Location": url} | passwords | login).items():
        page.locator("#add-target").get_by_label(label).first.fill(text)
    page.get_by_label("I have a copy of the password").check()
    assert_fits(page, f"target-{name}")
    press(page, "Add the target", note=outcome)
    assert servers.PASSWORD not in page.content()


def back_up_and_restore(lab: Lab, page: Page, target: str) -> None:
    """Give the volume a plan, restore a backup into a new volume, and take the plan away."""
    page.goto("/resources/backups")
    page.wait_for_selector(f"[action='/backup-targets/{target}/test']", state="attached")
    page.goto("/resources/volumes")
    expect(page.locator("tr", has_text="notes_data")).to_contain_text("no backup plan", **WAIT)
    assert_fits(page, "volumes")
    page.get_by_role("link", name="Plan backups").click()
    page.get_by_label("Target").select_option(target)
    press(page, "Add the plan", note="has a plan")
    assert_fits(page, "plans")
    plans = page.url
    page.goto("/resources/backups")
    row = page.locator("tr", has_text="notes_data").filter(has=page.get_by_role("cell", name=target, exact=True))
    row.get_by_role("button", name="Back up now").click()
    expect(row.locator(".state.ok")).to_be_visible(**WAIT)
    assert_fits(page, "backups")
    row.get_by_role("link", name="notes_data").click()
    page.get_by_role("link", name="Restore").click()
    page.get_by_label("Name of the new volume").fill(f"from_{target}")
    press(page, "Restore")
    expect(page.locator(".job").first).to_contain_text(f"Volume from_{target} is restored", **WAIT)
    assert (lab.nodes["m1"].disk / f"flota/volumes/from_{target}/_data/page").read_text() == "good-morning\n"
    page.goto(plans)
    press(page, "Remove")
    press(page, "Remove the plan", note="no longer backed up")


def test_a_notifier_is_added_and_delivers(lab: Lab, admin: Page) -> None:
    with webhook.receiver(lab.nodes["m1"]) as (url, messages):
        admin.goto("/notifications")
        admin.get_by_text("New notifier").click()
        admin.get_by_label("URL", exact=True).fill(url.replace("json", "nothing"))
        press(admin, "Add the notifier")
        expect(admin.locator("#add-notifier [role=alert]")).to_contain_text("URL", **WAIT)
        assert_fits(admin, "notifier")
        admin.get_by_label("URL", exact=True).fill(url)
        press(admin, "Add the notifier", note="is added")
        press(admin, "Send a test", note="was delivered")
        wait_until(lambda: messages, "the test message")
        assert "t0ken" not in admin.content()
        assert_fits(admin, "notifiers")
        press(admin, "Remove", row="json")
        press(admin, "Yes", note="is removed")


def test_a_backup_in_a_directory_is_restored(lab: Lab, admin: Page, tmp_path: Path) -> None:
    add_target(admin, "nas", str(tmp_path), {})
    back_up_and_restore(lab, admin, "nas")


def test_a_stack_follows_a_repository_for_a_colleague_with_a_quota(
    lab: Lab, browser: Browser, admin: Page, tmp_path: Path
) -> None:
    m1, repository = lab.nodes["m1"], Repository(tmp_path / "wiki")
    first = repository.commit({"compose.yml": WIKI, "Dockerfile": "FROM busybox:latest\n", "pages/index": "hello"})
    m1.exec(["git", "daemon", "--detach", "--export-all", f"--listen={m1.address}", f"--base-path={tmp_path}"])

    def show_plan(name: str) -> None:
        admin.goto("/stacks")
        assert_fits(admin, "stacks")
        admin.get_by_role("link", name="Follow a repository").click()
        admin.get_by_text("More settings").click()
        admin.get_by_label("Name of the stack").fill(name)
        admin.get_by_role("textbox", name="Repository").fill(f"git://{m1.address}/wiki")
        assert_fits(admin, "follow")
        press(admin, "Show the plan")
        expect(admin.locator(".question")).to_contain_text(f"create service {name}_web", **WAIT)

    show_plan("notes")
    expect(admin.locator(".question")).to_contain_text("a stack called notes exists already")
    assert_fits(admin, "follow-plan")
    show_plan("wiki")
    assert "wiki" not in m1.flota("image", "ls"), "a plan builds nothing"
    press(admin, "Follow", note="follows branch main")
    expect(admin.locator("#git")).to_contain_text(f"commit {first[:7]}", **WAIT)
    assert_fits(admin, "followed")

    admin.goto("/users")
    form = admin.get_by_role("form", name="Invite a user")
    form.get_by_label("Role").select_option("operator")
    for label, text in {"Name": "olga", "Stacks": "wiki", "CPU quota": "0.5", "Memory quota": "64M"}.items():
        form.get_by_label(label).fill(text)
    press(admin, "Invite")
    olga = team.enter(browser, admin.locator("#link").inner_text())
    admin.goto("/users")
    row = admin.locator("tr", has_text="olga")
    expect(row).to_contain_text("0.1 of 0.5")
    row.get_by_text("Change", exact=True).click()
    assert_fits(admin, "users")
    row.get_by_label("Role").select_option("viewer")
    press(admin, "Save", row="olga")
    expect(admin.locator(".question")).to_contain_text("olga gains the logs of every stack", **WAIT)
    assert_fits(admin, "role")

    olga.goto("/follow?name=notes")
    olga.get_by_role("textbox", name="Repository").fill(f"git://{m1.address}/wiki")
    press(olga, "Show the plan", note="may")
    olga.goto("/stacks/wiki")
    press(olga, "Stop following")
    press(olga, "Yes", note="no longer follows")
    olga.goto("/services/wiki_web")
    olga.get_by_label("Replicas", exact=True).fill("6")
    press(olga, "Scale", note="quota")


@pytest.mark.needs("sshd", "ssh")
def test_a_backup_by_sftp_is_restored(lab: Lab, admin: Page, tmp_path: Path) -> None:
    with servers.sshd(lab.nodes["m1"], tmp_path) as url:
        login = {"private key": (tmp_path / "user").read_text(), "Server keys": (tmp_path / "host.pub").read_text()}
        add_target(admin, "sftp", url, login)
        back_up_and_restore(lab, admin, "sftp")


@pytest.mark.needs("rclone")
def test_a_backup_in_s3_is_restored(lab: Lab, admin: Page, tmp_path: Path) -> None:
    with servers.s3(lab.nodes["m1"], tmp_path) as url:
        add_target(admin, "denied", url, {"access key ID": "backup", "secret access key": "wrong"}, "403")
        add_target(admin, "s3", url, {"access key ID": "backup", "secret access key": "s3cret-s3cret"})
        back_up_and_restore(lab, admin, "s3")
