"""Take the screenshots of docs/reference/dashboard.md in a dedicated lab. Run by `make screenshots`."""

import base64
import random
import re
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Browser, Page, expect

from flota.lab import Lab
from tests.cluster.dashboard import team, wiki
from tests.cluster.dashboard.scene import chromium, dashboard, deploy, visit
from tests.cluster.waiting import wait_until

# Chromium converts the PNG to WebP, which is a third of the size.
_WEBP = """async (data) => {
  const image = await createImageBitmap(await (await fetch(data)).blob());
  const canvas = new OffscreenCanvas(image.width, image.height);
  canvas.getContext("2d").drawImage(image, 0, 0);
  const bytes = new Uint8Array(await (await canvas.convertToBlob({ type: "image/webp", quality: 0.86 })).arrayBuffer());
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}"""


def take(page: Page, browser: Browser, path: Path) -> None:
    """Save a screenshot of the page as WebP."""
    data = base64.b64encode(page.screenshot()).decode()
    converter = browser.new_page()
    converter.goto("about:blank")
    path.write_bytes(base64.b64decode(converter.evaluate(_WEBP, f"data:image/png;base64,{data}")))
    converter.close()
    print(f"{path}: {path.stat().st_size // 1000} kB")


def screenshots(page: Page, browser: Browser, folder: Path) -> None:
    """Take the screenshots of the shop's overview, update and plan."""
    folder.mkdir(parents=True, exist_ok=True)
    page.goto("/")
    expect(page.locator(".summary")).to_contain_text("Everything runs", timeout=60_000)
    expect(page.locator(".plot .line").first).to_have_attribute("d", re.compile("(L.*){6}"), timeout=60_000)
    take(page, browser, folder / "overview.webp")
    page.goto("/services/shop_web")
    page.get_by_role("button", name="Restart").click()
    page.get_by_role("button", name="Yes").click()
    expect(page.locator("#notes")).to_contain_text("are replaced")
    page.goto("/")
    expect(page.locator(".cell.new").nth(2)).to_be_attached(timeout=60_000)
    page.emulate_media(color_scheme="dark")
    take(page, browser, folder / "update.webp")
    page.emulate_media(color_scheme="light")
    page.goto("/stacks/shop/edit")
    text = page.get_by_label("Compose file")
    text.fill(text.input_value().replace("replicas: 5", "replicas: 8").replace("currency=EUR", "currency=CHF"))
    text.press("Control+Enter")
    page.wait_for_selector(".plan")
    take(page, browser, folder / "plan.webp")


def team_screenshots(lab: Lab, root: str, browser: Browser, folder: Path) -> None:
    """Take the screenshots of the dashboard as served at its route."""
    operator = team.enter(browser, team.invite(lab, "ben", "--role=operator", "--stack=shop"), height=860)
    expect(operator.locator(".own")).to_contain_text("shop_site", timeout=60_000)
    expect(operator.locator(".summary")).to_contain_text("Everything runs", timeout=60_000)
    take(operator, browser, folder / "operator.webp")
    admin = team.enter(browser, team.invite(lab, "ann", "--role=admin"), height=1000)
    admin.goto("/services/shop_site")

    def has_traffic() -> bool:
        for _ in range(random.randint(1, 9)):
            team.ask(lab, root, team.SITE)
        admin.wait_for_timeout(500)
        lines = admin.locator(".plot", has_text="Latency").locator(".line")
        return lines.count() > 0 and lines.get_attribute("d").count("L") >= 5

    wait_until(has_traffic, "the charts have requests")
    take(admin, browser, folder / "service.webp")
    admin.set_viewport_size({"width": 1440, "height": 560})
    team.invite(lab, "cleo", "--role=viewer")
    admin.goto("/users")
    take(admin, browser, folder / "users.webp")
    admin.goto("/services/shop_site/change")
    admin.get_by_label("Variables").fill("CURRENCY=CHF\nDB_PASSWORD=hush")
    admin.get_by_label("Memory limit").fill("128m")
    admin.get_by_role("button", name="Show the differences").click()
    admin.wait_for_selector(".plan")
    admin.set_viewport_size({"width": 1440, "height": 680})
    take(admin, browser, folder / "change.webp")
    admin.goto("/audit")
    take(admin, browser, folder / "audit.webp")
    admin.set_viewport_size({"width": 1440, "height": 700})
    script = "echo 'listening on :8000'; echo 'cannot connect to db:5432: connection refused' >&2; exit 3"
    lab.nodes["m1"].flota("service", "create", "-d", "--name=billing", "busybox:latest", "sh", "-c", script)
    admin.goto("/")
    admin.locator("#problems p a", has_text="billing").first.click()
    admin.wait_for_selector("#crash pre")
    take(admin, browser, folder / "crash.webp")


def wiki_screenshots(lab: Lab, browser: Browser, scratch: Path, folder: Path) -> None:
    """Take the screenshots of scheduled runs and of a volume whose node is unreachable."""
    m1 = lab.nodes["m1"]
    wiki.follow(lab, scratch)
    m1.flota("volume", "backup", "create", "wiki_data")
    for _ in range(3):
        m1.flota("service", "run", "wiki_export", check=False)
    page = team.enter(browser, team.invite(lab, "dan", "--role=operator", "--stack=wiki"), height=530)
    page.goto("/services/wiki_export")
    expect(page.locator("#runs .state.ok")).to_have_count(2, timeout=60_000)
    take(page, browser, folder / "runs.webp")
    page.set_viewport_size({"width": 1440, "height": 1070})
    page.goto("/services/wiki_db")
    expect(page.locator(".facts")).to_contain_text("copy on", timeout=60_000)
    lab.kill(page.locator("#tasks [data-label=Node]").inner_text())
    expect(page.locator("#tasks")).to_contain_text("only writer", timeout=60_000)
    take(page, browser, folder / "silent.webp")
    admin = team.enter(browser, team.invite(lab, "eve", "--role=admin"), height=1100)
    expect(admin.locator(".consequences", has_text="wiki_db")).to_contain_text("is down", timeout=60_000)
    take(admin, browser, folder / "problems.webp")
    admin.set_viewport_size({"width": 1440, "height": 560})
    admin.goto("/resources/volumes")
    expect(admin.get_by_role("link", name="Promote a copy")).to_be_visible(timeout=60_000)
    take(admin, browser, folder / "volumes.webp")


def main(folder: Path) -> None:
    """Take all screenshots."""
    with tempfile.TemporaryDirectory() as scratch, team.lab_with_doors(managers=3, workers=2) as lab:
        deploy(lab, Path(scratch))
        root = team.give_route(lab)
        with dashboard(lab.nodes["m1"].host) as link, chromium(*team.resolving(lab, "m1")) as browser:
            screenshots(visit(browser, link, height=860), browser, folder)
            team.add_site(lab)
            team_screenshots(lab, root, browser, folder)
            wiki_screenshots(lab, browser, Path(scratch), folder)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
