"""Substitutes variables in the values of a Compose file.

The forms are $NAME, ${NAME}, ${NAME-d} and ${NAME:-d} (default), ${NAME?e} and ${NAME:?e} (error), ${NAME+a} and
${NAME:+a} (alternative), and $$ for a dollar. They may be nested.

With the colon an empty value counts as unset. Other dollars are literal. Keys are never changed, nor are extension
fields (x-…) at the top.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from flota.specs.services.hooks import HOOKS
from flota.stacks.compose.confidential import Confidential, derived
from flota.stacks.compose.tree import Items, Map, Place, Spot
from flota.stacks.compose.value_warnings import note

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_OPERATOR = re.compile(r":?[-?+]")
_MAX_DEPTH = 40
_MAX_LENGTH = 1 << 20
# A password hash in a default value is not expanded, as in `docker stack deploy`, which expands nothing in defaults.
_HASH = re.compile(r"(?<!\$)\$(?:2[aby]|apr1|[156])\$(?!\$)")
_REFERENCE = re.compile(rf"\$\$|\$\{{?({_NAME.pattern})")


def variables_in(text: str) -> set[str]:
    """The names of the variables that a text refers to."""
    return set(_REFERENCE.findall(text)) - {""}


class BadTemplate(ValueError):
    """A string whose variables cannot be substituted; the message is for the user."""


class Variables:
    """The values of variables, and the undefined ones that were used."""

    def __init__(self, values: Mapping[str, str]) -> None:
        self.values = values
        # name → its first use while undefined.
        self.unset: dict[str, Place] = {}

    def expand(self, text: str, place: Place | None = None) -> str:
        """`text` with all variables substituted. Raises BadTemplate."""
        if "$" not in text:
            return text
        return self._expand(text, place or Place(""), 0)

    def _expand(self, text: str, place: Place, depth: int) -> str:
        if depth > _MAX_DEPTH:
            raise BadTemplate(f"variables are nested more than {_MAX_DEPTH} levels deep")
        parts: list[str] = []
        at, size = 0, 0
        while (dollar := text.find("$", at)) >= 0:
            parts.append(text[at:dollar])
            part, at = self._one(text, dollar, place, depth)
            parts.append(part)
            size += len(part)
            if size > _MAX_LENGTH:
                raise BadTemplate(f"the text grows beyond {_MAX_LENGTH:,} characters")
        parts.append(text[at:])
        return derived("".join(parts), *parts)

    def _one(self, text: str, dollar: int, place: Place, depth: int) -> tuple[str, int]:
        """The value of the variable at `dollar`, and the position after it."""
        following = text[dollar + 1 : dollar + 2]
        if following == "$":
            return "$", dollar + 2
        if following == "{":
            end = _closing_brace(text, dollar + 2)
            return self._braced(text[dollar + 2 : end], place, depth), end + 1
        name = _NAME.match(text, dollar + 1)
        if name is None:
            return "$", dollar + 1
        return self._value(name[0], place), name.end()

    def _value(self, name: str, place: Place) -> str:
        value = self.values.get(name)
        if value is None:
            self.unset.setdefault(name, place)
            return ""
        return value

    def _braced(self, inside: str, place: Place, depth: int) -> str:
        name = _NAME.match(inside)
        if name is None:
            raise BadTemplate(f"${{{inside}}} names no variable: ${{NAME}} is needed, or $$ for a dollar")
        rest = inside[name.end() :]
        if not rest:
            return self._value(name[0], place)
        operator = _OPERATOR.match(rest)
        if operator is None:
            raise BadTemplate(
                f"${{{inside}}} cannot be read: after the name -, :-, ?, :?, + or :+ may follow ($$ is a dollar)"
            )
        word = rest[operator.end() :]
        value = self.values.get(name[0])
        there = bool(value) if operator[0].startswith(":") else value is not None
        match operator[0][-1]:
            case "+":
                return self._expand(word, place, depth + 1) if there else ""
            case "-" if not there and _HASH.search(word) and "${" not in word:
                return word
            case "-":
                return (value or "") if there else self._expand(word, place, depth + 1)
        if not there:
            what = self._expand(word, place, depth + 1)
            empty = "empty" if value is not None else "not set"
            raise BadTemplate(f"the variable {name[0]} is {empty}{f': {what}' if what else ', and it is required'}")
        return value or ""


def _closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that closes a `${`.

    Balanced braces inside, as in JSON, are part of the text. If the braces are unbalanced, only `${` counts as opening.
    """
    for opening in ("{", "${"):
        if (found := _matching_brace(text, start, opening)) >= 0:
            return found
    raise BadTemplate(f"${{{text[start : start + 30]} has no closing brace (write $$ for a dollar)")


def _matching_brace(text: str, start: int, opening: str) -> int:
    depth, at = 0, start
    while at < len(text):
        if text.startswith("$$", at):
            at += 2
        elif text.startswith(opening, at):
            depth, at = depth + 1, at + len(opening)
        elif text[at] == "}":
            if not depth:
                return at
            depth, at = depth - 1, at + 1
        else:
            at += 1
    return -1


def interpolate(tree: Map, variables: Variables) -> None:
    """Substitute the variables in all values of a file. Raises ComposeError."""
    for key in tree:
        if not key.startswith("x-"):
            spot = Spot(tree.place, ())
            tree[key] = _filled(tree[key], variables, spot.of(tree, key))


def _filled(value: object, variables: Variables, spot: Spot) -> object:
    if isinstance(value, str):
        try:
            filled = variables.expand(value, spot.place)
        except BadTemplate as error:
            raise spot.error(str(error)) from None
        if isinstance(filled, Confidential) and not _stays_hidden(spot.path):
            note(spot, "viewers can read this value of an encrypted file: only those in environment: become secrets")
        return filled
    if isinstance(value, Map):
        for key in value:
            value[key] = _filled(value[key], variables, spot.of(value, key))
    elif isinstance(value, Items):
        for index, each in enumerate(value):
            value[index] = _filled(each, variables, spot.of(value, index))
    return value


def _stays_hidden(path: tuple[str | int, ...]) -> bool:
    """Whether viewers cannot read the value at `path`.

    That holds if the value is not stored in a service spec, or is turned into a secret (encrypted_variables.py).
    """
    if path[0] != "services":
        return path[0] == "secrets"
    return path[2:3] in (("environment",), ("build",)) or (path[4:5] == ("environment",) and path[2] in HOOKS)
