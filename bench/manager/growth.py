"""Plots a manager's resource usage over the number of nodes.

    python -m bench.manager.growth FILE… > docs/images/growth.svg

Each file holds the output of `python -m bench.manager.control_plane --agents N --burst 5000 --json` for a different N.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

WIDTH, HEIGHT = 230, 220
LEFT, TOP, BOTTOM, RIGHT = 16, 50, 40, 30
# Each panel's title, and the function that computes its value from a result.
PANELS: dict[str, Callable[[dict[str, Any]], float]] = {
    "ms of processor time to register a node": lambda one: one["register_cpu_s"] / one["agents"] * 1e3,
    "ms of processor time for a task": lambda one: one["steps"][-1]["ms_each"],
    "memory of the manager, MiB": lambda one: one["steps"][-1]["rss_mib"],
}


def panel(title: str, points: list[tuple[int, float]]) -> list[str]:
    """Return the SVG elements of one plot, whose axes start at 0."""
    max_x, max_y = max(x for x, _ in points), max(y for _, y in points)
    bottom = HEIGHT - BOTTOM

    def at(x: float, y: float) -> tuple[float, float]:
        return LEFT + x / max_x * (WIDTH - LEFT - RIGHT), bottom - y / max_y * (bottom - TOP)

    line = " ".join("{:.0f},{:.0f}".format(*at(*point)) for point in points)
    drawn = [
        f'<text x="{LEFT}" y="20">{title}</text>',
        f'<path d="M{LEFT},{TOP} V{bottom} H{WIDTH - RIGHT}" stroke="black" fill="none"/>',
        f'<polyline points="{line}" stroke="#1f77b4" stroke-width="2" fill="none"/>',
    ]
    for count, value in points:
        x, y = at(count, value)
        drawn.append(f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3" fill="#1f77b4"/>')
        drawn.append(f'<text x="{x:.0f}" y="{y - 8:.0f}" text-anchor="middle">{value:.3g}</text>')
        if count * 3 > max_x:
            drawn.append(f'<text x="{x:.0f}" y="{bottom + 16}" text-anchor="middle">{count:,}</text>')
    return [*drawn, f'<text x="{WIDTH / 2}" y="{HEIGHT - 6}" text-anchor="middle">nodes</text>']


def main() -> None:
    if len(sys.argv) < 3:
        sys.exit("two files or more are needed, of different numbers of agents")
    results = sorted((json.loads(Path(name).read_text()) for name in sys.argv[1:]), key=lambda one: one["agents"])
    width = WIDTH * len(PANELS)
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{HEIGHT}" font-family="sans-serif"', end="")
    print(f' font-size="11">\n<rect width="{width}" height="{HEIGHT}" fill="white"/>')
    for number, (title, figure) in enumerate(PANELS.items()):
        print(f'<g transform="translate({number * WIDTH},0)">')
        print(*panel(title, [(one["agents"], figure(one)) for one in results]), "</g>", sep="\n")
    print("</svg>")


if __name__ == "__main__":
    main()
