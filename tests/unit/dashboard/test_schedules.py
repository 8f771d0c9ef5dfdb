"""Scheduled jobs and notifiers in the dashboard."""

import re

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from flota.v1.control_pb2 import CreateServiceRequest
from flota.v1.notifications_pb2 import CreateNotifierRequest
from flota.v1.specs_pb2 import ServiceSpec


async def test_a_scheduled_job_shows_its_runs_and_can_be_run(site):
    spec = ServiceSpec(annotations={"name": "report"}, replicated_job={}, schedule={"cron": "0 3 29 2 *"})
    spec.task.container.image = "app"
    await site.cluster.session.control.CreateService(CreateServiceRequest(spec=spec))
    await site.until(lambda: site.cluster.tables.services)
    assert "Everything runs" in await site.get("/")
    page = await site.get("/services/report")
    assert ("0 3 29 2 * (UTC)" in page, "-02-29T03:00:00Z" in page) == (True, True)
    assert "-02-29 03:00 UTC" in page
    assert "A run of report has started" in await site.post("/services/report/run")
    await site.until(lambda: site.cluster.tables.tasks)
    assert "manual-1" in await site.get("/services/report")


async def test_notifiers_are_listed_without_their_urls(site):
    assert "No notifiers yet" in await site.get("/notifications")
    await site.cluster.session.control.CreateNotifier(
        CreateNotifierRequest(name="hook", url="json://127.0.0.1:1/t0ken")
    )
    page = await site.get("/notifications")
    assert ("json://…" in page, "t0ken" in page) == (True, False)


async def test_a_notifiers_row_shows_the_result_of_its_test(site):
    statuses = [500, 200, 500]

    async def receive(_):
        return web.Response(status=statuses.pop(0))

    async def row_after_test():
        page = await site.post("/notifications/hook/test", back="/notifications")
        sent, status = re.findall(r'"Last sent">(.*?)</td><td data-label="Status">(.*?)</td>', page)[0]
        return sent != "never", status.partition(":")[0], "500" in status

    async with RawTestServer(receive, host="127.0.0.1") as receiver:
        url = f"json://127.0.0.1:{receiver.port}/"
        await site.cluster.session.control.CreateNotifier(CreateNotifierRequest(name="hook", url=url, topics=["disk"]))
        assert await row_after_test() == (False, "failing", True)
        assert await row_after_test() == (True, "ok", False)
        assert await row_after_test() == (True, "failing", True)
