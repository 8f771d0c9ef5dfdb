"""The leader records that a slow download advances, so that an update's deadline does not end it."""

import asyncio
import copy

import pytest

from flota.base.background import cancel
from flota.manager.controllers.prefetching import Prefetcher
from flota.manager.orchestrator.update import prefetch
from flota.manager.reports.task_status import note_download
from flota.v1.local_pb2 import PrefetchImagesResponse
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import UpdateStatus
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.worker.node import virtual


class LoopClock:
    def now(self) -> float:
        return 1000 + asyncio.get_running_loop().time()


class SlowNode:
    """A worker whose fetch never ends, and that reports `counts` as its progress."""

    def __init__(self, counts: list[int]) -> None:
        self.counts = counts

    async def ask(self, node_id, request):
        if not request.asks_for_progress:
            await asyncio.Event().wait()
        return PrefetchImagesResponse(received_bytes=self.counts.pop(0))


@pytest.mark.parametrize(
    ("counts", "advanced_after"),
    [([1, 2, 3], 600), ([1, 1, 1], 200), ([0, 0, 0], None)],
    ids=["advancing", "stalled", "nothing received"],
)
@virtual
async def test_a_prefetch_that_advances_is_recorded(monkeypatch, counts: list[int], advanced_after: int | None) -> None:
    async def no_helper(image: str) -> str:
        return ""

    cluster = ControlPlane(clock=LoopClock())
    node_id = await cluster.begin()
    monkeypatch.setattr(prefetch, "missing", lambda service, tables: {node_id})
    spec = {"annotations": {"name": "web"}, "task": {"container": {"image": "app:2"}}, "replicated": {}}
    await cluster.put(Service(id="web", spec=spec, update_status={"state": UpdateStatus.STATE_UPDATING}))
    began = cluster.clock.now()
    running = asyncio.create_task(
        Prefetcher(cluster.store, cluster.clock, SlowNode(copy.copy(counts)).ask, no_helper).run()
    )
    await asyncio.sleep(700)
    await cancel(running)
    advanced_at = cluster.service("web").update_status.prefetch.advanced_at.seconds
    assert advanced_at == (pytest.approx(began + advanced_after, abs=2) if advanced_after else 0)


@pytest.mark.parametrize(("download", "stored"), [({"arrived_bytes": 1}, 7), (None, 0)])
def test_a_tasks_download_is_recorded(download: dict[str, int] | None, stored: int) -> None:
    task = Task(status={"state": "TASK_STATE_PREPARING", "download": download, "applied_at": {"seconds": 7}})
    note_download(task)
    assert task.download_advanced_at.seconds == stored
