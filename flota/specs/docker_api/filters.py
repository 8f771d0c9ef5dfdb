"""The rules of Docker's filters, which the command line and the Docker API server share. Pure.

All keys must match. One value of each key must match, except for labels, where all must. A `Table` says what each key
means for one kind of object; swarm_filters.py has the tables of the swarm's objects.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.specs.syntax.patterns import Pattern

FLAGS = {"true": True, "false": False, "1": True, "0": False}


class FilterValues(ABC):
    """The values of each filter key. A subclass parses them from its own syntax, and words the errors."""

    def __init__(self, values: dict[str, list[str]]) -> None:
        self._values = values
        self._patterns: dict[str, Pattern] = {}

    @abstractmethod
    def invalid(self, key: str, value: str, allowed: str) -> Exception:
        """Return the error for a filter's value."""

    def __contains__(self, key: str) -> bool:
        return bool(self._values.get(key))

    def get(self, key: str) -> list[str]:
        """All values given for `key`."""
        return self._values.get(key, [])

    def put(self, key: str, values: Iterable[str]) -> None:
        """Replace the values of `key`, for example to substitute ids for names."""
        self._values[key] = list(values)

    def starts(self, key: str, *texts: str) -> bool:
        """Whether `key` has no values, or one of its values is a prefix of one of `texts`."""
        return key not in self or any(text.startswith(value) for value in self.get(key) for text in texts if value)

    def equals(self, key: str, *texts: str) -> bool:
        """Whether `key` has no values, or one of its values equals one of `texts`."""
        return key not in self or any(value in texts for value in self.get(key))

    def is_word(self, key: str, *words: str, allowed: Sequence[str] = ()) -> bool:
        """Like `equals`, but ignoring case. If `allowed` is given, any other value is invalid."""
        if allowed:
            self.one_of(key, allowed)
        lowered = {word.lower() for word in words}
        return key not in self or any(value.lower() in lowered for value in self.get(key))

    def matches(self, key: str, *texts: str) -> bool:
        """Whether `key` has no values, or one of its values, as a regular expression, is found in one of `texts`."""
        if self.equals(key, *texts):
            return True
        patterns = [self._pattern(key, value) for value in self.get(key)]
        return any(pattern.is_in(text) for pattern in patterns for text in texts)

    def _pattern(self, key: str, value: str) -> Pattern:
        if value not in self._patterns:
            from flota.specs.syntax.patterns import Pattern

            try:
                self._patterns[value] = Pattern(value)
            except ValueError as error:
                raise self.invalid(key, value, f"a regular expression is needed: {error}") from None
        return self._patterns[value]

    def labels(self, key: str, labels: Mapping[str, str]) -> bool:
        """Whether all requested labels are present (KEY or KEY=VALUE)."""
        return all(_has(labels, wanted) for wanted in self.get(key))

    def unlabelled(self, key: str, labels: Mapping[str, str]) -> bool:
        """Whether none of the excluded labels is present (KEY or KEY=VALUE)."""
        return not any(_has(labels, unwanted) for unwanted in self.get(key))

    def one_of(self, key: str, allowed: Sequence[str]) -> None:
        """Raise the `invalid` error for a value of `key` that is not allowed. Case is ignored."""
        for value in self.get(key):
            if value.lower() not in allowed:
                from flota.specs.errors import did_you_mean

                raise self.invalid(key, value, f"one of {', '.join(allowed)} is needed{did_you_mean(value, allowed)}")

    def is_flag(self, key: str, state: bool) -> bool:
        """Whether the boolean filter `key` is absent or equals `state`."""
        return self.flag(key) in (None, state)

    def flag(self, key: str) -> bool | None:
        """Return the value of a boolean filter, or None if it is absent."""
        values = {FLAGS[value.lower()] for value in self.get(key) if value.lower() in FLAGS}
        if len(values) != 1 and key in self:
            raise self.invalid(key, ", ".join(self.get(key)), "true or false is needed")
        return values.pop() if values else None


def _has(labels: Mapping[str, str], wanted: str) -> bool:
    name, equals, value = wanted.partition("=")
    return name in labels and (not equals or labels[name] == value)


# Filter key → a predicate that tests whether an object matches that filter's values.
type Table[T] = Mapping[str, Callable[[FilterValues, T], bool]]


def passes[T](table: Table[T], wanted: FilterValues, obj: T) -> bool:
    """Whether an object matches all filters."""
    return all(test(wanted, obj) for key, test in table.items() if key in wanted)


def check[T](table: Table[T], wanted: FilterValues, blank: T) -> None:
    """Run each filter on the empty object `blank`, so that invalid values are rejected even with nothing to list."""
    for key, test in table.items():
        if key in wanted:
            test(wanted, blank)


def select[T](table: Table[T], wanted: FilterValues, objects: Iterable[T], blank: T) -> list[T]:
    """Return the objects that match all filters. `blank` is an empty object, for `check`."""
    check(table, wanted, blank)
    return [obj for obj in objects if passes(table, wanted, obj)]
