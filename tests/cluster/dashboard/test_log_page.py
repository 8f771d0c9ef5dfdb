"""The log page's script in Chromium, against the real dashboard and a leader whose logs the test writes."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from flota.v1.logs_pb2 import LogMessage, SubscribeLogsMessage
from tests.cluster.dashboard.scene import chromium, dashboard, new_page
from tests.unit.cli.daemon import Daemon

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow]

TIMEOUT = 60_000
COUNT_ROWS_OF_A_FRAME = """() => {
    window.mostRows = 0;
    const count = (changes) => changes.reduce((sum, change) => sum + change.addedNodes.length, 0);
    new MutationObserver((changes) => { mostRows = Math.max(mostRows, count(changes)); })
        .observe(document.querySelector("#lines"), { childList: true });
}"""


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    with Daemon(tmp_path) as daemon:
        daemon.begin()
        yield daemon


def batch(*texts: str) -> SubscribeLogsMessage:
    context = {"task_id": "t1", "service_name": "web", "slot": 1}
    return SubscribeLogsMessage(messages=[LogMessage(context=context, data=f"{text}\n".encode()) for text in texts])


def test_the_log_page_says_what_it_has_found_and_what_it_leaves_out(daemon: Daemon) -> None:
    with dashboard(daemon.host) as link, chromium() as browser:
        page = new_page(browser, link.partition("/enter")[0])
        page.goto(link)
        search_without_a_match(page, daemon)
        show_a_prompt(page, daemon)
        show_a_long_log(page, daemon)
        assert page.errors == []


def test_open_tabs_and_the_back_button_leave_every_page_reachable(daemon: Daemon) -> None:
    with dashboard(daemon.host) as link, chromium() as browser:
        page = new_page(browser, link.partition("/enter")[0])
        page.goto(link)
        daemon.logs.answers = [[batch("one")] for _ in range(6)]
        # The tabs of a headless browser are all visible, as windows side by side are.
        for _ in range(6):
            tab = page.context.new_page()
            tab.goto("/logs?name=web")
            expect(tab.locator("#lines li > span")).to_have_text(["one"], timeout=TIMEOUT)
        page.goto("/nodes/m1")
        page.get_by_role("button", name="Drain").click()
        page.wait_for_selector("#question")
        page.get_by_role("button", name="Drain").click()
        expect(page.locator("#notes")).to_contain_text("m1 is drained", timeout=TIMEOUT)
        page.go_back()
        expect(page.locator("h1")).to_contain_text("m1")
        assert page.errors == []

        page.goto("/new-stack?name=shop")
        page.context.clear_cookies()
        page.get_by_role("button", name="Show the plan").click()
        expect(page.get_by_label("Your text, to copy")).to_be_visible(timeout=TIMEOUT)
        page.goto("/nodes")
        assert page.go_back().request.method == "GET"


def search_without_a_match(page: Page, daemon: Daemon) -> None:
    lost = SubscribeLogsMessage(warnings=["node w1 is down"], progress={"warnings": ["node w1 is down"]})
    daemon.logs.answers = [[batch(*"x" * 100)], [lost], [lost, SubscribeLogsMessage(progress={"caught_up": True})]]
    page.goto("/logs?name=web")
    expect(page.locator("#older")).to_contain_text("Only each task\u2019s last 100 lines", timeout=TIMEOUT)
    page.get_by_label("Search in the logs").fill("(nowhere")
    expect(page.locator("#missing")).to_have_text("node w1 is down", timeout=TIMEOUT)
    expect(page.locator("#told")).to_contain_text("Searching for")
    page.reload()
    expect(page.locator("#told")).to_have_text("No line contains “(nowhere”.", timeout=TIMEOUT)
    expect(page.locator("#missing")).to_be_empty()
    expect(page.locator("#older")).to_be_hidden()


def show_a_prompt(page: Page, daemon: Daemon) -> None:
    prompt = SubscribeLogsMessage(messages=[LogMessage(context={"task_id": "t2"}, data=b"Password:", preview=True)])
    daemon.logs.answers = [[batch("one"), prompt, batch("two")]]
    page.goto("/logs?name=web")
    expect(page.locator("#lines li > span")).to_have_text(["one", "two", "Password:"], timeout=TIMEOUT)


def show_a_long_log(page: Page, daemon: Daemon) -> None:
    daemon.logs.answers = [[batch(*(f"Ärger {number}" for number in range(19_999)), "x" * 4001)]]
    page.evaluate(COUNT_ROWS_OF_A_FRAME)
    page.get_by_label("Search in the logs").fill("ärger")
    expect(page.locator("#lines .cut")).to_contain_text("1 more character", timeout=TIMEOUT)
    expect(page.locator("#lines li > span").first).to_have_text("Ärger 15000")
    expect(page.locator("#lines mark").first).to_have_text("Ärger")
    expect(page.locator("#older")).to_contain_text("15,000 older lines left out")
    assert 0 < page.evaluate("() => mostRows") <= 500
