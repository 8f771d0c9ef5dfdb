"""Computes the geometry of SVG time-series charts. Pure.

Sizes are set as attributes, because the pages' Content-Security-Policy forbids inline styles.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from flota.dashboard.state.periods import STEP, Period, query_around
from flota.dashboard.state.usage_history import Requests, Used
from flota.specs.syntax.units import format_size

WIDTH, HEIGHT = 600, 120
# The shortest time axis, in steps.
_MIN_STEPS = 12
_DESCRIPTIONS = {
    "Task CPU": "Total; 100 % is one core",
    "Task memory": "Total in use",
    "Task traffic": "Total received and sent",
    "Requests": "Through all routes",
    "Errors": "Status 500 and above",
    "Latency": "Mean time to the first byte",
    "Replicas": "Ready tasks",
}


@dataclass(frozen=True)
class Curve:
    """One line, and the area below it."""

    name: str
    path: str
    area: str
    now: str


@dataclass(frozen=True)
class Extreme:
    """A chart's highest or lowest value. `query` selects the period around it."""

    text: str
    at: float
    query: str


@dataclass(frozen=True)
class Chart:
    """A chart of one metric over time."""

    title: str
    # What the chart measures, and in which unit.
    description: str
    top: str
    curves: tuple[Curve, ...]
    # The times of the axis' labels, at equal distances from the left edge to the right edge.
    ticks: tuple[float, ...]
    extreme: Extreme | None
    # A text alternative for screen readers.
    text: str
    # The page of the chart's object, if the chart is on another page.
    page: str = ""


type Series = Sequence[tuple[float, float]]


def charts(points: Sequence[tuple[float, Used]], period: Period) -> list[Chart]:
    """Return the charts of CPU, memory and network traffic."""
    cpu, memory, received, sent = ([(at, used[index]) for at, used in points] for index in range(4))
    period = _from_first(points, period)
    return [
        _chart("Task CPU", percent, 10.0, {"": cpu}, period),
        _chart("Task memory", size, float(1 << 20), {"": memory}, period),
        _chart("Task traffic", rate, 1024.0, {"in": received, "out": sent}, period),
    ]


def request_charts(points: Sequence[tuple[float, Requests]], period: Period) -> list[Chart]:
    """Return the charts of request rate, error rate and mean latency."""
    requests, errors = ([(at, one[index] / STEP) for at, one in points] for index in range(2))
    period = _from_first(points, period)
    return [
        _chart("Requests", _per_second, 1.0, {"": requests}, period),
        _chart("Errors", _per_second, 1.0, {"": errors}, period),
        latency_chart(points, period),
    ]


def latencies(points: Sequence[tuple[float, Requests]]) -> Series:
    """Return the mean latency in milliseconds of each step that had requests."""
    return [(at, 1000 * one.seconds / one.requests) for at, one in points if one.requests]


def latency_chart(points: Sequence[tuple[float, Requests]], period: Period) -> Chart:
    return _chart("Latency", "{:,.0f} ms".format, 10.0, {"": latencies(points)}, _from_first(points, period))


def replica_chart(points: Series, period: Period) -> Chart:
    """Return the chart of ready tasks."""
    return _chart("Replicas", "{:.0f}".format, 2.0, {"": points}, _from_first(points, period), marks_lowest=True)


def _from_first(points: Sequence[tuple[float, object]], period: Period) -> Period:
    """Shorten a period that ends now to the time for which there is data, as after the dashboard's first start."""
    if period.range is None or not points:
        return period
    return period._replace(since=max(period.since, min(points[0][0], period.until - _MIN_STEPS * period.step)))


def _chart(
    title: str,
    form: Callable[[float], str],
    least: float,
    lines: Mapping[str, Series],
    period: Period,
    marks_lowest: bool = False,
) -> Chart:
    points = [point for line in lines.values() for point in line]
    highest = max([least, *(value for _, value in points)])
    top = 2 ** math.ceil(math.log2(highest)) if form in (size, rate) else nice(highest)
    curves = tuple(
        Curve(name, *draw(line, period, top), form(line[-1][1]) if _reaches_end(line, period) else "–")
        for name, line in lines.items()
    )
    summary = ", ".join(f"{curve.name} {curve.now}".strip() for curve in curves)
    ticks = tuple(period.since + (period.until - period.since) * quarter / 4 for quarter in range(5))
    extreme = _extreme(points, form, period.step, marks_lowest)
    return Chart(title, _DESCRIPTIONS[title], form(top), curves, ticks, extreme, f"{title} over time; last {summary}")


def _extreme(points: Series, form: Callable[[float], str], step: float, is_lowest: bool) -> Extreme | None:
    """Return when the line last reached its highest or lowest value; None if the line is flat."""
    if len({value for _, value in points}) < 2:
        return None
    at, value = max(reversed(points), key=lambda point: -point[1] if is_lowest else point[1])
    times = {time for time, other in points if other == value}
    while at - step in times:
        at -= step
    return Extreme(f"{'Lowest' if is_lowest else 'Peak'} {form(value)}", at, query_around(at, at + step))


def _reaches_end(line: Series, period: Period) -> bool:
    """Whether the line has a value for the end of the period. The newest step may not be recorded yet."""
    return bool(line) and period.until - line[-1][0] <= period.step + STEP


def _per_second(value: float) -> str:
    if 0 < value < 0.1:
        return f"{value:.2f}/s"
    return f"{value:.1f}/s" if value < 10 else f"{value:,.0f}/s"


def percent(value: float) -> str:
    """Format CPU usage as a percentage of one core."""
    return f"{value:.1f} %" if value < 10 else f"{value:.0f} %"


def size(value: float) -> str:
    """Format a number of bytes."""
    return format_size(int(value))


def rate(value: float) -> str:
    """Format a rate in bytes per second."""
    return f"{size(value)}/s"


def nice(value: float) -> float:
    """Round `value` up to a round number, for the top of a chart's axis."""
    scale = 1.0
    while scale * 10 <= value:
        scale *= 10
    return next(factor * scale for factor in (1, 2, 3, 5, 10) if factor * scale >= value)


def draw(line: Series, period: Period, top: float) -> tuple[str, str]:
    """Return the SVG paths of a line and of the area below it. Every step without a point leaves a gap."""

    def x(at: float) -> str:
        share = (at - period.since) / (period.until - period.since)
        return f"{round(WIDTH * min(1.0, max(0.0, share)), 1):g}"

    paths = []
    areas = []
    for run in _unbroken_runs(line, period.step):
        corners = " L".join(f"{x(at)} {round(HEIGHT * (1 - value / top), 1):g}" for at, value in run)
        paths.append(f"M{corners}")
        areas.append(f"M{x(run[0][0])} {HEIGHT} L{corners} L{x(run[-1][0])} {HEIGHT}Z")
    return " ".join(paths), " ".join(areas)


def _unbroken_runs(line: Series, step: float) -> list[Series]:
    """Split a line at its gaps. Points lie in the middle of their steps, and a run covers all of its steps."""
    runs: list[list[tuple[float, float]]] = []
    for at, value in line:
        if not runs or at - runs[-1][-1][0] > step:
            runs.append([])
        runs[-1].append((at, value))
    return [[run[0], *((at + step / 2, value) for at, value in run), (run[-1][0] + step, run[-1][1])] for run in runs]
