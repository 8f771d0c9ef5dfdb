"""Quotes, escapes and variables in the arguments of instructions (the reference's "Environment replacement").

All functions raise ValueError with a message for users.
"""

import re
from collections.abc import Mapping

# The maximum length of an expanded text. Without it, a few lines that each double a variable would exhaust memory.
LONGEST = 4 << 20
_DEEPEST = 50
_NAME = re.compile(r"\d+|[@*#?$!-]|\w*")
_PATTERN_PART = re.compile(r"\\.|.", re.DOTALL)


def expand(text: str, variables: Mapping[str, str], escape: str = "\\", *, quotes: bool = True) -> str:
    """Expand variables, and remove escapes and quotes. With `quotes=False` (heredocs), quotes are ordinary text."""
    return _Expansion(text, variables, escape, quotes).until("")


def split(text: str, escape: str = "\\") -> list[str]:
    """Split a text into words, keeping quotes and escapes. Quoted or escaped spaces do not split."""
    found = []
    word, quote, escaped = list[str](), "", False
    for character in text:
        if escaped:
            escaped = False
        elif character == escape and quote != "'":
            escaped = True
        elif character == quote:
            quote = ""
        elif not quote and character in "'\"":
            quote = character
        elif not quote and character.isspace():
            found.append("".join(word))
            word = []
            continue
        word.append(character)
    return [one for one in (*found, "".join(word)) if one]


class _Expansion:
    def __init__(self, text: str, variables: Mapping[str, str], escape: str, quotes: bool) -> None:
        self._text = text
        self._variables = variables
        self._escape = escape
        self._quotes = quotes
        self._at = 0
        self._depth = 0
        self._inserted = 0

    def _take(self) -> str:
        """The next character; empty at the end."""
        self._at += 1
        return self._text[self._at - 1 : self._at]

    def _skip(self, wanted: str) -> bool:
        found = self._text.startswith(wanted, self._at)
        self._at += found
        return found

    def until(self, end: str, *, keep_escapes: bool = False) -> str:
        """Expand up to the character `end`, or to the end of the text if `end` is empty."""
        parts = []
        while (character := self._take()) != end:
            if not character:
                raise ValueError(f"a {end} is missing after ${{")
            if character == "$":
                parts.append(self._variable())
            elif character == self._escape:
                parts.append(("\\" if keep_escapes else "") + self._take())
            elif character == "'" and self._quotes:
                closing = self._text.find("'", self._at)
                if closing < 0:
                    raise ValueError("a ' is not closed")
                parts.append(self._text[self._at : closing])
                self._at = closing + 1
            elif character == '"' and self._quotes:
                parts.append(self._double_quoted())
            else:
                parts.append(character)
        return "".join(parts)

    def _double_quoted(self) -> str:
        parts = []
        while (character := self._take()) != '"':
            if not character:
                raise ValueError('a " is not closed')
            if character == "$":
                parts.append(self._variable())
            elif character == self._escape and self._text.startswith(('"', "$", self._escape), self._at):
                parts.append(self._take())
            else:
                parts.append(character)
        return "".join(parts)

    def _name(self) -> str:
        found = _NAME.match(self._text, self._at)
        assert found is not None
        self._at = found.end()
        return found[0]

    def _variable(self) -> str:
        if self._skip("{"):
            self._depth += 1
            if self._depth > _DEEPEST:
                raise ValueError(f"variables are nested more than {_DEEPEST} deep")
            value = self._braced()
            self._depth -= 1
        else:
            name = self._name()
            value = self._variables.get(name, "") if name else "$"
        self._inserted += len(value)
        _check_length(self._inserted)
        return value

    def _braced(self) -> str:
        name = self._name()
        if not name:
            raise ValueError("the name of a variable is missing after ${")
        value = self._variables.get(name, "")
        colon = self._skip(":")
        is_set = bool(value) if colon else name in self._variables
        operator = self._take()
        if operator in ("-", "+", "?"):
            word = self.until("}")
            if operator == "+":
                return word if is_set else ""
            if operator == "?" and not is_set:
                raise ValueError(f"{name}: {word or ('must not be empty' if colon else 'must be set')}")
            return value if is_set else word
        if not operator:
            raise ValueError("a } is missing after ${")
        if colon or operator not in "}#%/":
            raise ValueError(f"${{{name}{':' * colon}{operator}…}} is not supported: allowed are :- - :+ + :? ? # % /")
        if operator == "}":
            return value
        doubled = self._skip(operator)
        pattern = _PATTERN_PART.findall(self.until("/" if operator == "/" else "}", keep_escapes=True))
        if operator == "/":
            return _replaced(value, pattern, self.until("}", keep_escapes=True), everywhere=doubled)
        direction = 1 if operator == "#" else -1
        ends = _match_ends(pattern[::direction], value[::direction], 0) or [0]
        return value[::direction][ends[-1 if doubled else 0] :][::direction]


def _check_length(length: int) -> None:
    if length > LONGEST:
        raise ValueError(f"its variables have more than {LONGEST} characters")


def _match_ends(pattern: list[str], text: str, start: int) -> list[int]:
    """Return the end offsets, ascending, of all matches of a glob that begin at `start`. Does not backtrack."""
    ends = [start]
    for part in pattern:
        if not ends:
            break
        if part == "*":
            ends = list(range(ends[0], len(text) + 1))
        else:
            ends = [at + 1 for at in ends if at < len(text) and (part == "?" or text[at] == part[-1])]
    return ends


def _replaced(text: str, pattern: list[str], replacement: str, *, everywhere: bool) -> str:
    parts, at, length = [], 0, 0
    before_star = pattern[: pattern.index("*")] if "*" in pattern else None
    while at < len(text):
        ends = _match_ends(pattern, text, at)
        if not ends and before_star is not None and _match_ends(before_star, text, at):
            # The text before the star matches here, but the whole pattern does not. No later position can match either,
            # because the star could have covered the text up to it.
            break
        if not ends or ends[-1] == at:
            parts.append(text[at])
            at += 1
            continue
        parts.append(replacement)
        length += len(replacement)
        _check_length(length)
        at = ends[-1]
        if not everywhere:
            break
    return "".join(parts) + text[at:]
