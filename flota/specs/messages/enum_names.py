"""Converts an enum's values to words for users, made from their names: ORDER_STOP_FIRST is stop-first.

Flags, Compose files, errors and Docker's API use the same words, so a new value needs no table.
"""

import re
from collections.abc import Collection
from functools import cache
from typing import TYPE_CHECKING, Any

from flota.specs.errors import BadValue, SpecError

if TYPE_CHECKING:
    from google.protobuf.descriptor import EnumDescriptor
    from google.protobuf.internal.enum_type_wrapper import _EnumTypeWrapper as Enum


def words[V: int](enum: Enum[V]) -> dict[str, V]:
    """Each word with its value, in the enum's order. UNSPECIFIED stands for an omitted value and has no word."""
    return words_of(enum.DESCRIPTOR)


@cache
def words_of(enum: EnumDescriptor) -> dict[str, Any]:
    """Like `words`, but takes the enum's descriptor, which is what message fields provide."""
    prefix = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", enum.name).upper() + "_"
    return {
        each.name.removeprefix(prefix).lower().replace("_", "-"): each.number
        for each in enum.values
        if not each.name.endswith("_UNSPECIFIED")
    }


def word[V: int](enum: Enum[V], value: V) -> str:
    """Return the word for a value, or the number if the value is from a newer release."""
    return next((word for word, each in words(enum).items() if each == value), str(value))


def read_word[V: int](enum: Enum[V], text: str, field: str, whole: object, but: Collection[str] = ()) -> V:
    """Parse an enum word. `whole` is the surrounding input, which the error quotes. Raises BadValue."""
    choices = {word: value for word, value in words(enum).items() if word not in but}
    if text.lower() not in choices:
        raise BadValue(whole, f"the {field} {text!r} is not one of {', '.join(sorted(choices) if but else choices)}")
    return choices[text.lower()]


def listed(choices: Collection[str], conjunction: str = "and") -> str:
    """Join the choices as "a, b and c"."""
    *front, last = choices
    return f"{', '.join(front)} {conjunction} {last}" if front else last


@cache
def _values(enum: Enum[Any]) -> frozenset[int]:
    return frozenset(enum.values())


def check_word[V: int](path: str, field: str, value: V, enum: Enum[V]) -> None:
    """Raise SpecError unless the value exists in the enum."""
    if value not in _values(enum):
        shown = word(enum, value) if value in enum.values() else value
        raise SpecError.of(path, field, shown, f"allowed are {listed(words(enum))}")
