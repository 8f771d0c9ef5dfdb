"""Typed access to the JSON of requests, which flota/specs/docker_api/go_json.py reads.

Unknown fields are ignored. The error for a wrong type states the field's path, its value and the expected type.
"""

import base64
import json
from collections.abc import Mapping
from typing import Any

from google.protobuf.duration_pb2 import Duration

from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api.go_json import ANY_KEY, folded, read_json, shaped
from flota.specs.messages.enum_names import words
from flota.specs.syntax.units import duration_message

_INT64 = range(-(1 << 63), 1 << 63)
UINT64 = range(1 << 64)
UINT32 = range(1 << 32)
INT32 = range(-(1 << 31), 1 << 31)
PORTS = range(1 << 16)


def parse_json(text: str | bytes) -> Any:
    """Parse a client's JSON. Raises ValueError, also if the nesting is too deep or a string is not Unicode."""
    try:
        value = read_json(text)
        # JSON can escape half of a surrogate pair, which no protobuf string can hold.
        json.dumps(value, ensure_ascii=False).encode()
        return value
    except UnicodeEncodeError:
        raise ValueError("a string has a lone surrogate") from None
    except RecursionError:
        raise ValueError("too many nested levels") from None


class Fields:
    """A JSON object with typed accessors. Each accessor raises InvalidArgument for a wrong type."""

    def __init__(self, value: Any, path: str = "", *, is_map: bool = False) -> None:
        if value is None:
            value = {}
        if not isinstance(value, dict):
            raise InvalidArgument.of(path or "request", _short(value), "a JSON object is needed")
        self.path = path
        self._values: dict[str, Any] = value
        self._is_map = is_map
        self._folded: dict[str, Any] | None = None

    def __bool__(self) -> bool:
        return any(value is not None for value in self._values.values())

    def names(self) -> list[str]:
        return list(self._values)

    def at(self, name: str) -> str:
        """The path of a field."""
        return _below(self.path, name)

    def raw(self, name: str) -> Any:
        """The value as received; None when absent."""
        if self._is_map:
            return self._values.get(name)
        if self._folded is None:
            self._folded = folded(self._values)
        return self._folded.get(name.casefold())

    def has(self, name: str) -> bool:
        """Whether the field is there and not null."""
        return self.raw(name) is not None

    def _typed[E](self, name: str, kind: type[E], needed: str, default: E) -> E:
        value = self.raw(name)
        if value is None:
            return default
        if not isinstance(value, kind) or (kind is not bool and isinstance(value, bool)):
            raise InvalidArgument.of(self.at(name), _short(value), f"{needed} is needed")
        return value

    def text(self, name: str) -> str:
        """A string; empty when absent."""
        return self._typed(name, str, "a string", "")

    def data(self, name: str) -> bytes:
        """Bytes in base64; empty when absent."""
        # Go's clients use the standard alphabet; Docker's documentation specifies the URL-safe one.
        text = self.text(name).translate(str.maketrans("-_", "+/"))
        try:
            return base64.b64decode(text, validate=True)
        except ValueError:
            # The message must not quote the data, which may be secret. Keep its first words: the Swarmpit UI matches on
            # them and retries with base64-encoded data.
            raise InvalidArgument(f"illegal base64 data in {self.at(name)}") from None

    def flag(self, name: str) -> bool:
        """A boolean; false when absent."""
        return self._typed(name, bool, "true or false", False)

    def number(self, name: str, allowed: range = _INT64) -> int:
        """A whole number; 0 when absent."""
        value: Any = self.raw(name)
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if value is None:
            return 0
        if not isinstance(value, int) or isinstance(value, bool):
            raise InvalidArgument.of(self.at(name), _short(value), "a whole number is needed")
        if value not in allowed:
            raise InvalidArgument.of(self.at(name), value, f"{allowed.start} to {allowed.stop - 1} is allowed")
        return value

    def ratio(self, name: str) -> float:
        """A number; 0 when absent."""
        value: Any = self.raw(name)
        if value is None:
            return 0.0
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise InvalidArgument.of(self.at(name), _short(value), "a number is needed")
        return float(value)

    def duration(self, name: str) -> Duration | None:
        """A number of nanoseconds as a Duration; None when absent."""
        return duration_message(self.number(name)) if self.has(name) else None

    def items(self, name: str) -> list[Any]:
        """A list; empty when absent."""
        value: list[Any] = self._typed(name, list, "a list", [])
        return value

    def texts(self, name: str) -> list[str]:
        """A list of strings; empty when absent."""
        values: list[str] = shaped(self.items(name), [""])
        for position, value in enumerate(values):
            if not isinstance(value, str):
                raise InvalidArgument.of(f"{self.at(name)}[{position}]", _short(value), "a string is needed")
        return values

    def labels(self, name: str) -> dict[str, str]:
        """An object of strings; empty when absent."""
        values: dict[str, str] = shaped(self._typed(name, dict, "an object of strings", {}), {ANY_KEY: ""})
        for key, value in values.items():
            if not isinstance(value, str):
                raise InvalidArgument.of(_below(self.at(name), key), _short(value), "a string is needed")
        return values

    def part(self, name: str) -> Fields:
        """A nested object; empty when absent."""
        return Fields(self.raw(name), self.at(name))

    def mapping(self, name: str) -> Fields:
        """A nested map, whose keys keep their case; empty when absent."""
        return Fields(self.raw(name), self.at(name), is_map=True)

    def parts(self, name: str) -> list[Fields]:
        """A list of objects; empty when absent."""
        return [Fields(value, f"{self.at(name)}[{index}]") for index, value in enumerate(self.items(name))]

    def choice(self, name: str, enum: Any) -> Any:
        """Map the field's string, in Docker's spelling, to a value of the protobuf `enum`; 0 when absent or empty."""
        return self.one_of(name, words(enum))

    def one_of(self, name: str, choices: Mapping[str, int]) -> int:
        """Map the field's string to its value in `choices`; 0 when absent or empty."""
        text = self.text(name)
        if not text:
            return 0
        if text.lower() not in choices:
            raise InvalidArgument.of(self.at(name), text, f"one of {', '.join(choices)} is needed")
        return choices[text.lower()]


def _below(path: str, name: str) -> str:
    shown = name if name.isprintable() else repr(name)
    return f"{path}.{shown}" if path else shown


def _short(value: Any) -> Any:
    text = repr(value)
    return value if len(text) <= 60 else f"{text[:57]}..."
