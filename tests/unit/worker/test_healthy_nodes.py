"""Situations that resemble a node's condition, and are healthy. Each is next to the fault that it resembles."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.base import conditions
from flota.base.files.file_systems import FileSystem
from flota.overlay.errors import OverlayError
from flota.overlay.kernel.refused_changes import applying
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import BuildImageMessage, BuildImageRequest
from flota.worker.building import calls
from flota.worker.cluster import node_checks
from flota.worker.images.distribution import transfer
from flota.worker.logs.shipping.problems import Outages
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.teardown import Teardown
from tests.simulation.scenes import on_virtual_time
from tests.unit.worker.node import Node
from tests.unit.worker.tasks.support import ID


@pytest.fixture
def codes_during(monkeypatch):
    """A function that runs a coroutine for some seconds, and returns the codes that were listed meanwhile."""
    own = conditions.Conditions(lambda: asyncio.get_running_loop().time())
    for name in ("report", "clear", "retain", "during"):
        monkeypatch.setattr(conditions, name, getattr(own, name))

    async def watch(seconds, work):
        codes, running = set(), asyncio.create_task(work)
        for _ in range(seconds):
            await asyncio.sleep(1)
            codes.update(condition.code for condition in own.listed())
        if running.done():
            running.result()
        running.cancel()
        return sorted(codes)

    return watch


@pytest.mark.parametrize(("pause", "codes"), [(540, []), (660, ["build-stalled"])])
@on_virtual_time
async def test_a_long_build_that_prints_now_and_then_is_not_stalled(codes_during, pause, codes):
    async def output():
        for _ in range(3):
            await asyncio.sleep(pause)
            yield BuildImageMessage()

    async def build(messages):
        while await calls._next_output(messages, BuildImageRequest.Options(references=["shop:1"])) is not None:
            pass

    assert await codes_during(3 * pause + 1, build(output())) == codes


@pytest.mark.parametrize(("pause", "codes"), [(25, []), (90, ["image-transfer-stalled"])])
@on_virtual_time
async def test_a_download_that_trickles_is_not_stalled(codes_during, pause, codes):
    progress = SimpleNamespace(done={"layer": 0}, sizes={"layer": 1 << 30})

    async def download():
        async with asyncio.TaskGroup() as group:
            layers = [SimpleNamespace(ended=False)]
            group.create_task(transfer._report_stalls(ImageReference.parse("app:1"), layers, progress))
            while True:
                await asyncio.sleep(pause)
                progress.done["layer"] += 1

    assert await codes_during(300, download()) == codes


@pytest.mark.parametrize(("seconds", "codes"), [(10, []), (20, ["logs-not-shipped"])])
@on_virtual_time
async def test_a_collector_that_restarts_is_no_outage(codes_during, seconds, codes):
    outages, order = Outages(), SimpleNamespace(driver="loki", destination=("collector",), loki_timeout=10)

    async def ship():
        for _ in range(seconds):
            outages.report(order, "connection refused")
            await asyncio.sleep(1)
        outages.clear(order)

    assert await codes_during(60, ship()) == codes


@pytest.mark.parametrize(("used", "codes"), [(890, []), (900, ["node-connection-table-full"])])
@on_virtual_time
async def test_a_busy_connection_table_is_not_full(codes_during, monkeypatch, used, codes):
    async def no_namespace():
        return None

    monkeypatch.setattr(node_checks, "read_number", lambda path: 1000 if path.endswith("max") else used)
    memory, ingress = SimpleNamespace(oom_kills=None), SimpleNamespace(namespace=no_namespace)
    checks = node_checks.NodeChecks(Path("/state"), Path("/run"), None, memory, ingress)
    assert await codes_during(60, checks._check_connections()) == codes


@pytest.mark.parametrize(("checks", "codes"), [(1, []), (2, ["node-disk-read-only"])])
@on_virtual_time
async def test_a_disk_may_be_read_only_for_a_moment(codes_during, tmp_path, checks, codes):
    half_empty = os.statvfs_result((1 << 20, 1 << 20, 1000, 500, 500, 0, 0, 0, 0, 255))
    disks = node_checks.Disks(tmp_path)

    async def remount():
        for is_read_only in [True] * checks + [False]:
            disks.check([FileSystem(str(tmp_path), half_empty, is_read_only)])
            await asyncio.sleep(10)

    assert await codes_during(60, remount()) == codes


@pytest.mark.parametrize(("refusals", "codes"), [(2, []), (5, ["network-not-applied"])])
@on_virtual_time
async def test_the_kernel_may_refuse_a_network_change_at_first(codes_during, refusals, codes):
    async def retry():
        for is_refused in [True] * refusals + [False]:
            with applying("network shop"):
                if is_refused:
                    raise OverlayError("Device or resource busy")
            await asyncio.sleep(5)

    assert await codes_during(60, retry()) == codes


@pytest.mark.parametrize(
    ("seconds", "refusals", "codes"), [(100, 0, []), (0, 5, []), (140, 0, ["task-stuck"]), (0, 30, ["task-stuck"])]
)
@on_virtual_time
async def test_a_task_whose_cleanup_is_slow_or_repeated_is_not_stuck(codes_during, seconds, refusals, codes):
    node = Node(delays={"detach": seconds}, failures={"detach": [ContainerError("busy")] * refusals})
    teardown = Teardown(ID, node.parts(), has_resources=True)
    assert await codes_during(200, teardown.leave_networks()) == codes
