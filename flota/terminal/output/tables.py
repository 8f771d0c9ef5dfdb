"""Prints rows as Docker's tables, through a Go template, as JSON lines, as YAML, or only their ids.

Each view defines its columns: (field, header). The widths are those of Go's tabwriter as Docker uses it: at least 10,
three spaces between columns. A table that is wider than the terminal is laid out by narrow_tables.py.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import click

from flota.specs.messages.wording import readable
from flota.terminal.output.screen import echo, echo_rendered, escaped, is_for_people, width_of
lazy from flota.stacks.compose.writing import any_to_yaml
lazy from flota.templates import Row, Template, TemplateError, to_json
lazy from flota.terminal.failures import BadFlag
lazy from flota.terminal.output.narrow_tables import fitted, one_line_each

_MINIMUM = 10
_PADDING = 3


class Column(NamedTuple):
    """One field of a row and its header."""

    field: str
    header: str


def print_rows(
    columns: Sequence[Column],
    rows: Iterable[Mapping[str, Any]],
    form: str | None = None,
    quiet: bool = False,
    more_headers: Mapping[str, str] | None = None,
    labels: Sequence[Mapping[str, str]] | None = None,
    key: str = "ID",
) -> None:
    """Print `rows`: `form` is None or "table" (a table), "json", "yaml", a Go template, or
    "table TEMPLATE".

    `quiet` prints only the field `key`. Fields that only templates use have their headers in `more_headers`; `labels`,
    one mapping per row, are for `.Label "key"`. Raises BadFlag for a bad template.
    """
    listed = list(rows)
    if quiet and form is None:
        for row in listed:
            if row[key] != "":
                click.echo(escaped(str(row[key])) if sys.stdout.isatty() else row[key])
        return
    if form in (None, "table", ""):
        lines = [[column.header for column in columns]]
        lines += [[_cell(row[column.field]) for column in columns] for row in listed]
        echo(*table_lines(lines), exact=True)
        return
    _print_formatted(columns, listed, str(form), more_headers or {}, labels or [{} for _ in listed])


def _print_formatted(
    columns: Sequence[Column],
    rows: list[Mapping[str, Any]],
    form: str,
    more_headers: Mapping[str, str],
    labels: Sequence[Mapping[str, str]],
) -> None:
    if form == "json":
        for row in rows:
            click.echo(to_json(dict(sorted(row.items()))))
        return
    if form == "yaml":
        click.echo(any_to_yaml(rows), nl=False)
        return
    known = {column.field: column.header for column in columns} | dict(more_headers)
    table = form.startswith("table ")
    if table and sys.stdout.isatty():
        rows, labels = list(map(_escaped_values, rows)), list(map(_escaped_values, labels))
    try:
        template = Template(form.removeprefix("table ").strip() if table else form)
        lines = [
            template.render(Row(row, {"Label": lambda key, own=own: own.get(key, "")}))
            for row, own in zip(rows, labels, strict=True)
        ]
        if table:
            header = template.render(Row(known, {"Label": _label_header}))
            lines.insert(0, header)
    except TemplateError as error:
        raise BadFlag(f"invalid --format {form!r}: {error}") from None
    if table:
        lines = align([line.split("\t") for line in lines])
    for line in lines:
        echo_rendered(line, form)


def _escaped_values(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """Keep the values from adding rows or columns to a template's table."""
    return {key: escaped(value).replace("\t", " ") if isinstance(value, str) else value for key, value in row.items()}


def _label_header(key: str) -> str:
    """The last part of a label's key."""
    return key.rpartition(".")[2].replace("-", " ").replace("_", " ").upper()


def _cell(value: object) -> str:
    return value if isinstance(value, str) else str(value)


def table_lines(table: Sequence[Sequence[str]], optional: Sequence[str] = (), below: str = "") -> list[str]:
    """Lay out a header and its rows for standard output. For `optional` and `below`, see `one_line_each`."""
    if is_for_people():
        table = [[readable(cell).replace("\t", " ") for cell in row] for row in table]
    table = [list(map(escaped, row)) for row in table]
    lines, width = align(table), width_of(sys.stdout)
    if not width or max(map(len, lines)) <= width:
        return lines
    if optional and table[1:]:
        return list(one_line_each(table[0], table[1:], width, optional, below))
    return list(fitted(table[0], table[1:], width))


def align(lines: Sequence[Sequence[str]]) -> list[str]:
    """Align rows of cells in columns, without trailing padding."""
    widths: list[int] = []
    for cells in lines:
        for index, cell in enumerate(cells[:-1]):
            width = max(_MINIMUM, len(cell) + _PADDING)
            if index < len(widths):
                widths[index] = max(widths[index], width)
            else:
                widths.append(width)
    return [
        "".join([*(cell.ljust(widths[index]) for index, cell in enumerate(cells[:-1])), cells[-1]]).rstrip()
        for cells in lines
    ]
