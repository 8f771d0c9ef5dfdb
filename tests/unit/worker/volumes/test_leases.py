"""A worker extends a lease only for granted tasks, and counts it from the time of its request."""

import asyncio

from flota.base.background import cancel
from flota.worker.volumes.leases import Leases
from tests.simulation.scenes import on_virtual_time


class RecordingWatchdogs:
    def __init__(self) -> None:
        self.deadlines: dict[str, float] = {}

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def lease(self, container_id: str, until: float) -> None:
        self.deadlines[container_id] = until


@on_virtual_time
async def test_a_late_answer_extends_only_granted_leases_and_counts_from_the_request():
    async def ask(task_ids: list[str], seconds: float) -> list[str]:
        await asyncio.sleep(3)
        return ["granted"]

    watchdogs = RecordingWatchdogs()
    leases, asked_at = Leases(lambda: watchdogs), watchdogs.now()
    leases.hold("refused", 20)
    renewing = asyncio.create_task(leases.run(ask))
    await leases.acquire("granted", 20)
    await cancel(renewing)
    assert watchdogs.deadlines == {"granted": asked_at + 20}
