"""Reads the paths of a project that services mount: tells files from data folders, and hashes and packs the files.

Like git, it keeps only a file's content and executable bit, and a link's target. Functions raise OSError.
"""

import hashlib
import os
import re
import stat
import struct
import tarfile
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

from flota.base.files import path_checks
from flota.specs.images.image_ownership import files_repository
from flota.specs.volumes.shipped_files import is_placeholder

# The size limits for a git commit's files, and for each shipped file or folder.
MAX_BYTES, MAX_FILES = 1 << 30, 200_000
# The name of the shipped file or folder in its image.
CONTENT = "content"
_CHUNK = 64 << 10
# A tar's header: the name, five numbers, the checksum, the type, a link's target and the format.
_HEADER = struct.Struct("100s48s8sc100s8s247x")
# What every checksum includes: its own field as spaces, and the format.
_FIXED_SUM = sum(b" " * 8 + tarfile.GNU_MAGIC)
# In a layer, a name with this prefix deletes a file.
_WHITEOUT = ".wh."
_CONFIGURATION = re.compile(
    r"(Caddy|Core)file|\.env\..*|.*\.(cfg|cnf|conf|crt|env|htpasswd|ini|key|pem|php|properties|py|sh|sql|toml|xml|ya?ml)"
)
# What tools and editors create beside a project's sources.
_GENERATED = re.compile(
    r"__pycache__|node_modules|vendor|dist|build|target|coverage|htmlcov|\.?venv"
    r"|\.(idea|vscode|next|nuxt|svelte-kit|gradle|tox|coverage|[\w.-]*cache)"
    r"|.*(\.(class|egg-info|iml|log|o|pid|pyc|swp|tsbuildinfo)|~)"
)


class Origin(Protocol):
    """Where a project's files come from. Methods raise ValueError with a reason for the user."""

    def inside(self, path: str | Path) -> Path:
        """Resolve the symlinks in `path`, and refuse a path that the project may not use."""

    def check_complete(self, path: Path) -> None:
        """Refuse a path whose content is not available."""

    def holds_data(self, folder: Path) -> bool:
        """Whether the folder holds data that a program has written, rather than project files."""

    def ignored_files(self, path: Path) -> list[Path]:
        """The files at or below `path` that git ignores. A commit has none, and returns patterns for them."""


@dataclass(frozen=True)
class Shipment:
    """A file or folder that reaches the nodes as an image."""

    # NAME:TAG. The tag is a digest of the content.
    image: str
    # The path as the project names it.
    shown: str
    path: Path
    # Data folders to leave out of the image.
    excluded: frozenset[Path]

    @classmethod
    def of(cls, stack: str, shown: str, path: Path, excluded: frozenset[Path], origin: Origin) -> Shipment:
        """Check and hash the files. Also raises ValueError."""
        digest, size = hashlib.sha256(), 0
        for count, entry in enumerate(_walk(path, excluded)):
            size += entry.status.st_size if stat.S_ISREG(entry.status.st_mode) else 0
            if count > MAX_FILES or size > MAX_BYTES:
                raise ValueError(f"it has more than {MAX_FILES:,} files or {MAX_BYTES >> 30}GiB")
            origin.check_complete(Path(entry.path))
            digest.update(_facts(entry, _content(entry.path)))
        return cls(f"{files_repository(stack)}:{digest.hexdigest()[:32]}", shown, path, excluded)

    def pack(self, archive: Path, time: int) -> str:
        """Write a layer's tar in which the files are CONTENT and were modified at `time`. Also raises ValueError.

        Returns a digest of the packed files without their time. They may have changed since `of`.
        """
        digest = hashlib.sha256()
        with archive.open("xb", _CHUNK) as tar:
            for entry in _walk(self.path, self.excluded | {archive.parent}):
                name = f"{CONTENT}/{entry.name}".removesuffix("/.")
                if name.rpartition("/")[2].startswith(_WHITEOUT):
                    raise ValueError(f"/{name}: in an image no name can begin with {_WHITEOUT}")
                if stat.S_ISLNK(entry.status.st_mode):
                    tar.write(_header(name, tarfile.SYMTYPE, 0o777, time, link=os.readlink(entry.path)))
                elif stat.S_ISDIR(entry.status.st_mode):
                    tar.write(_header(f"{name}/", tarfile.DIRTYPE, _mode(entry.status), time))
                digest.update(_facts(entry, _written(tar, entry, name, time)))
            tar.write(bytes(2 * tarfile.BLOCKSIZE))
        return digest.hexdigest()


class _Entry(NamedTuple):
    """A folder, file or link. Its paths are strings, because a Path costs more than hashing a small file."""

    path: str
    # The path below the top, or "." for the top itself.
    name: str
    status: os.stat_result


def _facts(entry: _Entry, parts: Iterable[bytes]) -> bytes:
    """Describe an entry for a digest. `parts` is its content, which is read only for a file."""
    kind = stat.S_IFMT(entry.status.st_mode)
    content = os.readlink(entry.path) if kind == stat.S_IFLNK else ""
    if kind == stat.S_IFREG:
        digest = hashlib.sha256()
        for part in parts:
            digest.update(part)
        content = digest.hexdigest()
    return ascii((entry.name, kind, _mode(entry.status), content)).encode()


def _content(path: str) -> Iterator[bytes]:
    file = os.open(path, os.O_RDONLY)
    try:
        while part := os.read(file, _CHUNK):
            yield part
    finally:
        os.close(file)


def _written(tar: BinaryIO, entry: _Entry, name: str, time: int) -> Iterator[bytes]:
    """Add a file to the tar, and yield its parts as they are written."""
    mode, size = _mode(entry.status), 0
    header_size = tar.write(_header(name, tarfile.REGTYPE, mode, time, entry.status.st_size))
    for part in _content(entry.path):
        size += tar.write(part)
        yield part
    if size != entry.status.st_size:
        # A program is writing to the file, as to a log.
        tar.seek(-size - header_size, os.SEEK_CUR)
        tar.write(_header(name, tarfile.REGTYPE, mode, time, size))
        tar.seek(size, os.SEEK_CUR)
    tar.write(bytes(-size % tarfile.BLOCKSIZE))


def _header(name: str, kind: bytes, mode: int, time: int, size: int = 0, link: str = "") -> bytes:
    """Return what `TarInfo.tobuf` returns in GNU's format for an entry of root. That takes ten times as long."""
    encoded, target = os.fsencode(name), os.fsencode(link)
    before = b""
    for text, long_kind in ((target, tarfile.GNUTYPE_LONGLINK), (encoded, tarfile.GNUTYPE_LONGNAME)):
        if len(text) > tarfile.LENGTH_NAME:
            before += _header("././@LongLink", long_kind, 0, 0, len(text) + 1)
            before += text + bytes(tarfile.BLOCKSIZE - len(text) % tarfile.BLOCKSIZE)
    numbers = b"%07o\0%07o\0%07o\0%011o\0%011o\0" % (mode, 0, 0, size, time)
    checksum = sum(encoded[: tarfile.LENGTH_NAME] + numbers + kind + target[: tarfile.LENGTH_LINK]) + _FIXED_SUM
    return before + _HEADER.pack(encoded, numbers, b"%06o\0 " % checksum, kind, target, tarfile.GNU_MAGIC)


def entries(path: Path, excluded: Collection[Path] = ()) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield `path` and the folders, files and links below it, parents first and in a stable order."""
    return ((Path(entry.path), entry.status) for entry in _walk(path, excluded))


def _walk(top: Path, excluded: Collection[Path]) -> Iterator[_Entry]:
    waiting = [(str(top), ".")]
    while waiting:
        path, name = waiting.pop()
        status = os.lstat(path)
        if stat.S_IFMT(status.st_mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
            yield _Entry(path, name, status)
        if stat.S_ISDIR(status.st_mode):
            left_out = {".git", *(each.name for each in excluded if each.parent == Path(path))}
            folder, above = os.path.join(path, ""), "" if name == "." else f"{name}/"
            waiting += ((folder + each, above + each) for each in sorted(os.listdir(path)) if each not in left_out)


def is_configuration(path: Path) -> bool:
    """Whether the name is that of a file that programs usually only read."""
    return bool(_CONFIGURATION.fullmatch(path.name))


def ignored_data(path: Path, origin: Origin, excluded: Collection[Path]) -> Iterator[Path]:
    """Yield the files that git ignores, except configuration and the output of tools. Also raises ValueError."""
    for file in origin.ignored_files(path):
        if any(map(_GENERATED.fullmatch, file.relative_to(path.parent).parts)) or is_configuration(file):
            continue
        if not is_placeholder(file.name, is_written=True) and not any(map(file.is_relative_to, excluded)):
            yield file


def subfolders(path: Path) -> list[str]:
    """The relative paths of the folders below `path`, parents first."""
    folders = (
        [entry for entry, status in entries(path) if stat.S_ISDIR(status.st_mode)] if path_checks.is_dir(path) else []
    )
    return sorted(str(folder.relative_to(path)) for folder in folders[1:])


def has_content(path: Path, origin: Origin, *, is_written: bool) -> bool:
    """Whether `path` is a file, or a folder with more than placeholders. Also raises ValueError."""
    if not path_checks.is_dir(path):
        return path_checks.exists(path)
    for one, status in entries(path):
        origin.check_complete(one)
        if not stat.S_ISDIR(status.st_mode) and not is_placeholder(one.name, is_written=is_written):
            return True
    return False


def _mode(status: os.stat_result) -> int:
    return 0o755 if status.st_mode & stat.S_IXUSR else 0o644
