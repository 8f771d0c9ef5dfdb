"""From the nodes' samples to the charts: no step hides an incident, and the history is bounded."""

import base64
import json
import time
import zlib
from array import array
from dataclasses import replace

import pytest

from flota.dashboard.rendering.charts import charts, nice, replica_chart, request_charts, size
from flota.dashboard.services import service_details
from flota.dashboard.state import usage_file
from flota.dashboard.state.periods import recent
from flota.dashboard.state.time_series import Line, mean
from flota.dashboard.state.usage_history import ALL, Figures, Requests, Used, latency_between
from flota.dashboard.state.view_models import Views
from flota.v1.tasks_pb2 import RouteStats, StatsResponse, TaskStats
from tests.unit.dashboard.sample_cluster import cluster

DAY = 86400
(WEB,) = Views().services(cluster(replicas=2))


def sample(memory):
    return StatsResponse(node_id="node1", tasks=[{"task_id": WEB.cells[0].id, "memory": {"used": memory}}])


def proxy(process, requests, errors):
    stats = RouteStats(service_id=WEB.id, route="a.test", requests=requests, errors=errors, latency_seconds=0.02)
    return StatsResponse(node_id="node1", door_process=process, routes=[stats])


def recorded(answers, start=0, service=WEB):
    """Record one step for each answer; None is a step without one. A second node always answers."""
    figures = Figures(None)
    for step, answer in enumerate(answers):
        now = start + 5 * step
        figures.take(StatsResponse(node_id="node2"), now)
        if answer is not None:
            figures.take(answer, now)
        figures.record([service], now)
    return figures


def test_task_statistics_are_summed_per_service_and_node():
    def answer(step):
        cpu = {"total": step * 10**9, "machine": step * 10**10, "processors": 2}
        common = {"read_at": {"seconds": 5 * step}, "cpu": cpu, "networks": [{"received_bytes": step * 500}]}
        tasks = [TaskStats(task_id=cell.id, memory={"used": 1000}, **common) for cell in WEB.cells]
        return StatsResponse(node_id="node1", tasks=tasks)

    figures = recorded(map(answer, range(3)))
    for key in (WEB.id, "node1", ALL):
        assert figures.points(key, recent("", 10))[-1] == (10, Used(cpu=40, memory=2000, received=200))
    figures.forget({WEB.id}, DAY - 60)
    assert figures.export().keys() == {WEB.id, ALL}
    figures.forget({WEB.id}, DAY)
    assert not figures.export()


@pytest.mark.parametrize("values", [[90] * 4 + [0] * 8, [0] * 8 + [90] * 4, [30] * 12])
def test_a_minute_has_the_mean_of_its_samples(values):
    ((_, used),) = recorded(map(sample, values)).points(WEB.id, recent("24h", DAY))
    assert used.memory == pytest.approx(30)


@pytest.mark.parametrize("name", ["", "6h", "24h"])
def test_a_second_without_ready_replicas_shows_in_every_range(name):
    figures = Figures(None)
    for now in range(300):
        figures.record_replicas([replace(WEB, ready=0) if now == 121 else WEB], now)
    period = recent(name, 300)
    chart = replica_chart(figures.replicas(WEB.id, period), period)
    assert (chart.extreme.text, chart.extreme.at, chart.curves[0].now) == ("Lowest 0", 120, "2")


@pytest.mark.parametrize("name", ["", "24h"])
@pytest.mark.parametrize("missing", [None, StatsResponse(node_id="node1", warnings=["statistics are missing"])])
def test_an_unreachable_node_leaves_a_gap(name, missing):
    figures = recorded([sample(7)] * 6 + [missing] * 18 + [sample(7)] * 6)
    period = recent(name, 150)
    for key, pieces in ((WEB.id, 2), ("node1", 2), ("node2", 1)):
        memory = charts(figures.points(key, period), period)[1]
        assert (memory.curves[0].path.count("M"), memory.extreme) == (pieces, None)


def test_a_late_sample_and_a_service_without_tasks_leave_no_gap():
    assert len(recorded([sample(7), None, sample(7)]).points(WEB.id, recent("", 10))) == 3
    assert recorded([None], service=replace(WEB, cells=())).points(WEB.id, recent("", 0)) == [(0, Used())]


def test_requests_are_counted_once_across_reverse_proxy_processes():
    start = time.time() // 60 * 60 - 60
    figures = recorded([proxy(1, 1000, 50), proxy(1, 1010, 52), proxy(2, 7, 1)], start)
    assert service_details.figures(figures.lately(WEB.id, "a.test")) == ("17", "3 (17.6 %)", "20 ms")
    period = recent("6h", start + 10)
    shown = [chart.curves[0].now for chart in request_charts(figures.requests(WEB.id, period), period)]
    assert shown == ["1.7/s", "0.3/s", "20 ms"]


@pytest.mark.parametrize("earlier", [0, 100, 505, 5000])
def test_latency_rises_and_falls_with_the_requests_of_each_step(earlier):
    def reading(times):
        """Compute HAProxy's average of these milliseconds."""
        summed = 0
        for number, took in enumerate(times, 1):
            summed += took - (-(-summed // 512) if number > 512 else 0)
        return RouteStats(requests=len(times), latency_seconds=-(-summed // min(512, len(times) or 1)) / 1000)

    times = [10] * earlier
    for took in (10, 2000, 2000, 10):
        before = reading(times)
        times += [took] * 20
        assert latency_between(before, reading(times)) == pytest.approx(took / 1000, abs=0.06)


def test_rounding_of_the_average_is_no_spike():
    old = RouteStats(requests=5000, latency_seconds=0.010)
    assert latency_between(old, RouteStats(requests=5001, latency_seconds=0.011)) == pytest.approx(0.011)


def test_the_time_axis_starts_at_the_oldest_point_and_no_stale_value_is_current():
    shown = request_charts([(600, Requests()), (900, Requests(2, 0, 0.1))], recent("", 1001))
    assert {chart.ticks for chart in shown} == {(600, 700, 800, 900, 1000)}
    assert {chart.curves[0].now for chart in shown} == {"–"}
    assert charts([], recent("6h", 0))[0].curves[0].path == ""
    assert (nice(37), nice(10), size(1_500_000)) == (50, 10, "1.431MiB")


def test_a_line_is_bounded_and_follows_a_clock_that_is_set():
    line = Line(4, 1.0, 1, mean)
    for now in range(10):
        line.add(now, [now])
    assert [at for at, _ in line.points(0, 99)] == [6, 7, 8, 9]
    line.add(7, [70])
    assert line.points(0, 99) == [(6, (6,)), (7, (70,))]
    line.add(10**10, [1])
    assert len(line.export().values) == 4


def test_a_service_takes_50_kb_however_long_it_runs():
    figures = Figures(None)
    for now in range(0, 3 * DAY, 300):
        figures.take(sample(7), now)
        figures.record([replace(WEB, routes=("a.test",))], now)
        figures.record_replicas([WEB], now)
    lines = [line for key, lines in figures.export().items() if key.split()[0] == WEB.id for line in lines]
    assert sum(len(line.values) for line in lines) <= 50_000
    assert len(figures.points(WEB.id, recent("24h", 3 * DAY))) == DAY // 300


def test_usage_survives_a_restart_and_a_bad_file_is_ignored(tmp_path):
    before = recorded(map(sample, range(200)))
    after = Figures(None)
    path = tmp_path / "usage"
    usage_file._write(before.export(), path)
    for data in (path.read_bytes(), path.read_bytes()[:100], b"", b"text"):
        path.write_bytes(data)
        usage_file.load(after, path)
        assert after.export() == before.export()


def test_the_file_of_release_0_6_is_read(tmp_path):
    points = {"s": ([12, 1, 2, 3, 4], [1, 5, 6, 7, 8]), "s requests": ([], [1, 120, 12, 6]), "s requests a": ([], [])}
    series = {key: [base64.b64encode(array("d", one)).decode() for one in lines] for key, lines in points.items()}
    path = tmp_path / "usage"
    path.write_bytes(zlib.compress(json.dumps({"version": 1, "series": series}).encode()))
    figures = Figures(None)
    usage_file.load(figures, path)
    assert figures.points("s", recent("", 99)) == [(60, Used(1, 2, 3, 4))]
    assert figures.points("s", recent("6h", 99)) == [(60, Used(5, 6, 7, 8))]
    assert figures.requests("s", recent("6h", 99)) == [(60, Requests(10, 1, 0.5))]


def test_the_first_counters_of_a_proxy_leave_a_gap_but_an_idle_route_shows_zero():
    figures = recorded([proxy(1, 100, 0)] * 2, service=replace(WEB, routes=("a.test",)))
    assert figures.requests(WEB.id, recent("", 5)) == [(5, Requests())]


def test_the_lowest_count_links_to_the_start_of_the_latest_outage():
    points = [(5 * step, ready) for step, ready in enumerate((0, 1, 0, 0, 0, 1))]
    assert replica_chart(points, recent("", 25)).extreme.at == 10
