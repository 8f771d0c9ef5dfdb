"""Parses `--filter KEY=VALUE`, checks it against the command's filters, and applies it to the rows of a table."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from flota.specs.docker_api.filters import FLAGS, FilterValues
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
lazy from flota.specs.errors import did_you_mean

_BY_PREFIX = ("id", "name", "route", "run", "image", "url")


class Filters(FilterValues):
    """The filters of one command line. An invalid value raises BadFlag."""

    def __init__(self, texts: Iterable[str], known: Sequence[str]) -> None:
        """Read `texts`; raises BadFlag when one is not KEY=VALUE or its key is not among `known`."""
        super().__init__({})
        for text in texts:
            key, equals, value = text.partition("=")
            key = key.strip().lower()
            if not equals:
                raise BadFlag(f"invalid --filter {text!r}: KEY=VALUE is needed, KEY one of {', '.join(known)}")
            if key not in known:
                raise BadFlag(
                    f"invalid --filter {text!r}: {key!r} is not one of {', '.join(known)}{did_you_mean(key, known)}"
                )
            self._values.setdefault(key, []).append(value.strip())

    def __bool__(self) -> bool:
        return bool(self._values)

    def invalid(self, key: str, value: str, allowed: str) -> BadFlag:
        """Return the error for a filter's value."""
        return BadFlag(f"invalid --filter {f'{key}={value}'!r}: {allowed}")

    def flag(self, key: str) -> bool | None:
        """Return the value of a boolean filter, or None if it is absent or has both values."""
        self.one_of(key, tuple(FLAGS))
        values = {FLAGS[value.lower()] for value in self.get(key)}
        return values.pop() if len(values) == 1 else None

    def rows(self, rows: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Return the rows of a table that match. A key is the name of a field in lower case, or its singular."""
        return [row for row in rows if all(self._matches(key, row) for key in self._values)]

    def _matches(self, key: str, row: Mapping[str, Any]) -> bool:
        cell = next((str(value) for field, value in row.items() if field.lower() in (key, f"{key}s")), "")
        # A cell may be a list, such as "shop, blog", or end with a remark, such as "open (HTTP)" or "3 *".
        items = [cell, *(item.strip() for item in cell.split(",")), cell.partition(" ")[0].rstrip(":")]
        return self.starts(key, *items) if key in _BY_PREFIX else self.is_word(key, *items)

    def label_map(self, key: str) -> dict[str, str]:
        """Return the label filters as API requests take them: an empty value matches any value."""
        labels: dict[str, str] = {}
        for name, _, value in (wanted.partition("=") for wanted in self.get(key)):
            earlier = labels.get(name, "")
            if value and earlier not in ("", value):
                echo(f"Warning: --filter {key}={name} has several values; only the last one applies", err=True)
            labels[name] = value or earlier
        return labels
