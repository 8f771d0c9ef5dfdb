"""Fixtures: the real dashboard server and control API, with simulated agents."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import pytest
from aiohttp.test_utils import TestServer
from jinja2 import Undefined

from flota.dashboard.access.rights import Rights
from flota.dashboard.rendering.actions import JOBS
from flota.dashboard.rendering.pages import CLUSTER, environment
from flota.dashboard.serving import VISITORS, make_app
from flota.terminal.session import Session
from flota.v1.control_pb2 import CreateServiceRequest
from flota.v1.specs_pb2 import ServiceSpec
from tests.addresses import free_address
from tests.unit.cli.daemon import Daemon
from tests.unit.dashboard.forms import Forms, confirmation

NODES = ("w1", "w2")


def only_text(value: object) -> object:
    """Fail a page that prints the repr of a tuple or a message, or a record in the command line's words."""
    assert isinstance(value, str | int | float | Undefined | Rights), f"a template prints {value!r}"
    assert not re.search(r"\b(Diagnostic\(text|Step\(words)=", str(value)), f"a template prints {value}"
    return value


environment().finalize = only_text


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    with Daemon(tmp_path) as daemon:
        daemon.begin()
        for name in NODES:
            daemon.run(daemon.cluster.add_node(name))
        daemon.work()
        yield daemon


class Site:
    """A dashboard client that acts as a browser logged in through the one-time link."""

    def __init__(self, server: TestServer, daemon: Daemon, client: aiohttp.ClientSession) -> None:
        self.server = server
        self.daemon = daemon
        self.client = client
        self.cluster = server.app[CLUSTER]
        self.csrf = ""

    def url(self, path: str) -> str:
        return str(self.server.make_url(path))

    async def enter(self) -> None:
        async with self.client.get(self.url(f"/enter/{self.server.app[VISITORS].new_link()}")) as answer:
            assert answer.status == 200
        async for _ in self.cluster.changes(10):
            if not self.cluster.stale_reason:
                break
        self.csrf = re.findall(r'name="csrf" value="([^"]+)"', await self.get("/"))[0]

    async def get(self, path: str, status: int = 200) -> str:
        async with self.client.get(self.url(path)) as answer:
            text = await answer.text()
            assert answer.status == status, text
            return text

    async def shows(self, path: str, pattern: str) -> str:
        """Wait until the page matches the pattern, and return it."""
        deadline = time.monotonic() + 30
        async for _ in self.cluster.changes(1):
            if re.search(pattern, page := await self.get(path)):
                break
            assert time.monotonic() < deadline, page
        return page

    async def events(self, path: str) -> AsyncIterator[tuple[str, Any]]:
        """Open the stream of a page or a log, and yield its events with their data."""
        async with self.client.ws_connect(self.url(path)) as socket:
            async for message in socket:
                yield tuple(message.json())

    async def post(self, path: str, **fields: str) -> str:
        """Submit a form and return the resulting page."""
        async with self.client.post(self.url(path), data={"csrf": self.csrf, "back": "/", **fields}) as answer:
            assert answer.status == 200, await answer.text()
            return await answer.text()

    async def press(self, path: str, button: str, **typed: str) -> str:
        """Wait until the page has the button, submit its form as a browser would, and return the resulting page."""
        async with asyncio.timeout(60):
            async for _ in self.cluster.changes(1):
                if form := Forms(await self.get(path)).by_button.get(button):
                    break
        action, fields = form
        assert {"csrf", *typed} <= fields.keys()
        return await self.post(action, **(fields | typed))

    async def confirm(self, page: str) -> str:
        """Answer a page that asks before an action, and return the resulting page."""
        action, fields = confirmation(page)
        return await self.post(action, **fields)

    async def deploy(self, text: str, *, fails: bool = False, **fields: str) -> str:
        """Plan and deploy `text` as the stack shop, and wait for completion. Return the plan page."""
        page = await self.post("/plan", name="shop", text=text, **fields)
        (plan,) = re.findall(r'name="plan" value="(\w+)"', page) or [page]
        assert "is being deployed" in await self.post("/deploy", name="shop", text=text, plan=plan, **fields)
        job = self.server.app[JOBS].of("stack shop")
        await job.task
        assert (job.lines[-1] != ("ok", "Done")) == fails, job.lines
        return page

    async def create(self, name: str, image: str = "web:1", replicas: int = 2) -> None:
        """Create a service and wait until the dashboard sees its tasks running."""
        spec = ServiceSpec()
        spec.annotations.name = name
        spec.task.container.image = image
        spec.task.container.args.append("<script>alert(1)</script>")
        spec.replicated.replicas = replicas
        await self.cluster.session.control.CreateService(CreateServiceRequest(spec=spec))
        await self.until(lambda: self.running(name) == replicas)

    def running(self, name: str) -> int:
        return sum(
            task.service_annotations.name == name and task.status.state == 512 and task.desired_state == 512
            for task in self.cluster.tables.tasks.values()
        )

    async def until(self, condition) -> None:
        """Wait until the condition is true, checking it after each update of the dashboard's state."""
        async for _ in self.cluster.changes(10):
            if condition():
                return


def fail_with(monkeypatch: pytest.MonkeyPatch, site: Site, call: str, code: grpc.StatusCode) -> None:
    """Make a call of the dashboard fail."""

    async def fail(_: object) -> None:
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "it has failed")

    monkeypatch.setattr(site.cluster.session.control, call, fail)


@pytest.fixture
async def site(daemon: Daemon) -> AsyncIterator[Site]:
    async with open_site(daemon) as opened:
        yield opened


@asynccontextmanager
async def open_site(daemon: Daemon) -> AsyncIterator[Site]:
    session = Session(daemon.host)
    port = int(free_address().rpartition(":")[2])
    server = TestServer(make_app(session, port), host="127.0.0.1", port=port)
    await server.start_server()
    try:
        async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as client:
            made = Site(server, daemon, client)
            await made.enter()
            yield made
    finally:
        await server.close()
        await session.close()
