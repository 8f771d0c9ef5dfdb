"""Patterns of .dockerignore, `COPY --exclude` and `COPY --parents`.

They work as in Docker (moby's patternmatcher): Go's path matching, `**` for any number of directories, `!` for
exceptions, the last match decides, and a pattern for a directory applies to everything in it.
"""

import posixpath
import re
from collections.abc import Iterable
from itertools import batched, groupby, takewhile

from flota.specs.syntax.patterns import Pattern

IGNORING = ".dockerignore"
_SPECIAL = re.compile(r"[*?\[\]\\]")
_ONE = r"\\.|[^\\\]-]"
_RANGE = re.compile(rf"({_ONE})(?:-({_ONE}))?", re.DOTALL)
_TOKEN = re.compile(rf"\*\*/?|[*?]|\[(?P<not>\^?)(?P<class>(?:(?:{_ONE})(?:-(?:{_ONE}))?)+)\]|\\.|[^\[\\]", re.DOTALL)
_WILD = {"*": "[^/]*", "?": "[^/]"}
# Adjacent patterns are matched as one expression, because each call of RE2 is slow.
_AT_ONCE = 100


class Patterns:
    """A list of patterns. `path in patterns` tests whether a path matches."""

    def __init__(self, patterns: Iterable[str]) -> None:
        """Raises ValueError for an invalid pattern."""
        rules: list[tuple[str, bool]] = []
        # For each `!` pattern, the leading components that a path needs in order to match it.
        self._exceptions: list[list[Pattern]] = []
        for text in patterns:
            pattern = text.removeprefix("!").strip()
            if not pattern:
                raise ValueError(f"invalid pattern {text!r}")
            # A pattern is relative to the context, even with a leading slash.
            pattern = posixpath.normpath(pattern).lstrip("/")
            rules.append((_expression(pattern), not text.startswith("!")))
            if text.startswith("!"):
                leading = takewhile(lambda part: not re.search(r"\*\*|[\[\\]", part), pattern.split("/"))
                self._exceptions.append([_compiled(_expression(part)) for part in leading])
        self._rules: list[tuple[Pattern, bool]] = []
        for matches, adjacent in groupby(rules, key=lambda rule: rule[1]):
            expressions = [expression for expression, _ in adjacent]
            for batch in batched(expressions, _AT_ONCE):
                any_of = "|".join(batch)
                self._rules.append((_compiled(f"(?:{any_of})(?:/.*)?"), matches))

    @property
    def has_exceptions(self) -> bool:
        """Whether there is a `!` pattern, which may exempt files inside a matching directory."""
        return not all(matches for _, matches in self._rules)

    def matches_all_of(self, path: str) -> bool:
        """Whether the path matches and no exception can apply below it, so that a directory need not be read."""
        return path in self and not self._has_exception_below(path)

    def matches_content_of(self, path: str) -> bool:
        """Whether every possible entry of the directory `path` matches."""
        # No file has this name, so only a pattern for all names matches it.
        return f"{path}/\0\0" in self and not self._has_exception_below(path)

    def _has_exception_below(self, path: str) -> bool:
        return any(all(map(Pattern.fullmatch, each, path.split("/"), strict=False)) for each in self._exceptions)

    def __contains__(self, path: str) -> bool:
        return next((matches for expression, matches in reversed(self._rules) if expression.fullmatch(path)), False)


class Ignored(Patterns):
    """The files that a .dockerignore excludes."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Raises ValueError for an invalid pattern."""
        try:
            super().__init__(line.strip() for line in lines if line.strip() and not line.startswith("#"))
        except ValueError as error:
            raise ValueError(f"{error} in {IGNORING}") from None


def has_wildcards(text: str) -> bool:
    """Whether the text has an unescaped *, ? or [."""
    return re.search(r"[*?\[]", re.sub(r"\\.", "", text)) is not None


def name_pattern(pattern: str) -> Pattern:
    """Compile one path component of a COPY source, where ** is the same as *. Raises ValueError."""
    return _compiled(_expression(re.sub(r"\*+", "*", pattern)))


def _compiled(expression: str) -> Pattern:
    return Pattern(f"(?s){expression}", is_translated=True)


def _expression(pattern: str) -> str:
    """Raises ValueError."""
    if pattern.startswith("**") and not _SPECIAL.search(pattern, 2) and pattern[2:3] != "/":
        # ** matches part of a name only at the start of an otherwise literal pattern, such as **.log
        return ".*" + re.escape(pattern[2:])
    words = []
    place = 0
    while place < len(pattern):
        found = _TOKEN.match(pattern, place)
        if found is None:
            raise ValueError(f"invalid pattern {pattern!r}")
        place = found.end()
        token = found[0]
        if token.startswith("**"):
            words.append(".*" if place == len(pattern) else "(?:.*/)?")
        elif token in _WILD:
            words.append(_WILD[token])
        elif found["class"]:
            if any(last and last[-1] < first[-1] for first, last in _RANGE.findall(found["class"])):
                raise ValueError(f"invalid pattern {pattern!r}")
            words.append(_characters(found["not"], found["class"]))
        else:
            words.append(re.escape(token[-1]))
    return "".join(words)


def _characters(negated: str, ranges: str) -> str:
    """[a-z] as in Go: an unescaped - always means a range."""
    found = ["-".join(re.escape(one[-1]) for one in each if one) for each in _RANGE.findall(ranges)]
    return f"[{negated}{''.join(found)}]"
