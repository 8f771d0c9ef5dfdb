"""Dashboard speed in a browser: `python -m bench.clients.dashboard_browser [--nodes 1000] [--tasks 20000]`, or `--lab`.

By default it measures a large cluster, with a real manager, the simulated agents of bench.manager.control_plane, `flota
dashboard` and Debian's Chromium. Rows:

    first_ms       time from opening the URL until the overview is painted
    first_kb       data transferred for the overview
    server_ms      time until the last byte of the overview's HTML
    /PAGE_ms       first_ms for the page of one service, the service list and the node list
    live_ms        time from starting a command that pauses a node until the open page shows it (median of 5)
    heap_mb        the page's memory after the overview has been open for a while

`--lab` uses a lab of five nodes that run an application. Each repetition starts a new `flota dashboard` and opens its
one-time link in a new browser profile. The rows are medians:

    first_ms, first_kb, server_ms   as above, from opening the link
    next_ms                         time to open the service list afterwards
    first_cpu_ms, next_cpu_ms       the browser's CPU time for each page, which depends least on background load
    blank_…                         the same rows for two blank pages, as a baseline for this machine and browser
"""

import argparse
import asyncio
import json
import os
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from playwright.sync_api import Browser, Page, expect

from bench import new_swarm
from bench.manager.control_plane import nodes_of, put, service_of
from flota.base import logging
from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.process import Manager
from flota.rpc.auth.identity import Identity
from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop
from flota.specs.enums import settle_enums
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import ManagerConfig
from flota.v1.types_pb2 import NodeRole, TaskState
from tests.cluster.dashboard.scene import chromium, dashboard, deploy, flota_at, visit

_PER_SERVICE = 100
_LIMIT = 600
_DRAINS = 5
# Seconds for which the overview stays open before its memory is measured.
_OPEN = 10
# Milliseconds to wait before the browser's CPU time is read.
_SETTLE_MS = 500
# The browser's timings of the page: last byte, first contentful paint, transferred bytes.
_TIMES = """async () => {
  const paint = await new Promise((tell) =>
    new PerformanceObserver((list) => {
      for (const entry of list.getEntriesByName("first-contentful-paint")) tell(entry);
    }).observe({ type: "paint", buffered: true }));
  const page = performance.getEntriesByType("navigation")[0];
  const all = [page, ...performance.getEntriesByType("resource")];
  return [page.responseEnd, paint.startTime, all.reduce((sum, each) => sum + each.transferSize, 0) / 1000];
}"""


@asynccontextmanager
async def managing(folder: Path) -> AsyncIterator[tuple[Manager, str]]:
    """Run the manager of a new swarm on loopback, and yield it with its address."""
    root_pem, root_key = create_root()
    csr, key = create_request()
    certificate = Signer(root_pem, root_key).sign(csr, "m1", NodeRole.NODE_ROLE_MANAGER, "c1")
    Identity.store(folder / "m1", certificate, key, root_pem)
    # The agents of bench.manager.control_plane load the identity "m2".
    # They call as a manager, like a forwarding follower.
    (folder / "m2").symlink_to("m1")
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    config = ManagerConfig(
        node_id="m1", cluster_id="c1", hostname="m1", identity_directory=str(folder / "m1"),
        raft_directory=str(folder / "raft"), socket=str(folder / "control.sock"), listen_address=address,
        advertise_address=address, root_key=root_key,
    )  # fmt: skip
    config.init.SetInParent()
    stopping = asyncio.Event()
    async with AsyncExitStack() as stack:
        manager = Manager(config)
        await manager.serve(stack)
        async with asyncio.TaskGroup() as group:
            group.create_task(manager.run(stopping))
            try:
                yield manager, address
            finally:
                stopping.set()


async def fill(manager: Manager, address: str, folder: Path, nodes: int, tasks: int) -> asyncio.subprocess.Process:
    """Start agents for the nodes, and create services until the tasks run."""
    await put(manager.store, nodes_of(nodes))
    agents = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.manager.control_plane", "--agents", str(nodes),
        "--at", address, "--directory", folder,
        "--heartbeat", "5", stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert agents.stdout is not None
    assert (await agents.stdout.readline()).strip() == b"ready"
    running: set[str] = set()
    with manager.store.watch("task") as changes:
        for number in range(tasks // _PER_SERVICE):
            await put(manager.store, [service_of(f"service{number}", _PER_SERVICE, manager.store.index + 1)])
        async with asyncio.timeout(_LIMIT):
            while len(running) < tasks:
                for event in await changes.next():
                    task = event.object
                    if isinstance(task, Task) and task.status.state == TaskState.TASK_STATE_RUNNING:
                        running.add(task.id)
    return agents


def opened(page: Page, path: str) -> list[float]:
    """Open a page and return its timings (see _TIMES)."""
    page.goto(path)
    times: list[float] = page.evaluate(_TIMES)
    return times


def browse(host: str) -> dict[str, float]:
    """Take all browser measurements."""
    flota = flota_at(host)
    rows: dict[str, float] = {}
    with dashboard(host) as link, chromium() as browser:
        entered = visit(browser, link)
        page = browser.new_page(base_url=link.partition("/enter")[0], storage_state=entered.context.storage_state())
        entered.context.close()
        last_byte, paint, kilobytes = opened(page, "/")
        rows |= {"first_ms": paint, "first_kb": kilobytes, "server_ms": last_byte}
        for path in ("/services/service0", "/services", "/nodes"):
            rows[f"{path}_ms"] = opened(page, path)[1]
        page.goto("/nodes")
        took = []
        for number in range(_DRAINS):
            began = time.monotonic()
            flota("node", "update", "--availability", "pause", f"w{number:05}")
            expect(page.locator("tr", has_text=f"w{number:05}")).to_contain_text("Pause", timeout=30_000)
            took.append((time.monotonic() - began) * 1000)
        rows["live_ms"] = statistics.median(took)
        page.goto("/")
        page.wait_for_timeout(1000 * _OPEN)
        rows["heap_mb"] = page.evaluate("performance.memory.usedJSHeapSize") / 1e6
    return rows


async def run(nodes: int, tasks: int) -> dict[str, float]:
    """Run a cluster of the given size and measure it with a browser."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        async with managing(folder) as (manager, address):
            agents = await fill(manager, address, folder, nodes, tasks)
            try:
                return await asyncio.to_thread(browse, f"unix://{folder}/control.sock")
            finally:
                agents.kill()
                await agents.wait()


class _Blank(BaseHTTPRequestHandler):
    """Serves a blank page at every path."""

    def do_GET(self) -> None:
        page = b"<!doctype html><title>Blank</title><p>Blank"
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(page)))
        self.end_headers()
        self.wfile.write(page)

    def log_message(self, *_: object) -> None:
        """Disable request logging."""


@contextmanager
def blank() -> Iterator[str]:
    """Run a server of blank pages, and yield its URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Blank) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/enter/"
        finally:
            server.shutdown()
            thread.join()


def open_twice(browser: Browser, link: str) -> dict[str, float]:
    """Open the link in a new profile, and then another page."""
    context = browser.new_context(viewport={"width": 1440, "height": 900})
    page = context.new_page()
    system = browser.new_browser_cdp_session()

    def used() -> float:
        # Let the browser settle. A user takes longer than this to start a browser or read a page.
        page.wait_for_timeout(_SETTLE_MS)
        processes = system.send("SystemInfo.getProcessInfo")["processInfo"]
        return 1000 * sum(float(each["cpuTime"]) for each in processes)

    before = used()
    last_byte, first, kilobytes = opened(page, link)
    between = used()
    following = opened(page, link.partition("/enter")[0] + "/services")[1]
    after = used()
    system.detach()
    context.close()
    return {
        "first_ms": first, "first_kb": kilobytes, "server_ms": last_byte, "first_cpu_ms": between - before,
        "next_ms": following, "next_cpu_ms": after - between,
    }  # fmt: skip


def run_lab(times: int) -> dict[str, float]:
    """Measure the first two pages of a small cluster's dashboard, alternating with blank pages as a baseline."""
    ours, blanks = [], []
    with tempfile.TemporaryDirectory() as folder, new_swarm.up(f"b{os.getpid()}", 3, 2) as lab, chromium() as browser:
        deploy(lab, Path(folder))
        host = lab.nodes["m1"].host
        with dashboard(host) as link:
            expect(visit(browser, link).locator(".summary")).to_contain_text("Everything runs", timeout=60_000)
        for _ in range(times):
            with blank() as link:
                blanks.append(open_twice(browser, link))
            with dashboard(host) as link:
                ours.append(open_twice(browser, link))
    rows = {name: statistics.median(each[name] for each in ours) for name in ours[0]}
    return rows | {f"blank_{name}": statistics.median(each[name] for each in blanks) for name in blanks[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--tasks", type=int, default=20_000)
    parser.add_argument("--lab", action="store_true", help="a small cluster of real nodes instead")
    parser.add_argument("--times", type=int, default=9, help="how often --lab opens the pages")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    os.environ.setdefault("FLOTA_LOG", "warning")
    logging.configure("bench")
    settle_enums()
    if arguments.lab:
        rows = run_lab(arguments.times)
    else:
        with asyncio.Runner(loop_factory=DrainingLoop) as runner:
            rows = runner.run(run(arguments.nodes, arguments.tasks))
    if arguments.json:
        print(json.dumps(rows))
    else:
        for name, value in rows.items():
            print(f"{name:24}{value:8.0f}")


if __name__ == "__main__":
    main()
