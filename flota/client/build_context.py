"""A directory as a build context: a tar of the files that its .dockerignore does not exclude."""

from __future__ import annotations

import os
import stat
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from itertools import accumulate
from pathlib import Path

from flota.client.errors import ClientError
from flota.specs.dockerfile.patterns import IGNORING, Ignored
from flota.stacks.encodings import decoded

_PART = 1 << 20
# The only extended attribute that gets into an image.
_CAPABILITY = "security.capability"


def tar_of(directory: Path, dockerfile: str, elsewhere: Path | None = None) -> Iterator[bytes]:
    """The tar in chunks. Raises ClientError.

    `dockerfile` is its path in the directory, if it is to be sent; else `elsewhere` is its path, if it is a file.
    """
    try:
        # DOCKERFILE.dockerignore takes precedence over .dockerignore.
        named = directory / dockerfile if dockerfile else elsewhere
        own = Path(f"{named}{IGNORING}")
        ignoring = own if named is not None and own.exists() else directory / IGNORING
        data = ignoring.read_bytes() if ignoring.exists() else b""
        # File names may be invalid UTF-8.
        lines = decoded(data, "surrogateescape").split("\n")
        # The builder needs both files, and excludes them itself from copies.
        yield from _entries(
            directory, Ignored(lines), {ignoring.relative_to(directory).as_posix(), dockerfile} if dockerfile else set()
        )
        yield bytes(2 * tarfile.BLOCKSIZE)
    except OSError as error:
        raise ClientError(f"cannot read {error.filename or directory}: {error.strerror}") from None
    except ValueError as error:
        raise ClientError(str(error)) from None


def _entries(directory: Path, ignored: Ignored, always: set[str]) -> Iterator[bytes]:
    with tarfile.open(fileobj=BytesIO(), mode="w") as describing:
        for path, name in _chosen(directory, ignored, always):
            entry = describing.gettarinfo(path, name)
            if entry is None:
                # A socket: Docker makes an empty file of it.
                entry, status = tarfile.TarInfo(name), os.lstat(path)
                entry.mode, entry.mtime = stat.S_IMODE(status.st_mode), status.st_mtime
            entry.uid = entry.gid = 0
            entry.mtime = int(entry.mtime)
            entry.uname = entry.gname = ""
            # Only Linux has the function.
            with suppress(OSError, AttributeError):
                capability = os.getxattr(path, _CAPABILITY, follow_symlinks=False)
                entry.pax_headers = {f"SCHILY.xattr.{_CAPABILITY}": capability.decode("utf-8", "surrogateescape")}
            yield entry.tobuf(tarfile.PAX_FORMAT)
            if entry.size:
                yield from _content(path, entry.size)


def _chosen(directory: Path, ignored: Ignored, always: set[str]) -> Iterator[tuple[str, str]]:
    """The path of each file, and its name in the tar."""

    def fail(error: OSError) -> None:
        raise error

    # Excluded directories: they are sent, with their own modes, only for something in them.
    skipped: set[str] = set()
    for place, directories, files in os.walk(directory, onerror=fail):
        inside = os.path.relpath(place, directory)
        left, folders = [], set(directories)
        for name in sorted(directories + files):
            path = os.path.join(place, name)
            within = name if inside == "." else f"{inside}/{name}"
            wanted = within in always or within not in ignored
            if wanted:
                for parent in sorted(skipped.intersection(accumulate(within.split("/"), "{}/{}".format))):
                    skipped.remove(parent)
                    yield os.path.join(directory, parent), parent
                yield path, within
            elif name in folders:
                skipped.add(within)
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
        raise ClientError(f"{path} became shorter while it was read")
    yield bytes(-size % tarfile.BLOCKSIZE)
