"""A worker extends a lease only for granted tasks, and counts it from the time of its request."""

import asyncio
from dataclasses import replace

import pytest

from flota.base.background import cancel
from flota.specs.syntax.mounts import parse_mount
from flota.v1.types_pb2 import TaskStatus
from flota.v1.volume_copies_pb2 import ExtendLeasesResponse
from flota.worker.runtime.container import Phase
from flota.worker.tasks.controller import Controller
from flota.worker.volumes.leases import Leases
from tests.simulation.scenes import on_virtual_time
from tests.unit.worker.node import RUNNING, Node, found, task


class RecordingWatchdogs:
    def __init__(self) -> None:
        self.deadlines: dict[str, float] = {}

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def lease(self, container_id: str, until: float) -> None:
        self.deadlines[container_id] = until

    def leased_until(self, container_id: str) -> float:
        return self.deadlines[container_id]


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


@pytest.mark.parametrize(("agreeing", "is_extended"), [("12", False), ("125", False), ("123", True)])
@on_virtual_time
async def test_an_extension_needs_more_than_half_of_the_voters(agreeing, is_extended):
    async def ask(address: str, task_ids: list[str]) -> ExtendLeasesResponse:
        return ExtendLeasesResponse(task_ids=task_ids, raft_id=int(address), voters=[1, 2, 3, 4])

    watchdogs = RecordingWatchdogs()
    watchdogs.deadlines["task"] = watchdogs.now() + 10
    leases = Leases(lambda: watchdogs)
    leases.hold("task", 20)
    extending = asyncio.create_task(leases.extend_overdue(lambda: list(agreeing), ask))
    await asyncio.sleep(15)
    await cancel(extending)
    assert leases.has_run_out("task") != is_extended


@on_virtual_time
async def test_a_restarted_worker_renews_the_lease_of_a_task_that_it_adopts():
    async def grant(task_ids: list[str], seconds: float) -> list[str]:
        return task_ids

    node, writer, watchdogs = Node(), task(), RecordingWatchdogs()
    writer.spec.container.mounts.append(parse_mount("source=data,target=/data,lease=20s"))
    node.take(writer.id)
    watchdogs.deadlines[writer.id] = watchdogs.now() + 10
    leases = Leases(lambda: watchdogs)
    parts = replace(node.parts(), leases=leases)
    controller = Controller(writer, parts, lambda _: None, status=TaskStatus(state=RUNNING), found=found(Phase.RUNNING))
    running = [asyncio.create_task(work) for work in (controller.run(), leases.run(grant))]
    await asyncio.sleep(60)
    await cancel(*running)
    assert not leases.has_run_out(writer.id)
