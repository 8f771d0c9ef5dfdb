"""The tree of a Compose file: dicts, lists and scalars that know their lines.

`Map` and `Items` are subclasses of dict and list that also store the file and line of each value. Numbers keep their
original text, because `VERSION: 1.10` in an environment means the string.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

from flota.specs.errors import BadValue
from flota.specs.messages.diagnostics import Wording
from flota.stacks.errors import ComposeError


@dataclass(frozen=True, slots=True)
class Place:
    """A line of a file; line 0 is the file as a whole."""

    file: str
    line: int = 0


class Gap(NamedTuple):
    """A value with unset variables (unset_variables.py), or an invalid one that is left out (invalid_values.py)."""

    path: tuple[str | int, ...]
    place: Place
    # The value after the substitution.
    text: str
    # As in `Variables.unset`.
    unset: Mapping[str, Place]
    # Why the value is invalid.
    fault: str = ""


class Map(dict[str, Any]):
    """A mapping that records the file and line of each key."""

    __slots__ = ("gaps", "overrides", "place", "places", "resets")

    def __init__(self, place: Place) -> None:
        super().__init__()
        self.place = place
        self.places: dict[str, Place] = {}
        # Keys marked !reset (which removes the earlier file's value) and !override (which replaces instead of merging).
        self.resets: set[str] = set()
        self.overrides: set[str] = set()
        # Of a service, network, volume, secret or config: its incomplete and invalid values.
        self.gaps: list[Gap] | None = None

    def put(self, key: str, value: Any, place: Place | None = None) -> None:
        """Set a key. Without `place`, the key keeps its previous place or gets the mapping's place."""
        self[key] = value
        self.places[key] = place or self.places.get(key, self.place)

    def drop(self, key: str) -> Any:
        """Remove a key; returns its value, or None when it was missing."""
        self.places.pop(key, None)
        return self.pop(key, None)

    def place_of(self, key: str) -> Place:
        """The place of a key."""
        return self.places.get(key, self.place)


def map_of(place: Place, /, **entries: object) -> Map:
    """Return a Map of `entries`, all located at `place`."""
    made = Map(place)
    made.update(entries)
    return made


class Items(list[Any]):
    """A list that records the file and line of each item."""

    __slots__ = ("place", "places")

    def __init__(self, place: Place, items: Iterable[Any] = ()) -> None:
        super().__init__(items)
        self.place = place
        self.places: list[Place] = [place] * len(self)

    def put(self, value: Any, place: Place | None = None) -> None:
        """Append a value together with its place."""
        self.append(value)
        self.places.append(place or self.place)

    def place_of(self, index: int) -> Place:
        """The place of an item."""
        return self.places[index] if index < len(self.places) else self.place


class WrittenInt(int):
    """An integer with its original text: 0440, 0x1F, 1_000."""

    written: str

    def __new__(cls, value: int, written: str) -> WrittenInt:
        number = super().__new__(cls, value)
        number.written = written
        return number


class WrittenFloat(float):
    """A float with its original text: 1.10, 1e3."""

    written: str

    def __new__(cls, value: float, written: str) -> WrittenFloat:
        number = super().__new__(cls, value)
        number.written = written
        return number


class Normalized(str):
    """The canonical text of a duration, size or CPU count. Errors quote `written`, the file's spelling."""

    written: str


def text_of(scalar: Any) -> str:
    """A scalar's original text."""
    if isinstance(scalar, str):
        return scalar
    if isinstance(scalar, bool):
        return "true" if scalar else "false"
    if isinstance(scalar, WrittenInt | WrittenFloat):
        return scalar.written
    return "" if scalar is None else str(scalar)


def key_path(path: Iterable[str | int]) -> str:
    """Format a key path, such as services.web.ports[0]."""
    text = ""
    for part in path:
        text += f"[{part}]" if isinstance(part, int) else f".{part}" if text else part
    return text


def place_at(tree: Any, path: Iterable[str | int]) -> Place:
    """The place of the value at `path`, or of the deepest part of the path that exists."""
    place: Place = tree.place
    for part in path:
        match tree, part:
            case Map(), str(key) if key in tree:
                place, tree = tree.place_of(key), tree[key]
            case Items(), int(index) if index < len(tree):
                place, tree = tree.place_of(index), tree[index]
            case _:
                break
    return place


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """The place of a value for error messages: file, line, and the path of keys."""

    place: Place
    path: tuple[str | int, ...]

    def of(self, tree: Map | Items, key: str | int) -> SourceLocation:
        """Return the location of a key or item in `tree`, where `tree` is the value at this location."""
        place = tree.place_of(key)  # type: ignore[arg-type]
        return SourceLocation(place, (*self.path, key))

    def error(self, message: Wording, missing_path: str = "") -> ComposeError:
        """An error about the value."""
        return ComposeError(message, self.place.file, self.place.line, key_path(self.path), missing_path)

    def fail(self, message: Wording) -> NoReturn:
        """Raise an error about the value."""
        raise self.error(message)

    def bad(self, error: BadValue) -> ComposeError:
        """Convert a value parser's BadValue into a ComposeError with this location."""
        return self.error(f"invalid value {error.value!r}: {error.allowed}")


def copy[T](value: T) -> T:
    """A deep copy; scalars are shared."""
    if isinstance(value, Map):
        twin = Map(value.place)
        for key, each in value.items():
            twin.put(key, copy(each), value.place_of(key))
        twin.resets, twin.overrides = set(value.resets), set(value.overrides)
        twin.gaps = value.gaps
        return twin  # type: ignore[return-value]
    if isinstance(value, Items):
        twins = Items(value.place)
        for index, each in enumerate(value):
            twins.put(copy(each), value.place_of(index))
        return twins  # type: ignore[return-value]
    return value
