"""A directory as a build context: a tar of the files that its .dockerignore does not exclude."""

import hashlib
import os
import stat
import tarfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from io import BytesIO
from itertools import accumulate
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.fingerprints import CAPABILITY, FINGERPRINT_BYTES, capability_of, fingerprint
from flota.client.errors import ClientError
from flota.client.files import read_file
from flota.client.images.context_selection import Selection
from flota.specs.dockerfile.context_paths import EVERYTHING
from flota.specs.dockerfile.patterns import IGNORING, Ignored
from flota.specs.syntax.text_files import NOT_TEXT, decoded
from flota.v1.local_pb2 import BuildImageRequest

_PART = 1 << 20
_File = BuildImageRequest.UnchangedFiles.File


class Unchanged:
    """Finds the files that the node still has from an earlier build. `kept` holds those files' fingerprints."""

    def __init__(self, kept: bytes) -> None:
        self._kept = {kept[at : at + FINGERPRINT_BYTES] for at in range(0, len(kept), FINGERPRINT_BYTES)}
        # The files that were left out.
        self.files: list[_File] = []

    def leave_out(self, files: Iterable[tuple[str, str]], file_time: int | None) -> Iterator[tuple[str, str]]:
        """Yield the (path, name) of each file that the node lacks, and record the others. Raises OSError."""
        for path, name in files:
            is_file = self._kept and stat.S_ISREG((status := os.lstat(path)).st_mode)
            if is_file and (found := fingerprint(path, name, status)) in self._kept:
                modified = file_time or int(status.st_mtime)
                self.files.append(_File(name=os.fsencode(name), fingerprint=found, modified=modified))
            else:
                yield path, name


def tar_of(
    directory: Path,
    dockerfile: Path | None = None,
    paths: Iterable[str] = (EVERYTHING,),
    *,
    unchanged: Unchanged | None = None,
    file_time: int | None = None,
) -> Iterator[bytes]:
    """Yield a tar of `paths` in chunks.

    `dockerfile` is used only to find the ignore file. `unchanged` skips the files that the node already has.
    `file_time` replaces the files' modification times. Raises ClientError.
    """
    with _as_client_errors(directory):
        # Each chunk costs a message and a thread switch, so small files are sent together.
        chunk = bytearray()
        files = _files(directory, dockerfile, paths)
        for part in _entries(unchanged.leave_out(files, file_time) if unchanged else files, file_time):
            chunk += part
            if len(chunk) >= _PART:
                yield bytes(chunk)
                chunk.clear()
        yield bytes(chunk) + bytes(2 * tarfile.BLOCKSIZE)


def digest_of(directory: Path, dockerfile: Path | None) -> bytes:
    """Hash the names, modes, links and contents of the context's files, but not their times. Raises ClientError."""
    digest = hashlib.sha256()
    with _as_client_errors(directory):
        for path, name in _files(directory, dockerfile, [EVERYTHING]):
            status = os.lstat(path)
            content = fingerprint(path, name, status) if stat.S_ISREG(status.st_mode) else b""
            target = os.readlink(path) if stat.S_ISLNK(status.st_mode) else ""
            digest.update(ascii((name, status.st_mode, content, target)).encode())
    return digest.digest()


def paths_used(
    directory: Path, dockerfile: Path | None, paths: Collection[str], unfetched: Iterable[Path]
) -> Iterator[Path]:
    """Yield the context files selected by `paths`, and the `unfetched` folders that may contain more of them.

    Raises ClientError.
    """
    with _as_client_errors(directory):
        ignored = _ignored(ignore_file(directory, dockerfile))
        selection = Selection(directory, paths, ignored)
        for folder in (one for one in unfetched if one.is_relative_to(directory)):
            name = folder.relative_to(directory).as_posix()
            if name in selection and not ignored.matches_content_of(name):
                yield folder
        yield from (Path(path) for path, _ in _chosen(directory, ignored, selection) if path_checks.is_file(path))


@contextmanager
def _as_client_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ClientError(f"cannot read {error.filename or directory}: {error.strerror}") from None
    except ValueError as error:
        raise ClientError(str(error)) from None


def ignore_file(directory: Path, dockerfile: Path | None) -> Path:
    """DOCKERFILE.dockerignore takes precedence over .dockerignore."""
    own = Path(f"{dockerfile}{IGNORING}")
    return own if dockerfile is not None and path_checks.exists(own) else directory / IGNORING


def _ignored(file: Path) -> Ignored:
    try:
        # File names may be invalid UTF-8.
        text = decoded(read_file(file) if path_checks.exists(file) else b"", "surrogateescape")
    except UnicodeDecodeError:
        raise ClientError(f"{file}: {NOT_TEXT}") from None
    return Ignored(text.split("\n"))


def _files(directory: Path, dockerfile: Path | None, paths: Iterable[str]) -> Iterator[tuple[str, str]]:
    ignored = _ignored(ignore_file(directory, dockerfile))
    return _chosen(directory, ignored, Selection(directory, paths, ignored))


def _entries(files: Iterable[tuple[str, str]], file_time: int | None) -> Iterator[bytes]:
    with tarfile.open(fileobj=BytesIO(), mode="w") as describing:
        for path, name in files:
            entry = describing.gettarinfo(path, name)
            if entry is None:
                # A socket, which Docker sends as an empty file.
                entry, status = tarfile.TarInfo(name), os.lstat(path)
                entry.mode, entry.mtime = stat.S_IMODE(status.st_mode), status.st_mtime
            entry.uid = entry.gid = 0
            entry.mtime = file_time or int(entry.mtime)
            entry.uname = entry.gname = ""
            if capability := capability_of(path):
                entry.pax_headers = {f"SCHILY.xattr.{CAPABILITY}": capability.decode("utf-8", "surrogateescape")}
            yield entry.tobuf(tarfile.PAX_FORMAT)
            if entry.size:
                yield from _content(path, entry.size)


def _chosen(directory: Path, ignored: Ignored, selection: Selection) -> Iterator[tuple[str, str]]:
    """Yield the path of each file, and its name in the tar."""

    def fail(error: OSError) -> None:
        raise error

    # Excluded directories. One is sent, with its own mode, only if something inside it is included.
    skipped: set[str] = set()
    for place, directories, files in os.walk(directory, onerror=fail):
        inside = os.path.relpath(place, directory)
        left, folders = set(), set(directories)
        for name in sorted(directories + files):
            path = os.path.join(place, name)
            within = name if inside == "." else f"{inside}/{name}"
            if within not in selection:
                continue
            wanted = within not in ignored
            if wanted:
                for parent in sorted(skipped.intersection(accumulate(within.split("/"), "{}/{}".format))):
                    skipped.remove(parent)
                    yield os.path.join(directory, parent), parent
                yield path, within
            elif name in folders:
                skipped.add(within)
            if wanted or not ignored.matches_all_of(within):
                left.add(name)
        # A digest must not depend on the order in which the file system lists folders.
        directories[:] = sorted(left & folders)


def _content(path: str, size: int) -> Iterator[bytes]:
    left = size
    with open(path, "rb") as file:
        while left and (part := file.read(min(_PART, left))):
            left -= len(part)
            yield part
    if left:
        raise ClientError(f"{path} became shorter while it was read")
    yield bytes(-size % tarfile.BLOCKSIZE)
