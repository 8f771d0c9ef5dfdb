"""The figures as a Markdown table, with the worst ratio first."""

import math

from bench.operations.catalog import OPERATIONS, PEER, Operation

SCALES = (1, 10)
BEFORE, FLOTA = "before", "flota"
# The processor seconds of the command and of the daemons, by `key`.
type Figures = dict[str, tuple[float, float]]


def key(side: str, operation: Operation, interface: str, scale: int) -> str:
    return f"{side}: {operation.name}, {interface}, x{scale}"


def _seconds(figures: Figures, side: str, operation: Operation, interface: str) -> list[float | None]:
    """Return a figure for each scale, or None where none was measured."""
    found = (figures.get(key(side, operation, interface, scale)) for scale in SCALES)
    return [one and (one[0] if interface == operation.without_daemons else sum(one)) for one in found]


def _cell(seconds: list[float | None]) -> str:
    """Return the figures of both scales, with two significant digits."""
    words = ("–" if one is None else f"{one:.{max(0, 1 - math.floor(math.log10(one)))}f}" for one in seconds)
    return "; ".join(words) if any(seconds) else ""


def render(figures: Figures) -> str:
    """A row's ratio is the worse one of its sizes. Rows without a peer come last, the steepest growth first."""
    sides = [side for side in (BEFORE, FLOTA) if any(name.startswith(side) for name in figures)]
    rows = []
    for operation in OPERATIONS:
        peer = _seconds(figures, PEER, operation, PEER)
        for interface in operation.scripts:
            columns = [_seconds(figures, side, operation, interface) for side in sides]
            if not any(map(any, columns)):
                continue
            usual, large = columns[-1]
            ratio = max(
                (own / other for own, other in zip((usual, large), peer, strict=True) if own and other), default=0
            )
            growth = large / usual if usual and large else 0
            size = "; ".join(f"{operation.size.at(scale):,}" for scale in SCALES) + f" {operation.size.unit}"
            cells = [operation.name, interface, size, *map(_cell, (*columns, peer)), f"{ratio:.1f}" if ratio else ""]
            rows.append((ratio, growth, cells))
    header = ["operation", "through", "sizes", *sides, PEER, "ratio"]
    lines = [header, ["---"] * len(header), *(cells for _, _, cells in sorted(rows, reverse=True))]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
