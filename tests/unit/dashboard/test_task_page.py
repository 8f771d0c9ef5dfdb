"""The page of one task."""

import re
import time

from flota.dashboard.rendering.pages import FIGURES
from flota.dashboard.state.periods import STEP
from flota.v1.tasks_pb2 import StatsResponse, TaskStats
from tests.unit.dashboard.conftest import Site


async def test_the_page_charts_the_usage_of_its_task(site: Site) -> None:
    await site.create("web", replicas=1)
    (task,) = site.cluster.tables.tasks.values()
    usage = [TaskStats(task_id=task.id, memory={"used": 1 << 20})]
    for age in (3, 2, 1):
        at = time.time() - age * STEP
        site.server.app[FIGURES].take(StatsResponse(node_id=task.node_id, tasks=usage), at)
        site.server.app[FIGURES].record([], at)
    assert re.search(r'L[^"]+" class="line', await site.get(f"/tasks/{task.id}"))
