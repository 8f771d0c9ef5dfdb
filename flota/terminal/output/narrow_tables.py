"""Fits a table into a terminal that is too narrow for it, without cutting any value. Pure.

Empty columns are left out, and long cells wrap. If that is not enough, the widest columns move below their rows.
"""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from flota.terminal.output.wrapping import columns_of, filled

_GAP = 2
# A cell wraps only if it is wider than this, and into about this many lines at most.
_MIN_WRAPPED = 16
_MAX_LINES = 3
# These columns identify a row or give its state, and move last.
_ESSENTIAL = ("NAME", "HOSTNAME", "REPLICAS", "CURRENT STATE")


def fitted(header: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> Iterator[str]:
    """Yield the lines of the table."""
    cells = {index: [row[index] for row in rows] for index in range(len(header))}
    shown = [index for index in cells if not index or not rows or any(cells[index])]
    natural = {index: max(map(columns_of, [header[index], *cells[index]])) for index in shown}
    widths = {index: _min_width(header[index], cells[index]) for index in shown}

    def spare() -> int:
        return width - sum(widths.values()) - _GAP * (len(widths) - 1)

    while spare() < 0 and len(widths) > 1:
        movable = [index for index in widths if index]
        del widths[max(movable, key=lambda index: (header[index] not in _ESSENTIAL, natural[index]))]
    for index in sorted(widths, key=lambda index: natural[index] - widths[index]):
        widths[index] = min(natural[index], widths[index] + max(0, spare()))
    yield from _row_lines(header, widths)
    for row in rows:
        yield from _row_lines(row, widths)
        for index in shown:
            if index not in widths and row[index]:
                yield from filled(f"  {header[index].lower()}: {row[index]}", width, 4)


def one_line_each(
    header: Sequence[str], rows: Sequence[Sequence[str]], width: int, optional: Sequence[str], below: str
) -> Iterator[str]:
    """Like `fitted`, but leave out `optional` columns until the rows fit. The column `below` goes under its rows."""
    columns = {title: [title, *(row[index] for row in rows)] for index, title in enumerate(header)}
    notes = ["", *columns[below][1:]]
    widths = {
        index: max(map(columns_of, cells))
        for index, (title, cells) in enumerate(columns.items())
        if title != below and any(cells[1:])
    }
    droppable = list(map(header.index, optional))
    while sum(widths.values()) + _GAP * (len(widths) - 1) > width:
        if not droppable:
            yield from fitted(header, rows, width)
            return
        widths.pop(droppable.pop(0), None)
    for row, note in zip([header, *rows], notes, strict=True):
        yield from _row_lines(row, widths)
        if note:
            yield from filled(f"  {below.lower()}: {note}", width, 4)


def _min_width(header: str, cells: Sequence[str]) -> int:
    lines = [line for cell in cells for line in filled(cell, max(_MIN_WRAPPED, len(cell) // _MAX_LINES))]
    return max(map(columns_of, [*filled(header, 0), *lines]))


def _row_lines(row: Sequence[str], widths: dict[int, int]) -> Iterator[str]:
    for parts in zip_longest(*(filled(row[index], width) for index, width in widths.items()), fillvalue=""):
        padded = (part + " " * (width - columns_of(part)) for part, width in zip(parts, widths.values(), strict=True))
        yield (" " * _GAP).join(padded).rstrip()
