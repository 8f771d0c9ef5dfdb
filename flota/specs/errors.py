"""Errors in user input.

A parser raises BadValue with the value and what is allowed. Its caller adds the location: a flag's name, or a key and
line of a Compose file. A validation rule raises SpecError with the field's path, which can be mapped back to a line.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Self

from flota.specs.messages.diagnostics import Diagnostic, Wording
from flota.specs.messages.error_texts import quoted, shortened

type Path = tuple[str | int, ...]


def invalid(field: str, value: object, allowed: Wording) -> Diagnostic:
    """Return the message that refuses a value. Its name "value" is the value as the text quotes it."""
    return Diagnostic(f"invalid {field} {quoted(value)}: ", names={"value": quoted(value)}) + allowed


class BadValue(ValueError):
    """An invalid value; `allowed` describes valid ones, and `rule` is its record."""

    def __init__(self, value: object, allowed: Wording) -> None:
        super().__init__(f"{quoted(value)}: {allowed}")
        self.value = value
        self.allowed = str(allowed)
        self.rule = Diagnostic.of(allowed)

    def of(self, field: str) -> Diagnostic:
        """Return the full error message for the named field."""
        names = {"kind": field} if self.rule.code else {}
        return invalid(field, self.value, self.rule) + Diagnostic(names=names)


class SpecError(ValueError):
    """A message fails validation. The error text is one line.

    `path` locates the field within the message where validation began, such as ("task", "container", "mounts", 0,
    "target"). The check of a nested message sets only its part of the path, and `within` adds the rest.
    """

    def __init__(self, path: str | Path, message: Wording, value: object = None, allowed: Wording = "") -> None:
        super().__init__(message)
        self.path: Path = tuple(path.split(".")) if isinstance(path, str) and path else tuple(path)
        self.value = value
        self.allowed = str(allowed)
        self.rule = Diagnostic.of(allowed)

    @classmethod
    def of(cls, path: str | Path, field: str, value: object, allowed: Wording) -> Self:
        """`field` is a readable name of the field."""
        return cls(path, invalid(shortened(field), value, allowed), value, allowed)


class NotSupported(SpecError):
    """A feature that Docker supports but flota does not."""


@contextmanager
def within(*path: str | int) -> Iterator[None]:
    """Prefix the path of errors raised in this block with `path`."""
    try:
        yield
    except SpecError as error:
        error.path = (*path, *error.path)
        raise


def check_each[T](field: str, items: Iterable[T], check: Callable[[T], object]) -> None:
    """Check every item of a repeated field."""
    for index, item in enumerate(items):
        with within(field, index):
            check(item)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return `; did you mean 'x'?` for the known word closest to `word`, or "" if none is close."""
    # Imported lazily: only the error path needs it.
    from difflib import get_close_matches

    close = get_close_matches(word, list(known), n=1, cutoff=0.6)
    return f"; did you mean {close[0]!r}?" if close else ""
