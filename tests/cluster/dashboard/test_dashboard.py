"""Dashboard workflows, driven by clicks and keys in a real browser against a real swarm.

All tests share one lab, so each must leave the services and nodes usable. No test may leave an error or warning on the
browser's console.
"""

import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from flota.lab import Lab
from tests.cluster.dashboard import team
from tests.cluster.dashboard.scene import check_legible, chromium, dashboard, deploy, visit
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.xdist_group("browser")
expect.set_options(timeout=60_000)
HELD_AT_ITS_CANARY = """
x-app: &app
  image: busybox:latest
  init: true
  command: httpd -f -p 80
  environment: {{V: "{version}"}}
  deploy: {{update_config: {{monitor: 0s}}, rollback_config: {{monitor: 0s}}}}
services:
  web: {{<<: *app, x-flota: {{routes: ["gated.test,plain"], canary: "10%:1s"}}}}
  worker: *app
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with team.lab_with_doors(managers=1, workers=1) as lab:
        deploy(lab, tmp_path_factory.mktemp("shop"))
        yield lab


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def first_page(lab: Lab, browser: Browser) -> Iterator[Page]:
    with dashboard(lab.nodes["m1"].host) as link:
        yield visit(browser, link)


@pytest.fixture
def page(first_page: Page) -> Iterator[Page]:
    """A page on the overview. The test fails if the console logs an error or warning."""
    first_page.goto("/")
    yield first_page
    errors = first_page.errors  # type: ignore[attr-defined]
    told, errors[:] = list(errors), []
    assert told == []


def test_logs_of_all_nodes_are_streamed_and_searchable(page: Page) -> None:
    page.keyboard.press("/")
    page.keyboard.type("shop_web")
    expect(page.locator("#found [aria-selected=true]")).to_contain_text("shop_web")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="Logs").click()
    lines = page.locator("#lines li")
    expect(lines.first).to_contain_text("GET /cart")
    # Playwright polls a bare expression with eval, which the page's content security policy forbids.
    page.wait_for_function(
        "() => new Set([...document.querySelectorAll('#lines b')].map((who) => who.textContent)).size == 6"
    )
    page.get_by_label("Search in the logs").fill("cart 200")
    expect(page.locator("#lines mark").first).to_have_text("cart 200")
    page.get_by_role("link", name="Stacks and removed services").click()
    expect(page.get_by_label("Stack or service")).to_have_value("shop")
    page.get_by_label("Search in the logs").fill("ONERROR")
    expect(page.locator("#lines mark").first).to_have_text("onerror")
    page.goto("/services/shop_mail/logs")
    expect(lines.first).to_contain_text("<img src=x onerror=alert(1)> sent")


def test_a_chart_explains_why_a_task_is_pending(page: Page) -> None:
    page.keyboard.press("g")
    page.keyboard.press("t")
    page.get_by_role("link", name="New stack").click()
    page.locator("input[name=name]").fill("lost")
    page.get_by_label("Compose file").fill(
        "services:\n  it:\n    image: busybox:latest\n"
        "    deploy: {placement: {constraints: [node.labels.gpu == yes]}}\n"
    )
    page.get_by_role("button", name="Show the plan").click()
    expect(page.locator(".step.create").first).to_contain_text("lost_default")
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator(".job")).to_contain_text("Creating service lost_it")
    page.goto("/")
    page.locator(".alerts a", has_text="lost_it").click()
    page.get_by_role("link", name="Why?").click()
    expect(page.locator(".question").first).to_contain_text("No node would take it")
    expect(page.locator(".matrix .no").first).to_contain_text("gpu")
    page.goto("/stacks/lost")
    page.get_by_text("Remove this stack").click()
    page.get_by_label("Type lost to remove").fill("lost")
    page.get_by_role("button", name="Remove").click()
    expect(page.get_by_text("lost_it")).to_have_count(0)


def test_editing_a_stack_shows_the_plan_before_deploying(page: Page) -> None:
    page.goto("/stacks/shop")
    page.get_by_role("link", name="Edit").click()
    text = page.get_by_label("Compose file")
    text.fill(re.sub(r"(mail:.*?replicas: )2", r"\g<1>3", text.input_value(), flags=re.DOTALL))
    assert page.locator("#colours div").all_text_contents() == text.input_value().split("\n")
    expect(page.locator("#colours .comment")).to_have_text("# Only the front has a port.")
    text.press("Control+Enter")
    step = page.locator(".step.change")
    expect(step).to_have_count(1)
    expect(step).to_contain_text("shop_mail")
    expect(step.locator("ins")).to_have_text("3")
    page.get_by_role("button", name="Deploy").click()
    expect(page.locator(".job")).to_contain_text("Done")
    expect(
        page.locator(".list", has_text="shop_mail").locator("li", has_text="shop_mail").locator(".cell.ok")
    ).to_have_count(3)


@pytest.mark.slow
def test_a_held_release_is_aborted_and_promoted(page: Page, lab: Lab, tmp_path: Path) -> None:
    def deploy_version(version: int) -> None:
        (file := tmp_path / "compose.yml").write_text(HELD_AT_ITS_CANARY.format(version=version))
        m1.flota("stack", "deploy", "-c", str(file), "gated", check=version == 1)
        page.goto("/stacks/gated")

    def until_both_run(version: int) -> None:
        def versions() -> list[str]:
            return [m1.flota("exec", name, "sh", "-c", "echo $V", check=False).strip() for name in names]

        names = ("gated_web", "gated_worker")
        wait_until(lambda: versions() == [str(version)] * 2, f"both services run version {version}", 120)

    m1, panel = lab.nodes["m1"], page.locator("#release")
    deploy_version(1)
    deploy_version(2)
    expect(panel).to_contain_text("too few requests")
    panel.get_by_role("button", name="Abort").click()
    page.get_by_role("button", name="Yes").click()
    expect(page.locator(".job")).to_contain_text("Done")
    until_both_run(1)

    deploy_version(3)
    panel.get_by_role("button", name="Promote").click()
    page.get_by_role("button", name="Yes").click()
    until_both_run(3)
    expect(panel).to_have_count(0)
    m1.flota("stack", "rm", "gated")


def test_a_shell_in_a_task(page: Page) -> None:
    page.goto("/services/shop_db")
    page.get_by_role("link", name="Shell").click()
    expect(page.locator(".xterm-rows")).to_contain_text("#")
    page.keyboard.type("echo $((40 + 2)) in $(hostname)\n")
    expect(page.locator(".xterm-rows")).to_contain_text("42 in")
    page.keyboard.type("exit\n")
    expect(page.locator("#ended")).to_have_text("The shell has ended with status 0.")


def test_usage_charts_of_service_task_and_node(page: Page) -> None:
    for path in ("/", "/services/shop_web", "/nodes/w1"):
        page.goto(path)
        expect(page.locator(".plot .line").first).to_have_attribute("d", re.compile("L"))
    page.goto("/services/shop_web")
    page.locator("tbody").get_by_role("link", name="shop_web.1").click()
    expect(page.locator(".plot b").first).to_contain_text("%")


def test_the_form_updates_a_service_and_the_stack_editor_warns_of_the_drift(page: Page, lab: Lab) -> None:
    m1 = lab.nodes["m1"]
    assert m1.exec(["flota", "run", "shop_mail", "false"], check=False).returncode == 1
    page.goto("/services/shop_mail")
    expect(page.locator("#crash")).to_have_count(0)
    page.get_by_role("link", name="Change").click()
    page.get_by_label("Variables").fill("GREETING=<b>a=b</b>")
    page.get_by_label("Memory limit").fill("48m")
    page.get_by_role("button", name="Show the differences").click()
    expect(page.locator(".plan")).to_contain_text("<b>a=b</b>")
    page.get_by_role("button", name="Update shop_mail").click()
    expect(page.locator(".facts")).to_contain_text("memory")
    greeting = ("exec", "shop_mail.1", "sh", "-c", "echo $GREETING")
    wait_until(lambda: m1.flota(*greeting, check=False).strip() == "<b>a=b</b>", "a task has the variable")
    page.goto("/stacks/shop/edit")
    expect(page.locator(".warning")).to_contain_text("differs from this file in shop_mail.")


@pytest.mark.slow
def test_live_updates_keep_form_input_and_pending_confirmations(page: Page, lab: Lab) -> None:
    m1 = lab.nodes["m1"]
    for key, path in (("s", "/services"), ("n", "/nodes")):
        page.keyboard.press("g")
        page.keyboard.press(key)
        page.wait_for_url(path)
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
    page.goto("/")
    m1.flota("service", "rm", "idle")


def test_resource_pages_list_the_services_that_use_each_resource(page: Page) -> None:
    page.keyboard.press("g")
    page.keyboard.press("r")
    for kind, name, user in (
        ("Networks", "shop_backend", "shop_db"),
        ("Secrets", "shop_api-key", "shop_api"),
        ("Configs", "shop_settings", "shop_api"),
        ("Volumes", "shop_data", "shop_db"),
    ):
        page.get_by_role("navigation", name="Kinds").get_by_role("link", name=kind).click()
        expect(page.locator("tr", has_text=name).first).to_contain_text(user)


def test_all_pages_are_legible(page: Page) -> None:
    for path in ("/", "/services", "/services/shop_web", "/services/shop_web/logs", "/services/shop_web/placement",
                 "/services/shop_mail/revisions", "/stacks", "/stacks/shop", "/stacks/shop/edit", "/nodes",
                 "/services/shop_web/change",
                 "/nodes/w1", "/resources/networks", "/resources/secrets", "/users", "/audit"):  # fmt: skip
        page.goto(path)
        for width, theme in product((375, 1440), ("light", "dark")):
            page.set_viewport_size({"width": width, "height": 900})
            page.emulate_media(color_scheme=theme)
            check_legible(page)
