"""The history page, and the pages of a past period."""

import html
import re
import time

import pytest

from flota.dashboard.rendering.pages import FIGURES, VIEWS
from flota.dashboard.services.log_pages import _options
from flota.v1.problems_pb2 import PastProblem
from flota.v1.tasks_pb2 import StatsResponse
from tests.unit.dashboard.conftest import Site


async def test_a_past_problem_links_to_the_events_logs_and_charts_of_its_time(site: Site):
    await site.create("web")
    now = int(time.time())
    for text, at in (("<b>recent", now), ("at night", now - 6 * 3600)):
        entry = PastProblem(
            id=text, kind="service", name="web", texts=[text], start={"seconds": at}, end={"seconds": at}
        )
        site.daemon.run(site.daemon.cluster.put(entry))
    page = await site.get("/history")
    assert "&lt;b&gt;recent" in page

    async def follow(label):
        return [await site.get(html.unescape(link)) for link in re.findall(f'href="([^"]+)">{label}<', page)]

    assert [("was created" in one, "at night" in one) for one in await follow("Events")] == [
        (True, False),
        (False, True),
    ]
    assert f'data-seconds="{now + 60}"' in (await follow("Logs"))[0]
    assert f"/services/web/logs?since={now - 180}" in (await follow("Charts"))[0]
    assert "must be seconds since 1970" in await site.get("/history?since=yesterday", 400)
    assert "since is later than until" in await site.get("/?since=2&until=1", 400)


async def test_a_log_page_without_a_name_offers_the_services_for_its_period(site: Site):
    await site.create("web")
    link = '<a href="/logs?name=web&amp;q=&amp;since=1000&amp;until=5000">web</a>'
    assert link in await site.get("/logs?name=&since=1000&until=5000")
    assert link not in await site.get("/logs?name=other&since=1000&until=5000")


async def test_a_service_that_became_slow_comes_before_one_that_always_is(site: Site):
    for name in ("shop", "polls"):
        await site.create(name, replicas=1)
    polls, shop = site.server.app[VIEWS].services(site.cluster.tables)
    figures = site.server.app[FIGURES]
    for minute, average in enumerate((0.01, 0.01, 1), 1):
        answer = StatsResponse(node_id="n", door_process=1)
        answer.routes.add(service_id=shop.id, route="a", requests=minute, latency_seconds=average)
        answer.routes.add(service_id=polls.id, route="b", requests=minute, latency_seconds=30)
        at = time.time() - 6 * 3600 + 60 * minute
        figures.take(answer, at)
        figures.record([polls, shop], at)
    assert re.findall(r"<figcaption>(\w+)", await site.get("/history")) == ["shop", "polls"]


@pytest.mark.parametrize(
    ("query", "since", "until", "follows"),
    [
        # A log ends at `until`, from which a relative period counts back.
        ({"since": "1000", "until": "5000"}, 1000, 5000, False),
        ({"since": "15m", "until": "5000"}, 4100, 5000, False),
        # Without an end in the past, the page follows the log.
        ({"since": "1000", "until": ""}, 1000, 0, True),
        ({"until": "9000000000"}, 0, 9000000000, True),
    ],
)
def test_the_period_of_the_log_page(query, since, until, follows):
    options = _options(query, is_live=True)
    assert (options.since.seconds, options.until.seconds, options.follow) == (since, until, follows)
