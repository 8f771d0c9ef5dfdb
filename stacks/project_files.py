"""Reads the paths of a project that services mount: tells files from data folders, and hashes and packs the files.

Like git, it keeps only a file's content and executable bit, and a link's target. Functions raise OSError.
"""

import hashlib
import os
import re
import stat
import tarfile
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Protocol

from flota.base.files import path_checks
from flota.specs.images.image_ownership import files_repository

# The size limits for a git commit's files, and for each shipped file or folder.
MAX_BYTES, MAX_FILES = 1 << 30, 200_000
# The name of the shipped file or folder in its image.
CONTENT = "content"
_CHUNK = 64 << 10
# In a layer, a name with this prefix deletes a file.
_WHITEOUT = ".wh."
_PLACEHOLDERS = frozenset({".ds_store", ".empty", ".git-keep", ".gitignore", ".gitkeep", ".keep", ".placeholder"})
_NOTES = frozenset({"readme", "readme.md", "readme.txt"})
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
        for count, (one, status) in enumerate(entries(path, excluded)):
            size += status.st_size if stat.S_ISREG(status.st_mode) else 0
            if count > MAX_FILES or size > MAX_BYTES:
                raise ValueError(f"it has more than {MAX_FILES:,} files or {MAX_BYTES >> 30}GiB")
            origin.check_complete(one)
            digest.update(_facts(path, one, status))
        return cls(f"{files_repository(stack)}:{digest.hexdigest()[:32]}", shown, path, excluded)

    def pack(self, archive: Path, time: int) -> str:
        """Write a layer's tar in which the files are CONTENT and were modified at `time`. Also raises ValueError.

        Returns a digest of the packed files without their time. They may have changed since `of`.
        """
        digest = hashlib.sha256()
        with archive.open("xb", _CHUNK) as tar:
            for one, status in entries(self.path, self.excluded | {archive.parent}):
                entry = tarfile.TarInfo(f"{CONTENT}/{_name(self.path, one)}".removesuffix("/."))
                if one.name.startswith(_WHITEOUT) and one != self.path:
                    raise ValueError(f"/{entry.name}: in an image no name can begin with {_WHITEOUT}")
                entry.mode, entry.mtime = _mode(status), time
                if stat.S_ISREG(status.st_mode):
                    entry.size = status.st_size
                    digest.update(_facts(self.path, one, status, _written(tar, entry, _content(one))))
                    continue
                entry.type = tarfile.DIRTYPE
                if stat.S_ISLNK(status.st_mode):
                    entry.type, entry.mode, entry.linkname = tarfile.SYMTYPE, 0o777, os.readlink(one)
                tar.write(entry.tobuf(tarfile.GNU_FORMAT))
                digest.update(_facts(self.path, one, status))
            tar.write(bytes(2 * tarfile.BLOCKSIZE))
        return digest.hexdigest()


def _facts(top: Path, path: Path, status: os.stat_result, parts: Iterable[bytes] | None = None) -> bytes:
    """Describe an entry for a digest. `parts` is the content of a file, if the caller reads it anyway."""
    content = os.readlink(path) if stat.S_ISLNK(status.st_mode) else ""
    if stat.S_ISREG(status.st_mode):
        digest = hashlib.sha256()
        for part in parts or _content(path):
            digest.update(part)
        content = digest.hexdigest()
    return ascii((_name(top, path), stat.S_IFMT(status.st_mode), _mode(status), content)).encode()


def _name(top: Path, path: Path) -> str:
    """Like `path.relative_to(top)` for absolute paths. That takes longer than hashing a small file."""
    return str(path).removeprefix(str(top)).lstrip("/") or "."


def _content(path: Path) -> Iterator[bytes]:
    with open(path, "rb", buffering=0) as file:
        while part := file.read(_CHUNK):
            yield part


def _written(tar: BinaryIO, entry: tarfile.TarInfo, parts: Iterable[bytes]) -> Iterator[bytes]:
    """Add a file to the tar, and yield its parts as they are written."""
    header, size = entry.tobuf(tarfile.GNU_FORMAT), 0
    tar.write(header)
    for part in parts:
        size += tar.write(part)
        yield part
    if size != entry.size:
        # A program is writing to the file, as to a log.
        entry.size = size
        tar.seek(-size - len(header), os.SEEK_CUR)
        tar.write(entry.tobuf(tarfile.GNU_FORMAT))
        tar.seek(size, os.SEEK_CUR)
    tar.write(bytes(-size % tarfile.BLOCKSIZE))


def entries(path: Path, excluded: Collection[Path] = ()) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield `path` and the folders, files and links below it, parents first and in a stable order."""
    waiting = [path]
    while waiting:
        status = os.lstat(one := waiting.pop())
        if stat.S_IFMT(status.st_mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
            yield one, status
        if stat.S_ISDIR(status.st_mode):
            left_out = {".git", *(each.name for each in excluded if each.parent == one)}
            waiting += sorted((each for each in one.iterdir() if each.name not in left_out), key=str)


def is_placeholder(name: str, *, is_written: bool) -> bool:
    """Whether a file exists only to keep its folder in git. A README counts if a service writes to the folder."""
    return name.lower() in _PLACEHOLDERS or (is_written and name.lower() in _NOTES)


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
