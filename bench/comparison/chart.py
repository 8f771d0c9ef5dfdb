"""The comparison as an SVG chart: a panel of bars for each main row, and for every other row that flota loses."""

import math
from html import escape

from bench.comparison.results import SIDES, Results
from bench.comparison.rows import ROWS

MAIN_ROWS = {
    "create_1",
    "create_50_first",
    "create_50",
    "update_20",
    "worker_kill",
    "worker_kill_single",
    "leader_answer",
    "node_rss_idle",
    "idle_processor",
    "full_deploy",
    "full_idle_processor",
    "machine_processor",
    "machine_wakeups",
    "machine_memory",
}
_COLUMNS, _PANEL_WIDTH, _MARGIN, _LINE = 2, 440, 16, 16
_BAR_LEFT, _BAR_WIDTH = 100, 180
_FLOTA_COLOUR, _PEER_COLOUR, _WORSE_COLOUR, _NOTE_COLOUR = "#1f77b4", "#a6a6a6", "#b3261e", "#555555"
_COLOURS = {"flota": _FLOTA_COLOUR, "clear": "#8fbbd9"}
# Ratios that are closer to 1 are within the variation between runs.
_LEVEL = 1.05


def render(results: Results) -> str:
    names = [name for name in results.measured_rows() if name in MAIN_ROWS or _is_lost(results, name)]
    notes = [
        f"{results.describe_runs()}. Shorter bars are better. Ratios compare flota's defaults with the better peer."
    ]
    notes += results.versions.values()
    panel_height = (len(results.sides()) + 2) * _LINE
    notes_top = _MARGIN + math.ceil(len(names) / _COLUMNS) * panel_height
    width, height = _MARGIN + _COLUMNS * _PANEL_WIDTH, notes_top + len(notes) * _LINE + _MARGIN
    drawn = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        ' font-family="sans-serif" font-size="11">',
        # Its own background keeps the chart readable on a dark page.
        f'<rect width="{width}" height="{height}" rx="6" fill="white"/>',
    ]
    for number, name in enumerate(names):
        line, column = divmod(number, _COLUMNS)
        drawn.append(f'<g transform="translate({_MARGIN + column * _PANEL_WIDTH},{_MARGIN + line * panel_height})">')
        drawn += [*_panel(results, name), "</g>"]
    drawn += [_text(_MARGIN, notes_top + line * _LINE, note, _NOTE_COLOUR) for line, note in enumerate(notes)]
    return "\n".join([*drawn, "</svg>", ""])


def _is_lost(results: Results, name: str) -> bool:
    return results.compared(name).get("ratio", 1) < 1


def _panel(results: Results, name: str) -> list[str]:
    """Return the elements of one row. Its bars start at 0, and have their own scale."""
    row, medians = ROWS[name], results.medians(name)
    drawn = [_text(0, 0, row.title, is_bold=True)]
    for line, side in enumerate(results.sides(), start=1):
        top = line * _LINE
        drawn.append(_text(0, top, SIDES[side]))
        if side not in medians:
            drawn.append(_text(_BAR_LEFT, top, "not run", _NOTE_COLOUR))
            continue
        length = _BAR_WIDTH * medians[side] / max(medians.values()) if medians[side] > 0 else 0
        colour = _COLOURS.get(side, _PEER_COLOUR)
        drawn.append(f'<rect x="{_BAR_LEFT}" y="{top + 1}" width="{length:.1f}" height="12" fill="{colour}"/>')
        drawn.append(_text(_BAR_LEFT + length + 4, top, row.format(medians[side])))
    if ratio := results.compared(name).get("ratio"):
        verdict, colour = _verdict(ratio)
        drawn.append(_text(_BAR_LEFT + _BAR_WIDTH + 60, _LINE, verdict, colour, is_bold=True))
    return drawn


def _verdict(ratio: float) -> tuple[str, str]:
    """Return the words for a ratio, and their colour."""
    if ratio >= _LEVEL:
        return f"{ratio:.1f}\N{MULTIPLICATION SIGN} better", _FLOTA_COLOUR
    if 1 / ratio >= _LEVEL:
        return f"{1 / ratio:.1f}\N{MULTIPLICATION SIGN} worse", _WORSE_COLOUR
    return "level", _NOTE_COLOUR


def _text(left: float, top: float, words: str, colour: str = "black", *, is_bold: bool = False) -> str:
    weight = ' font-weight="bold"' if is_bold else ""
    return f'<text x="{left:.0f}" y="{top + 11:.0f}" fill="{colour}"{weight}>{escape(words, quote=False)}</text>'
