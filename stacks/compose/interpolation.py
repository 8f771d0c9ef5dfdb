"""Substitutes variables in the values of a Compose file.

The forms are $NAME, ${NAME}, ${NAME-d} and ${NAME:-d} (default), ${NAME?e} and ${NAME:?e} (error), ${NAME+a} and
${NAME:+a} (alternative), and $$ for a dollar. They may be nested.

With the colon an empty value counts as unset. Other dollars are literal. Keys are never changed, nor are extension
fields (x-…) at the top.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from flota.specs.findings import Finding
from flota.specs.services.hooks import HOOKS
from flota.stacks.compose.confidential import Confidential, derived, unset_in
from flota.stacks.compose.limits import SIGNS, TEXT, spend
from flota.stacks.compose.tree import Gap, Items, Map, Place, SourceLocation, key_path
from flota.stacks.compose.value_warnings import note

# Begins a value that stands for an unknown one. Whether that is set is unknown too, so ${NAME:+text} passes it on.
PLACEHOLDER = "flotaplaceholder"
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_OPERATOR = re.compile(r":?[-?+]")
_HIDDEN_KEYS = (("environment",), ("build",), ("command",), ("entrypoint",))
_MAX_DEPTH = 40
_MAX_LENGTH = 1 << 20
# A password hash in a default value is not expanded, as in `docker stack deploy`, which expands nothing in defaults.
_HASH = re.compile(r"(?<!\$)\$(?:2[aby]|apr1|[156])\$(?!\$)")
_REFERENCE = re.compile(rf"\$\$|\$\{{?({_NAME.pattern})")
_START = re.compile(rf"\$(?:[${{]|{_NAME.pattern})")
_BRACE = re.compile(r"\$[${]|[{}]")
_BRACED = re.compile(rf"\$\{{({_NAME.pattern})")
_WORD = re.compile(rf"(?:(?<![A-Za-z0-9])|(?=\$[A-Z_]+\b))\$({_NAME.pattern})")
_CONVENTIONAL = re.compile(r"(?<![^\s=:/@,])\$([A-Z]+(?:\d*_[A-Z0-9_]+)?)\b")
_CREDENTIAL = re.compile(r"PASS|PWD|SECRET|TOKEN|KEY|SALT", re.IGNORECASE)


def variables_in(text: str) -> set[str]:
    """The names of the variables that a text refers to."""
    return set(_REFERENCE.findall(text)) - {""}


def signs_in(text: str) -> int:
    """The number of dollar signs and braces, which determines the work of a substitution."""
    return sum(map(text.count, "${}"))


class BadTemplate(ValueError):
    """A string whose variables cannot be substituted; the message is for the user."""


class RequiredVariable(BadTemplate):
    """A ${NAME?…} whose variable is not set."""


@dataclass(frozen=True, slots=True)
class CutValue(Place):
    """The place of a value with undefined variables whose `names` must not be shown: they may be part of a password."""

    names: frozenset[str] = frozenset()


def unset_except(unset: Mapping[str, Place], known: Collection[str]) -> list[str]:
    """Return the keys of `unset` that are not `known`, either as they are or by the names that they hide."""
    new = ((key, place) for key, place in unset.items() if key not in known)
    return sorted(key for key, place in new if not (isinstance(place, CutValue) and place.names.issubset(known)))


def unset_warning(name: str, place: Place) -> Finding:
    """Return the warning for an entry of `Variables.unset`."""
    text = f"the variable {name} is not set, so an empty string is used"
    advice = "for a dollar, write $$" if isinstance(place, CutValue) else f"a default: ${{{name}:-…}}"
    return Finding(f"{text} ({advice})", file=place.file, line=place.line)


class Variables:
    """The values of variables, and the undefined ones that were used."""

    def __init__(self, values: Mapping[str, str | None], *, is_confidential: bool = False) -> None:
        self.values = values
        self.is_confidential = is_confidential
        # The place and the undefined variables of the text that is being expanded.
        self._place = Place("")
        self._missing: list[str] = []
        # A name, or "in the value of KEY" for a CutValue → its first use while undefined.
        self.unset: dict[str, Place] = {}
        # The same for the text that was expanded last, including those in the values of its variables.
        self.last_unset: dict[str, Place] = {}
        # The values of a Compose file that have any.
        self.gaps: list[Gap] = []

    def expand(self, text: str, place: Place | None = None, key: str = "", *, is_private: bool = False) -> str:
        """`text`, the value of `key`, with all variables substituted. Raises BadTemplate.

        `is_private` marks a value that may well be a password.
        """
        self.last_unset = {}
        if "$" not in text:
            return text
        self._place = place = place or Place("")
        self._missing.clear()
        try:
            expanded = self._expand(text, 0)
        except BadTemplate as error:
            if self.is_confidential or (is_private and not isinstance(error, RequiredVariable)):
                raise BadTemplate("a ${…} is invalid or needs a variable that is not set ($$ is a dollar)") from None
            raise
        # The key counts, too, because a warning may keep it.
        spend(TEXT, len(expanded) + len(key), place)
        if self._missing:
            shown = set() if self.is_confidential else _deliberate(text, key, is_private=is_private)
            own = {name: place for name in self._missing if name in shown or not key}
            if key and (hidden := frozenset(self._missing) - shown):
                own[f"in the value of {key}"] = CutValue(place.file, place.line, hidden)
            self.last_unset = own | self.last_unset
        for name, first in self.last_unset.items():
            self.unset.setdefault(name, first)
        return expanded

    def _get(self, name: str) -> str | None:
        if inherited := unset_in(value := self.values.get(name)):
            spend(SIGNS, len(inherited), self._place)
            self.last_unset.update(inherited)
        return value

    def _expand(self, text: str, depth: int) -> str:
        if depth > _MAX_DEPTH:
            raise BadTemplate(f"variables are nested more than {_MAX_DEPTH} levels deep")
        spend(SIGNS, signs_in(text), self._place)
        parts: list[str] = []
        at, size = 0, 0
        for start, end in references(text):
            parts.append(text[at:start])
            part = self._one(text[start:end], depth)
            at = end
            parts.append(part)
            size += len(part)
            if size > _MAX_LENGTH:
                raise BadTemplate(f"the text grows beyond {_MAX_LENGTH:,} characters")
        parts.append(text[at:])
        return derived("".join(parts), *parts)

    def _one(self, reference: str, depth: int) -> str:
        if reference == "$$":
            return "$"
        return self._braced(reference[2:-1], depth) if reference[1] == "{" else self._value(reference[1:])

    def _value(self, name: str) -> str:
        value = self._get(name)
        if value is None:
            self._missing.append(name)
            return ""
        return value

    def _braced(self, inside: str, depth: int) -> str:
        name = _NAME.match(inside)
        if name is None:
            raise BadTemplate(f"${{{inside}}} names no variable: ${{NAME}} is needed, or $$ for a dollar")
        rest = inside[name.end() :]
        if not rest:
            return self._value(name[0])
        operator = _OPERATOR.match(rest)
        if operator is None:
            raise BadTemplate(
                f"${{{inside}}} cannot be read: after the name -, :-, ?, :?, + or :+ may follow ($$ is a dollar)"
            )
        word = rest[operator.end() :]
        value = self._get(name[0])
        is_set = bool(value) if operator[0].startswith(":") else value is not None
        match operator[0][-1]:
            case "+" if value and PLACEHOLDER in value:
                return value
            case "+":
                return self._expand(word, depth + 1) if is_set else ""
            case "-" if not is_set and _HASH.search(word) and "${" not in word:
                return word
            case "-":
                return (value or "") if is_set else self._expand(word, depth + 1)
        if not is_set:
            what = self._expand(word, depth + 1)
            empty = "empty" if value is not None else "not set"
            raise RequiredVariable(
                f"the variable {name[0]} is {empty}{f': {what}' if what else ', and it is required'}"
            )
        return value or ""


def _deliberate(text: str, key: str, *, is_private: bool) -> set[str]:
    """The names that look like variables, rather than like the rest of a password after a dollar."""
    bare = (_CONVENTIONAL if is_private else _WORD).findall(text)
    if _CREDENTIAL.search(key.rpartition(".")[2]):
        bare = [name for name in bare if _CREDENTIAL.search(name)]
    return {*_BRACED.findall(text), *bare}


def references(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each outermost $$, $NAME and ${…}. Raises BadTemplate."""
    ends = _ends_of_braces(text) if "${" in text else {}
    end = 0
    while found := _START.search(text, end):
        start, end = found.span()
        if found[0] == "${":
            if start not in ends:
                raise BadTemplate(f"{text[start : end + 30]} has no closing brace (write $$ for a dollar)")
            end = ends[start]
        yield start, end


def _ends_of_braces(text: str) -> dict[int, int]:
    """Map the start of each `${` to the position after its closing brace.

    Balanced braces inside, as in JSON, are part of the text. If the braces are unbalanced, only `${` counts as opening.
    """
    ends: dict[int, int] = {}
    for opening in (("${",), ("${", "{")):
        starts: list[int] = []
        for found in _BRACE.finditer(text):
            if found[0] in opening:
                starts.append(found.start())
            elif found[0] == "}" and starts:
                ends[starts.pop()] = found.end()
    return ends


def interpolate(tree: Map, variables: Variables) -> None:
    """Substitute the variables in all values of a file. Raises ComposeError."""
    for key in tree:
        if not key.startswith("x-"):
            location = SourceLocation(tree.place, ())
            tree[key] = _filled(tree[key], variables, location.of(tree, key))


def _filled(value: object, variables: Variables, location: SourceLocation) -> object:
    if isinstance(value, str) and "$" in value:
        try:
            is_private = "environment" in location.path or location.path[0] == "secrets"
            filled = variables.expand(value, location.place, _key_of(value, location), is_private=is_private)
        except BadTemplate as error:
            raise location.error(str(error)) from None
        if variables.last_unset:
            variables.gaps.append(Gap(location.path, location.place, filled, variables.last_unset))
        if isinstance(filled, Confidential) and not _stays_hidden(location.path):
            note(
                location, "viewers can read this value of an encrypted file: only those in environment: become secrets"
            )
        return filled
    if isinstance(value, Map):
        for key in value:
            value[key] = _filled(value[key], variables, location.of(value, key))
    elif isinstance(value, Items):
        for index, each in enumerate(value):
            value[index] = _filled(each, variables, location.of(value, index))
    return value


def _key_of(value: str, location: SourceLocation) -> str:
    name, equals, _ = value.partition("=")
    if isinstance(location.path[-1], int) and location.path[-2] == "environment" and equals:
        return key_path((*location.path[:-1], name))
    return key_path(location.path)


def _stays_hidden(path: tuple[str | int, ...]) -> bool:
    """Whether viewers cannot read the value at `path`.

    That holds for secrets, builds, and the values that hidden_values.py hides.
    """
    if path[0] != "services":
        return path[0] == "secrets" or (path[0] == "configs" and path[2:] == ("content",))
    if path[4:5] in (("environment",), ("command",)) and path[2] in HOOKS:
        return True
    return path[2:4] == ("healthcheck", "test") or path[2:3] in _HIDDEN_KEYS
