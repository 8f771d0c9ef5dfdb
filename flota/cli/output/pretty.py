"""Formats objects for `inspect --pretty`: one `Field:   value` per line, with sections indented by a space.

Names and order are Docker's, so that scripts which grep for `State:` work.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from flota.terminal.output.screen import Escaped

_WIDTH = 24


class Lines:
    """Collects output lines. Values start in column `width`, or directly after their names if it is 0."""

    def __init__(self, width: int = _WIDTH) -> None:
        self._lines: list[str] = []
        self._width = width

    def field(self, name: str, value: Any, depth: int = 0) -> None:
        """Add a `name: value` line, with the value aligned."""
        self._lines.append(f"{' ' * depth}{f'{name}: ':<{max(0, self._width - depth)}}{value}".rstrip())

    def some(self, name: str, value: Any, depth: int = 0) -> None:
        """Add a field unless its value is empty."""
        if value not in (None, "", 0, [], (), {}):
            self.field(name, value, depth)

    def title(self, name: str, depth: int = 0) -> None:
        """Add a heading."""
        self._lines.append(f"{' ' * depth}{name}:")

    def text(self, text: str) -> None:
        """Add a line."""
        self._lines.append(text)

    def content(self, text: str) -> None:
        """Add the lines of a file. A pipe gets them unchanged; on a terminal, they are indented and escaped."""
        lines = text.rstrip("\n").split("\n")
        self._lines += (f" {line}" for line in lines) if sys.stdout.isatty() else map(Escaped, lines)

    def mapping(self, name: str, values: Mapping[str, str], depth: int = 0, mark: str = "") -> None:
        """Add a heading and KEY=VALUE lines, unless `values` is empty."""
        if values:
            self.title(name, depth)
            for key, value in sorted(values.items()):
                self._lines.append(f"{' ' * (depth + 1)}{mark}{key}{f'={value}' if value else ''}")

    def listed(self, name: str, values: Iterable[str], depth: int = 0) -> None:
        """Add a heading and one line per value, unless `values` is empty."""
        found = list(values)
        if found:
            self.title(name, depth)
            self._lines += [f"{' ' * (depth + 1)}{value}" for value in found]

    def __iter__(self) -> Iterator[str]:
        return iter(self._lines)
