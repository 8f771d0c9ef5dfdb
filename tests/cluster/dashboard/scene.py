"""A dashboard with something to show: an application on a lab, the server beside it, Debian's Chromium before it."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from playwright.sync_api import Browser, ConsoleMessage, Page, sync_playwright

from flota.lab import Lab
from tests.needs import require

SHOP = """name: shop
services:
  # Only the front has a port.
  web:
    image: busybox:latest
    stop_grace_period: 1s
    command: ["sh", "-c", "httpd -h /bin; while :; do echo GET /cart 200 $$((RANDOM % 90)) ms; sleep 0.7; done"]
    ports: ["8080:80"]
    deploy:
      replicas: 6
      update_config: {delay: 2s, order: start-first, monitor: 1s}
      resources: {limits: {memory: 64M}}
  api:
    image: busybox:latest
    stop_grace_period: 1s
    command: ["sh", "-c", "while :; do echo order accepted; echo slow query >&2; sleep 1.1; done"]
    secrets: [api-key]
    configs: [settings]
    networks: [default, backend]
    deploy: {replicas: 5}
  db:
    image: busybox:latest
    stop_grace_period: 1s
    command: sleep 100000
    volumes: [data:/var/lib/db]
    networks: [backend]
    deploy: {placement: {constraints: [node.role == worker]}}
  mail:
    image: busybox:latest
    stop_grace_period: 1s
    command: [sh, -c, "while :; do echo '<img src=x onerror=alert(1)> sent'; sleep 1; done"]
    deploy: {replicas: 2}
networks: {backend: {}}
volumes: {data: {}}
secrets: {api-key: {file: ./key}}
configs: {settings: {content: "currency=EUR"}}
"""
_FAINT = (Path(__file__).parent / "faint.js").read_text()
Theme = Literal["light", "dark"]
# Chromium looks for nothing outside: there is nothing to reach.
_ARGUMENTS = ("--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync")


def flota_at(host: str) -> Callable[..., None]:
    """The command line of this machine, speaking to a node."""
    environment = {**os.environ, "FLOTA_HOST": host}

    def run(*arguments: str) -> None:
        command = [sys.executable, "-m", "flota.cli", *arguments]
        subprocess.run(command, env=environment, check=True, timeout=60, stdout=subprocess.DEVNULL)

    return run


def deploy(lab: Lab, folder: Path, *, small: bool = False) -> None:
    """The application, if `small` with single replicas, and a service on every node."""
    (folder / "key").write_text("f0e1d2c3\n")
    (folder / "compose.yml").write_text(re.sub(r"replicas: \d+", "replicas: 1", SHOP) if small else SHOP)
    flota = flota_at(lab.nodes["m1"].host)
    flota("stack", "deploy", "--detach", "-c", str(folder / "compose.yml"), "shop")
    flota("service", "create", "--detach", "--name", "watcher", "--mode", "global", "busybox:latest", "sleep", "100000")


@contextmanager
def dashboard(host: str, **environment: str) -> Iterator[str]:
    """`flota dashboard`; gives its one-time link."""
    command = [sys.executable, "-m", "flota.cli", "-H", host, "dashboard", "--no-browser"]
    cache = tempfile.TemporaryDirectory()
    variables = {**os.environ, "XDG_CACHE_HOME": cache.name, **environment}
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, text=True, env=variables)
    assert process.stdout is not None
    try:
        line = process.stdout.readline()
        link = re.search(r"http://\S+", line)
        assert link is not None, f"no link: {line!r}"
        yield link[0]
    finally:
        process.terminate()
        process.wait(20)
        process.stdout.close()
        cache.cleanup()


@contextmanager
def chromium(*arguments: str) -> Iterator[Browser]:
    """Debian's, without a window."""
    require("chromium")
    path = Path(__file__).with_name("steady_chromium.py")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=(*_ARGUMENTS, *arguments))
        try:
            yield browser
        finally:
            browser.close()


def new_page(browser: Browser, base: str, *, theme: Theme = "light", width: int = 1440, height: int = 900) -> Page:
    """The page of a new browser, and the errors of its console in `page.errors`."""
    context = browser.new_context(
        base_url=base,
        # It has no root of the lab; team.ask verifies the certificates.
        ignore_https_errors=True,
        viewport={"width": width, "height": height},
        color_scheme=theme,
        reduced_motion="reduce",
    )
    context.set_default_timeout(60_000)
    page = context.new_page()
    errors: list[str] = []
    page.errors = errors  # type: ignore[attr-defined]

    def note(said: ConsoleMessage) -> None:
        if said.type in ("error", "warning"):
            errors.append(f"{said.text} ({said.location['url']})")

    page.on("console", note)
    page.on("pageerror", lambda error: errors.append(str(error)))
    return page


def check_legible(page: Page) -> None:
    """Every text has enough contrast, and nothing is wider than the window."""
    assert page.evaluate(_FAINT) == [], page.url
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{page.url} is too wide"


def visit(browser: Browser, link: str, **style: Any) -> Page:
    """A page that came in by the one-time link."""
    page = new_page(browser, link.partition("/enter")[0], **style)
    page.goto(link)
    page.wait_for_selector(".summary")
    return page
