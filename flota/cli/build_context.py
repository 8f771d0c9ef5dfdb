"""A directory as a build context: a tar of the files that its .dockerignore does not exclude."""

from __future__ import annotations

import os
import tarfile
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

from flota.cli.failures import CommandFailed
from flota.specs.dockerfile.patterns import IGNORING, Ignored
from flota.stacks.encodings import decoded

_PART = 1 << 20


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
        yield from _entries(
            directory, Ignored(lines), {ignoring.relative_to(directory).as_posix(), dockerfile} if dockerfile else set()
        )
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
