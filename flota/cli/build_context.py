"""A directory as a build context: a tar of the files that its .dockerignore does not exclude.

Patterns work as in Docker (moby's patternmatcher): Go's path matching, `**` for any number of directories, `!` for
exceptions, the last match decides, and a pattern for a directory applies to everything in it.
"""

from __future__ import annotations

import os
import posixpath
import re
import tarfile
from collections.abc import Iterable, Iterator
from io import BytesIO
from pathlib import Path

from flota.cli.failures import CommandFailed
from flota.stacks.encodings import decoded

IGNORING = ".dockerignore"
_PART = 1 << 20
_SPECIAL = re.compile(r"[*?\[\]\\]")
_ONE = r"\\.|[^\\\]-]"
_RANGE = re.compile(rf"({_ONE})(?:-({_ONE}))?", re.DOTALL)
_TOKEN = re.compile(rf"\*\*/?|[*?]|\[(?P<not>\^?)(?P<class>(?:(?:{_ONE})(?:-(?:{_ONE}))?)+)\]|\\.|[^\[\\]", re.DOTALL)
_WILD = {"*": "[^/]*", "?": "[^/]"}


class Ignored:
    """The files that a .dockerignore excludes."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Raises ValueError for an invalid pattern."""
        self._rules: list[tuple[re.Pattern[str], bool]] = []
        for line in lines:
            text = line.strip()
            if not text or line.startswith("#"):
                continue
            left_out = not text.startswith("!")
            pattern = text.removeprefix("!").strip()
            if not pattern:
                raise ValueError(f"invalid pattern '!' in {IGNORING}: what is not to be left out?")
            # Relative to the context, however it is written.
            self._rules.append((_expression(posixpath.normpath(pattern).lstrip("/")), left_out))

    @property
    def has_exceptions(self) -> bool:
        """Whether an exception may include files of an excluded directory."""
        return not all(left_out for _, left_out in self._rules)

    def __contains__(self, path: str) -> bool:
        above = [path, *(str(parent) for parent in Path(path).parents if parent.name)]
        found = False
        for expression, left_out in self._rules:
            if left_out != found and any(expression.fullmatch(one) for one in above):
                found = left_out
        return found


def _expression(pattern: str) -> re.Pattern[str]:
    """Raises ValueError."""
    if pattern.startswith("**") and not _SPECIAL.search(pattern, 2) and pattern[2:3] != "/":
        # Only here is ** a part of a name: **.log
        return re.compile(".*" + re.escape(pattern[2:]))
    words = []
    place = 0
    while place < len(pattern):
        found = _TOKEN.match(pattern, place)
        if found is None:
            raise ValueError(f"invalid pattern {pattern!r} in {IGNORING}")
        place = found.end()
        token = found[0]
        if token.startswith("**"):
            words.append(".*" if place == len(pattern) else "(?:.*/)?")
        elif token in _WILD:
            words.append(_WILD[token])
        elif found["class"]:
            words.append(_characters(found["not"], found["class"]))
        else:
            words.append(re.escape(token[-1]))
    try:
        return re.compile("".join(words))
    except re.error:
        raise ValueError(f"invalid pattern {pattern!r} in {IGNORING}") from None


def _characters(negated: str, ranges: str) -> str:
    """[a-z] as in Go: an unescaped - always means a range."""
    found = ["-".join(re.escape(one[-1]) for one in each if one) for each in _RANGE.findall(ranges)]
    return f"[{negated}{''.join(found)}]"


def tar_of(directory: Path, dockerfile: str) -> Iterator[bytes]:
    """The tar in chunks. `dockerfile` is its path in the directory; empty: it is elsewhere. Raises CommandFailed."""
    try:
        # DOCKERFILE.dockerignore takes precedence over .dockerignore.
        own = f"{dockerfile}{IGNORING}"
        ignoring = directory / (own if dockerfile and (directory / own).exists() else IGNORING)
        data = ignoring.read_bytes() if ignoring.exists() else b""
        # File names may be invalid UTF-8.
        lines = decoded(data, "surrogateescape").split("\n")
        # The builder needs both files, and excludes them itself from copies.
        yield from _entries(directory, Ignored(lines), {IGNORING, dockerfile} if dockerfile else set())
        yield bytes(2 * tarfile.BLOCKSIZE)
    except OSError as error:
        raise CommandFailed(f"cannot read {error.filename or directory}: {error.strerror}") from None
    except ValueError as error:
        raise CommandFailed(str(error)) from None


def _entries(directory: Path, ignored: Ignored, always: set[str]) -> Iterator[bytes]:
    with tarfile.open(fileobj=BytesIO(), mode="w") as describing:
        for path, name in _chosen(directory, ignored, always):
            entry = describing.gettarinfo(path, name)
            if entry is None:
                # A socket.
                continue
            entry.uid = entry.gid = 0
            entry.mtime = int(entry.mtime)
            entry.uname = entry.gname = ""
            yield entry.tobuf(tarfile.PAX_FORMAT)
            if entry.isreg():
                yield from _content(path, entry.size)


def _chosen(directory: Path, ignored: Ignored, always: set[str]) -> Iterator[tuple[str, str]]:
    """The path of each file, and its name in the tar."""

    def fail(error: OSError) -> None:
        raise error

    for place, directories, files in os.walk(directory, onerror=fail):
        inside = os.path.relpath(place, directory)
        left = []
        for name in sorted(directories + files):
            path = os.path.join(place, name)
            within = name if inside == "." else f"{inside}/{name}"
            wanted = within in always or within not in ignored
            if wanted:
                yield path, within
            if wanted or ignored.has_exceptions or any(one.startswith(f"{within}/") for one in always):
                left.append(name)
        directories[:] = [name for name in directories if name in left]


def _content(path: str, size: int) -> Iterator[bytes]:
    left = size
    with open(path, "rb") as file:
        while left and (part := file.read(min(_PART, left))):
            left -= len(part)
            yield part
    if left:
        raise CommandFailed(f"{path} became shorter while it was read")
    yield bytes(-size % tarfile.BLOCKSIZE)
