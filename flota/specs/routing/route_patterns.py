"""Regular expressions of routes: the part of RE2's syntax that RE2, Python and HAProxy (PCRE2) read alike. Pure.

Managers refuse what `translate` refuses, so nodes never give HAProxy a pattern that it cannot compile. The result has
no blank, `#` or quote: it is one word of a map file.
"""

import re
from dataclasses import dataclass, field
from functools import lru_cache

LONGEST = 1024
# HAProxy numbers groups up to 9; a replacement needs two of them for the text around the match.
MAX_GROUPS = 7
# _LARGEST bounds a compiled pattern's size in bytes; PCRE2 allows 65,535, and copies a group for each repetition.
_LARGEST, _CLASS_SIZE, _ATOM_SIZE, _DEEPEST = 25_000, 40, 8, 20
_REPEAT = re.compile(r"(?:[*+?]|\{([0-9]{1,4})(,([0-9]{0,4}))?\})\??")
_OPENING = re.compile(r"\((?:\?(?:P?<([A-Za-z_][A-Za-z0-9_]{0,31})>|(i?):))?")
_HEX = re.compile(r"\\x([0-7][0-9A-Fa-f])")
_NAMED_CLASS = re.compile(r"\[:([a-z]+):\]")
_CLASSES = {
    "alnum": "0-9A-Za-z", "alpha": "A-Za-z", "digit": "0-9", "lower": "a-z", "upper": "A-Z", "word": r"\w",
    "xdigit": "0-9A-Fa-f",
}  # fmt: skip
_REFERENCE = re.compile(r"\$(?:(\$)|\{(\w+)\}|(\w+))", re.ASCII)


class BadPattern(ValueError):
    """An invalid or unsupported pattern. The message gives the reason."""


@dataclass(frozen=True)
class Pattern:
    """A translated pattern. `text` is equivalent to the original. `groups` are the group names, "" if unnamed."""

    text: str
    groups: tuple[str, ...]


def literal(text: str) -> str:
    """A pattern that matches just this text."""
    return "".join(
        chr(byte) if bytes([byte]).isalnum() or byte in b"/_" else f"\\x{byte:02x}" for byte in text.encode()
    )


@lru_cache(maxsize=4096)
def translate(source: str) -> Pattern:
    """Translate an RE2 pattern for Python and HAProxy. Raises BadPattern."""
    if len(source) > 5 * LONGEST or not source.isascii():
        raise BadPattern(f"a regular expression of at most {5 * LONGEST} ASCII characters is needed")
    folded = source.startswith(("(?i)", "^(?i)"))
    reader = _Reader(source.replace("(?i)", "", 1) if folded else source)
    text, size = reader.alternatives(0)
    if reader.at < len(reader.source):
        raise BadPattern("a closing parenthesis has no opening one")
    if size > _LARGEST or len(text) > 6 * LONGEST:
        raise BadPattern("the regular expression is too large")
    return Pattern(f"(?{'i' if folded else ''}:{text})", tuple(reader.groups))


def replacement_parts(pattern: Pattern, replacement: str) -> list[str | int]:
    """Split a replacement into literal texts and group numbers, as Go's Regexp.Expand does. Raises BadPattern."""
    if len(pattern.groups) > MAX_GROUPS:
        raise BadPattern(f"at most {MAX_GROUPS} groups may capture; write (?:…) for the others")
    parts: list[str | int] = []
    at = 0
    for found in _REFERENCE.finditer(replacement):
        parts.append(replacement[at : found.start()])
        at, name = found.end(), found[2] or found[3]
        if found[1]:
            parts.append("$")
        elif name == "0":
            raise BadPattern("$0 is not supported: put the expression into a group")
        elif name.isdigit() and len(name) < 3 and 0 < int(name) <= len(pattern.groups):
            parts.append(int(name))
        elif name in pattern.groups:
            parts.append(pattern.groups.index(name) + 1)
    return [*parts, replacement[at:]]


@dataclass
class _Reader:
    """A recursive-descent parser. Its methods return the translated text, and some also its compiled size."""

    source: str
    at: int = 0
    groups: list[str] = field(default_factory=list)

    def alternatives(self, depth: int) -> tuple[str, int]:
        text, size = "", 0
        while self.at < len(self.source) and self.source[self.at] != ")":
            if self.source[self.at] in "|^$":
                atom, cost = self.source[self.at], _ATOM_SIZE
                self.at += 1
            elif (escape := self.source[self.at : self.at + 2]) in (r"\b", r"\B", r"\A", r"\z"):
                atom, cost = {r"\A": "^", r"\z": "$"}.get(escape, escape), _ATOM_SIZE
                self.at += 2
            else:
                atom, cost = self._repeated(*self._atom(depth))
            text, size = text + atom, size + cost
        return text, size

    def _repeated(self, atom: str, size: int) -> tuple[str, int]:
        found = _REPEAT.match(self.source, self.at)
        if found is None:
            return atom, size
        self.at = found.end()
        least, most = int(found[1] or 1), int(found[3] or found[1] or 1)
        if not least <= most <= 1000:
            raise BadPattern(f"{found[0]} is not a repetition count from 0 to 1000")
        return atom + found[0], (size + _ATOM_SIZE) * (most + 1 if atom.startswith("(") and found[1] else 1)

    def _atom(self, depth: int) -> tuple[str, int]:
        if _REPEAT.match(self.source, self.at):
            raise BadPattern(f"{self.source[self.at]} has nothing to repeat")
        if opening := _OPENING.match(self.source, self.at):
            self.at = opening.end()
            if self.source.startswith("?", self.at) or depth > _DEEPEST:
                raise BadPattern("such a group is not supported")
            if opening[2] is None:
                self.groups.append(opening[1] or "")
            text, size = self.alternatives(depth + 1)
            if self.at == len(self.source):
                raise BadPattern("a parenthesis is not closed")
            self.at += 1
            return f"({'' if opening[2] is None else f'?{opening[2]}:'}{text})", size + 2 * _ATOM_SIZE
        if self.source[self.at] == "[":
            return self._class(), _CLASS_SIZE
        if self.source[self.at] == ".":
            self.at += 1
            return ".", 2
        one = self._character()
        return one if len(one) > 1 else literal(one), 2

    def _character(self) -> str:
        """One character, or a class such as \\d."""
        if code := _HEX.match(self.source, self.at):
            self.at = code.end()
            return chr(int(code[1], 16))
        one = self.source[self.at]
        self.at += 1
        if one != "\\":
            return one
        escaped = self.source[self.at : self.at + 1]
        self.at += 1
        if escaped and escaped in "dDwWsS":
            return f"\\{escaped}"
        if not escaped or escaped.isalnum():
            raise BadPattern(f"\\{escaped} is not supported")
        return escaped

    def _class(self) -> str:
        negated = self.source.startswith("[^", self.at)
        self.at += 1 + negated
        text = ""
        while not (text and self.source.startswith("]", self.at)):
            if self.at >= len(self.source):
                raise BadPattern("a bracket is not closed")
            if named := _NAMED_CLASS.match(self.source, self.at):
                if named[1] not in _CLASSES:
                    raise BadPattern(f"{named[0]} is not supported")
                text, self.at = text + _CLASSES[named[1]], named.end()
                continue
            first = self._character()
            text += first if len(first) > 1 else literal(first)
            ahead = self.source[self.at : self.at + 2]
            if len(first) == 1 and len(ahead) == 2 and ahead[0] == "-" and ahead[1] != "]":
                self.at += 1
                last = self._character()
                if len(last) > 1 or last < first:
                    raise BadPattern(f"{first}-{last} is not a valid range")
                text += f"-{literal(last)}"
        self.at += 1
        return f"[{'^' if negated else ''}{text}]"
