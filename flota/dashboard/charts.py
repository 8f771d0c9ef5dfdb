"""Computes the geometry of SVG time-series charts. Pure.

Sizes are set as attributes, because the pages' Content-Security-Policy forbids inline styles.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from flota.client.formatting import ago
from flota.dashboard.usage_history import FAR, FAR_STEP, NEAR, STEP, Requests, Used
from flota.specs.syntax.units import format_size

WIDTH, HEIGHT = 600, 120
_DESCRIPTIONS = {
    "Task CPU": "Total; 100 % is one core",
    "Task memory": "Total in use",
    "Task traffic": "Total received and sent",
    "Requests": "Through all routes",
    "Errors": "Status 500 and above",
    "Latency": "Mean time to the first byte",
    "Replicas": "Running tasks",
}


@dataclass(frozen=True)
class Curve:
    """One line, and the area below it."""

    name: str
    path: str
    area: str
    now: str


@dataclass(frozen=True)
class Chart:
    """A chart of one metric over time."""

    title: str
    # What the chart measures, and in which unit.
    description: str
    top: str
    curves: tuple[Curve, ...]
    # Label of the left edge.
    start: str
    # A text alternative for screen readers.
    text: str


Series = Sequence[tuple[float, float]]


def charts(points: Sequence[tuple[float, Used]], now: float, far: bool) -> list[Chart]:
    """Return the charts of CPU, memory and network traffic."""
    cpu, memory, received, sent = ([(at, used[index]) for at, used in points] for index in range(4))
    return [
        _chart("Task CPU", percent, 10.0, {"": cpu}, now, far),
        _chart("Task memory", size, float(1 << 20), {"": memory}, now, far),
        _chart("Task traffic", rate, 1024.0, {"in": received, "out": sent}, now, far),
    ]


def request_charts(points: Sequence[tuple[float, Requests]], now: float, far: bool) -> list[Chart]:
    """Return the charts of request rate, error rate and mean latency. The current, incomplete interval is omitted."""
    step = FAR_STEP if far else STEP
    whole = [(at, one) for at, one in points if at + step <= now]
    requests, errors = ([(at, one[index] / step) for at, one in whole] for index in range(2))
    latency = [(at, 1000 * one.seconds / one.requests) for at, one in whole if one.requests]
    return [
        _chart("Requests", _per_second, 1.0, {"": requests}, now, far),
        _chart("Errors", _per_second, 1.0, {"": errors}, now, far),
        _chart("Latency", lambda value: f"{value:,.0f} ms", 10.0, {"": latency}, now, far, beside=requests),
    ]


def replica_chart(points: Series, now: float, far: bool) -> Chart:
    """The number of running tasks."""
    return _chart("Replicas", lambda value: f"{value:.0f}", 2.0, {"": points}, now, far)


def _chart(
    title: str,
    form: Callable[[float], str],
    least: float,
    lines: Mapping[str, Series],
    now: float,
    far: bool,
    beside: Series = (),
) -> Chart:
    """Build a chart. `beside` is the series of an adjacent chart, whose time axis this chart should share."""
    many, step = (FAR, FAR_STEP) if far else (NEAR, STEP)
    # Round down to a whole step, so that open pages need no update between steps.
    now -= now % STEP
    # A render that waited for the managers may see points newer than `now`. Drop them.
    lines = {name: [point for point in line if point[0] <= now] for name, line in lines.items()}
    # Shortly after the dashboard starts, the time axis covers only the period for which there is data.
    known = now - min((line[0][0] for line in (*lines.values(), beside) if line), default=now)
    span = min(many * step, max(12 * step, known))
    highest = max([least, *(value for line in lines.values() for _, value in line)])
    top = 2 ** math.ceil(math.log2(highest)) if form in (size, rate) else nice(highest)
    curves = tuple(
        Curve(name, *draw(line, now, span, step, top), form(line[-1][1]) if _is_current(line, now, step) else "–")
        for name, line in lines.items()
    )
    summary = ", ".join(f"{curve.name} {curve.now}".strip() for curve in curves)
    return Chart(title, _DESCRIPTIONS[title], form(top), curves, ago(span), f"{title} over time; now {summary}")


def _is_current(line: Series, now: float, step: float) -> bool:
    return bool(line) and now - line[-1][0] <= 4 * step


def _per_second(value: float) -> str:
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


def draw(line: Sequence[tuple[float, float]], now: float, span: float, step: float, top: float) -> tuple[str, str]:
    """Return the SVG paths of a line and of the area below it. Missing points leave a gap."""
    pieces: list[list[tuple[float, float]]] = []
    last = 0.0
    if _is_current(line, now, step):
        # Extend the last value to the present.
        line = [*line, (now, line[-1][1])]
    for at, value in line:
        x = WIDTH * (1 - (now - at) / span)
        y = HEIGHT * (1 - value / top)
        if not pieces or at - last > 4 * step:
            pieces.append([])
        pieces[-1].append((round(max(0.0, x), 1), round(y, 1)))
        last = at
    path = " ".join("M" + " L".join(f"{x:g} {y:g}" for x, y in piece) for piece in pieces)
    area = " ".join(
        f"M{piece[0][0]:g} {HEIGHT} L" + " L".join(f"{x:g} {y:g}" for x, y in piece) + f" L{piece[-1][0]:g} {HEIGHT}Z"
        for piece in pieces
    )
    return path, area
