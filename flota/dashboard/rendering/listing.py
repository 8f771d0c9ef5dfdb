"""Sorts and filters a page's list by the query parameters `sort` and `q`. Pure.

The page's update stream has the same parameters, so live updates keep the order and the filter.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple
from urllib.parse import urlencode

from flota.client.text.formatting import natural
from flota.dashboard.state.tones import RANKS


class Status(NamedTuple):
    """A value that is sorted by its colour, and filtered by its text."""

    tone: str
    text: str


type Value = str | float | Status


class Listing[T]:
    """The rows to show. `sort` is a column's label in lower case, with a leading "-" for descending order."""

    def __init__(
        self, query: Mapping[str, str], rows: Iterable[T], columns: Mapping[str, Callable[[T], Value]]
    ) -> None:
        """`columns` returns a row's value by label. The filter searches the values that are text."""
        self.labels = list(columns)
        self.text = query.get("q", "")
        self.sort = query.get("sort", "")
        self.rows = list(rows)
        self.total = len(self.rows)
        # The page's other parameters, such as the range of its charts. `page` belongs to the update stream.
        self.other_parameters = {name: value for name, value in query.items() if name not in ("q", "sort", "page")}
        if words := self.text.casefold().split():
            self.rows = [row for row in self.rows if _contains([value(row) for value in columns.values()], words)]
        if value_of := {label.lower(): value for label, value in columns.items()}.get(self.sort.removeprefix("-")):
            self.rows.sort(key=lambda row: _sort_key(value_of(row)), reverse=self.sort.startswith("-"))
            # Empty cells come last in both directions.
            self.rows.sort(key=lambda row: not str(value_of(row)).strip())

    def direction(self, label: str) -> str:
        """Return the column's value for `aria-sort`, or "" if the list is not sorted by it."""
        return {label.lower(): "ascending", f"-{label.lower()}": "descending"}.get(self.sort, "")

    def link(self, label: str) -> str:
        """Return the link that sorts by a column, or reverses its order."""
        sign = "-" if self.direction(label) == "ascending" else ""
        parameters = {**self.other_parameters, "q": self.text, "sort": sign + label.lower()}
        return f"?{urlencode({name: value for name, value in parameters.items() if value})}"


def _contains(values: list[Value], words: list[str]) -> bool:
    cells = (value.text if isinstance(value, Status) else value for value in values)
    text = " ".join(value for value in cells if isinstance(value, str)).casefold()
    return all(word in text for word in words)


def _sort_key(value: Value) -> tuple[float, list[tuple[int, int, str]]]:
    if isinstance(value, Status):
        return RANKS[value.tone], natural(value.text)
    return (0, natural(value.casefold())) if isinstance(value, str) else (value, [])
