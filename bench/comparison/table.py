"""The comparison as a table of plain text."""

from bench.comparison.results import Results
from bench.comparison.rows import OF_LIMIT, ROWS


def render(results: Results) -> str:
    if not results.measured_rows():
        return "Nothing was measured."
    header = ["", *results.sides(), "ratio", "goal", "limit", "times", "goal"]
    lines = [header, *(_cells(results, name) for name in results.measured_rows())]
    titles, *figures = [column for column in zip(*lines, strict=True) if any(column[1:])]
    padded = [[title.ljust(max(map(len, titles))) for title in titles]]
    padded += [[cell.rjust(max(map(len, column))) for cell in column] for column in figures]
    shown = ["   ".join(line).rstrip() for line in zip(*padded, strict=True)]
    versions = [f"{side}: {version}" for side, version in results.versions.items()]
    return "\n".join([*shown, "", f"{results.describe_runs()}.", *versions])


def _cells(results: Results, name: str) -> list[str]:
    row, medians, compared = ROWS[name], results.medians(name), results.compared(name)
    cells = [row.title, *(row.format(medians[side]) if side in medians else "not run" for side in results.sides())]
    ratio, times = compared.get("ratio"), compared.get("of_limit")
    cells.append("" if ratio is None else f"{ratio:.1f}")
    cells.append("" if ratio is None or row.goal is None else _goal(row.goal, is_met=ratio >= row.goal))
    if times is None:
        return [*cells, "", "", ""]
    return [*cells, row.format(compared["limit"]), f"{times:.1f}", _goal(OF_LIMIT, is_met=times <= OF_LIMIT)]


def _goal(goal: float, *, is_met: bool) -> str:
    return f"{goal:g}" if is_met else f"{goal:g} ✗"
