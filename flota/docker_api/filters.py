"""The `filters` of a query: {"label": ["a=b"]} or, as old clients write it, {"label": {"a=b": true}}. Pure.

selection.py has the filters that each list and each prune supports.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from flota.base.patterns import Pattern
from flota.base.wall_time import wall_time_ns
from flota.docker_api.translation.fields import parse_json
from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api.values import parse_moment


class Filters:
    """Parsed filters. All keys must match. One value per key must match, except for labels, where all must match."""

    def __init__(self, text: str, known: Collection[str]) -> None:
        """Parse `text`. Raises InvalidArgument for a malformed filter, or a key that is not in `known`."""
        self._values: dict[str, list[str]] = {}
        self._patterns: dict[str, list[Pattern]] = {}
        self._now = wall_time_ns()
        if not text:
            return
        try:
            given = parse_json(text)
        except ValueError:
            given = None
        if not isinstance(given, dict):
            raise InvalidArgument.of("filters", text, "a JSON object of lists of strings is needed")
        for key, values in given.items():
            if isinstance(values, dict):
                values = [value for value, wanted in values.items() if wanted]
            if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
                raise InvalidArgument.of("filters", text, f"{key} needs a list of strings")
            if key not in known:
                raise InvalidArgument(f"invalid filter '{key}': one of {', '.join(known)} is needed")
            self._values[key] = values

    def __contains__(self, key: str) -> bool:
        return bool(self._values.get(key))

    def get(self, key: str) -> list[str]:
        """All values given for `key`."""
        return self._values.get(key, [])

    def starts(self, key: str, *texts: str) -> bool:
        """Whether `key` has no values, or one of its values is a prefix of one of `texts`."""
        return not self.get(key) or any(text.startswith(value) for value in self.get(key) for text in texts if value)

    def put(self, key: str, values: Iterable[str]) -> None:
        """Replace the values of `key`, for example to substitute ids for names."""
        self._values[key] = list(values)

    def matches(self, key: str, *texts: str) -> bool:
        """Whether `key` has no values, or one of its values, as a regular expression, is found in one of `texts`.

        Raises InvalidArgument for an invalid expression.
        """
        if self.equals(key, *texts):
            return True
        return any(pattern.is_in(text) for pattern in self._patterns_of(key) for text in texts)

    def _patterns_of(self, key: str) -> list[Pattern]:
        if key not in self._patterns:
            self._patterns[key] = [self._pattern(key, value) for value in self.get(key)]
        return self._patterns[key]

    def _pattern(self, key: str, value: str) -> Pattern:
        try:
            return Pattern(value)
        except ValueError as error:
            raise InvalidArgument.of(f"filter {key}", value, f"a regular expression is needed: {error}") from None

    def equals(self, key: str, *texts: str) -> bool:
        """Whether `key` has no values, or one of its values equals one of `texts`."""
        return not self.get(key) or any(value in texts for value in self.get(key))

    def labels(self, key: str, labels: Mapping[str, str]) -> bool:
        """True when all requested labels are present (KEY or KEY=VALUE)."""
        return all(_has(labels, wanted) for wanted in self.get(key))

    def unlabelled(self, key: str, labels: Mapping[str, str]) -> bool:
        """True when none of the excluded labels is present (KEY or KEY=VALUE)."""
        return not any(_has(labels, unwanted) for unwanted in self.get(key))

    def moment(self, key: str) -> int | None:
        """Return the single time given for `key` in nanoseconds, or None if there is none. Raises InvalidArgument."""
        if len(self.get(key)) > 1:
            raise InvalidArgument.of(f"filter {key}", ", ".join(self.get(key)), "one moment is needed")
        for value in self.get(key):
            try:
                return parse_moment(value, self._now)
            except ValueError:
                raise InvalidArgument.of(
                    f"filter {key}", value, "a duration (24h), a date (2026-01-31T12:00:00Z) or Unix seconds are needed"
                ) from None
        return None

    def one_of(self, key: str, allowed: Iterable[str]) -> None:
        """Raise InvalidArgument when a value for `key` is not allowed."""
        words = list(allowed)
        for value in self.get(key):
            if value not in words:
                raise InvalidArgument.of(f"filter {key}", value, f"one of {', '.join(words)} is needed")

    def flag(self, key: str) -> bool | None:
        """Return the value of a boolean filter, or None if it is absent. Raises InvalidArgument."""
        values = {value.lower() in ("1", "true") for value in self.get(key) if value.lower() in _FLAGS}
        if len(values) != 1 and key in self:
            raise InvalidArgument.of(f"filter {key}", ", ".join(self.get(key)), "true or false is needed")
        return values.pop() if values else None


_FLAGS = ("0", "1", "true", "false")


def _has(labels: Mapping[str, str], wanted: str) -> bool:
    name, equals, value = wanted.partition("=")
    return name in labels and (not equals or labels[name] == value)
