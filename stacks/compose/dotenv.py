"""Files of KEY=VALUE lines: `.env` beside a Compose file, `env_file`, `label_file`.

Follows the Compose Specification as compose-go implements it. Lines may be # comments or begin with `export`.
Single-quoted values are literal, and double-quoted values have escapes; both may span lines. Variables are substituted
in unquoted and double-quoted values. A KEY without = takes its value from the environment of the deploy command. A
comment after an unquoted value begins with a space and #.
"""

import re
from collections import ChainMap
from collections.abc import Mapping
from typing import Any, cast

from flota.stacks.compose.confidential import Confidential, derived, unset_in, with_unset
from flota.stacks.compose.interpolation import BadTemplate, Variables
from flota.stacks.compose.limits import LINES, TEXT, limited, spend
from flota.stacks.compose.tree import Place
from flota.stacks.compose.value_warnings import note, note_quotes
from flota.stacks.errors import ComposeError

_KEY = re.compile(r"(?:export[ \t]+)?([\w./\[\]-]+)[ \t]*")
# Errors quote nothing from the file, because any line may be part of a password or a key.
_NO_PAIR = "this line is not KEY=VALUE"
_ESCAPES = {
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "v": "\v",
    "\\": "\\",
    '"': '"',
    "$": "$$",
}
_QUOTED = {quote: re.compile(rf"{quote}((?:[^{quote}\\]++|\\.)*+){quote}", re.DOTALL) for quote in "'\""}
_BLANK = re.compile(r"[^\S\n]*")
_ESCAPE = re.compile(r"\\(0[0-3][0-7]{2}|.)", re.DOTALL)


def layered(*layers: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a view of variables in which earlier layers take precedence. A copy for each file would be quadratic."""
    return ChainMap(*cast("tuple[dict[str, Any], ...]", layers))


def count_lines(text: str, file: str) -> None:
    """Count an env file against the project's limits. Raises OverLimit."""
    spend(LINES, text.removesuffix("\n").count("\n") + 1, Place(file))
    spend(TEXT, len(text), Place(file))


@limited()
def read_variables(
    text: str,
    file: str,
    environment: Mapping[str, str],
    before: Mapping[str, str | None] | None = None,
    unset: dict[str, Place] | None = None,
) -> dict[str, str | None]:
    """The variables of a file; None for a key without a value. Raises ComposeError.

    Values may refer to the `environment`, to earlier lines, and to files `before` this one. Undefined variables are
    added to `unset`.
    """
    count_lines(text, file)
    return _Reader(text, file, environment, before or {}, unset).read()


def read_raw(text: str, file: str) -> dict[str, str | None]:
    """Read a file in the `raw` format of `docker run --env-file`, whose values are literal. Raises ComposeError."""
    values: dict[str, str | None] = {}
    for number, line in enumerate(text.split("\n"), 1):
        # Only \n ends a line: other line separators of Unicode belong to the value.
        line = line.removesuffix("\r").lstrip()
        if line and not line.startswith("#"):
            key, equals, value = line.partition("=")
            if not key.strip() or any(character.isspace() for character in key.strip()):
                raise ComposeError(_NO_PAIR, file, number)
            values[key.strip()] = derived(value, text) if equals else None
    return values


class _Reader:
    def __init__(
        self,
        text: str,
        file: str,
        environment: Mapping[str, str],
        before: Mapping[str, str | None],
        unset: dict[str, Place] | None,
    ) -> None:
        self._text = text
        self._file = file
        self._at = 0
        self._line = 1
        self._values: dict[str, str | None] = {}
        # This file's variables that have a value. Only these can be referenced.
        self._assigned: dict[str, str] = {}
        self._known = layered(environment, self._assigned, before)
        self._variables = Variables(self._known, is_confidential=isinstance(text, Confidential))
        self._unset = unset

    def read(self) -> dict[str, str | None]:
        while self._at < len(self._text):
            start = self._at
            self._skip_blank()
            if self._text[self._at : self._at + 1] in ("", "#", "\n"):
                self._skip_line()
            else:
                self._pair()
            self._line += self._text.count("\n", start, self._at)
        if self._unset is not None:
            for name, place in self._variables.unset.items():
                self._unset.setdefault(name, place)
        return self._values

    def _skip_blank(self) -> None:
        if blank := _BLANK.match(self._text, self._at):
            self._at = blank.end()

    def _skip_line(self) -> str:
        end = self._text.find("\n", self._at)
        end = len(self._text) if end < 0 else end
        line, self._at = self._text[self._at : end], end + 1
        return line.rstrip("\r")

    def _pair(self) -> None:
        line = self._line
        match = _KEY.match(self._text, self._at)
        if match is None:
            hint = "" if self._text[self._at].isprintable() else ": it begins with an invisible character"
            raise ComposeError(_NO_PAIR + hint, self._file, line)
        key, self._at = match[1], match.end()
        following = self._text[self._at : self._at + 1]
        if following in ("", "\n", "\r", "#"):
            self._skip_line()
            value = self._known.get(key)
            spend(TEXT, len(value or ""), Place(self._file, line))
            self._put(key, value)
            return
        if following not in "=:":
            raise ComposeError(_NO_PAIR, self._file, line)
        self._at += 1
        start = self._at
        self._skip_blank()
        quote = self._text[self._at : self._at + 1]
        if quote == "'":
            self._put(key, self._quoted(quote, line).replace("\\'", "'"))
            return
        if quote == '"':
            raw = _ESCAPE.sub(_escaped, self._quoted(quote, line))
        else:
            self._at = start
            raw = self._unquoted(self._skip_line(), Place(self._file, line))
        try:
            expanded = self._variables.expand(raw, Place(self._file, line), key, is_private=True)
        except BadTemplate as error:
            raise ComposeError(str(error), self._file, line, key) from None
        self._put(key, with_unset(expanded, self._variables.last_unset))

    def _unquoted(self, text: str, place: Place) -> str:
        value, comment, rest = text.partition(" #")
        value = value.strip()
        if comment and not value and rest[:1].strip():
            # Do not quote the text in the warning: it may be a password, and warnings are stored with the revision.
            note(place, "# begins a comment, so the value is empty: quote it if it is the value")
        note_quotes(value, place)
        return value

    def _put(self, key: str, value: str | None) -> None:
        self._values[key] = None
        if value is not None:
            self._values[key] = self._assigned[key] = with_unset(derived(value, self._text), unset_in(value))

    def _quoted(self, quote: str, line: int) -> str:
        """A quoted value; after it only a comment may follow."""
        quoted = _QUOTED[quote].match(self._text, self._at)
        if quoted is None:
            raise ComposeError(f"the quote {quote} is never closed", self._file, line)
        self._at = quoted.end()
        rest = self._skip_line().strip()
        if rest and not rest.startswith("#"):
            raise ComposeError("text follows the closing quote", self._file, line)
        return quoted[1]


def _escaped(match: re.Match[str]) -> str:
    """The character of an escape sequence; unknown ones are kept."""
    word = match[1]
    return chr(int(word, 8)) if len(word) > 1 else _ESCAPES.get(word, match[0])
