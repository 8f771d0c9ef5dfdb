"""Reads the paths of a project that services mount: tells files from data folders, and hashes and copies the files.

Like git, it keeps only a file's content and executable bit, and a link's target. Functions raise OSError.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import stat
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from flota.specs.image_ownership import files_repository

# The size limits for a git commit's files, and for each shipped file or folder.
MAX_BYTES, MAX_FILES = 1 << 30, 200_000
# The name of the shipped file or folder in its image.
CONTENT = "content"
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
            content = os.readlink(one) if stat.S_ISLNK(status.st_mode) else ""
            if stat.S_ISREG(status.st_mode):
                with one.open("rb") as file:
                    content = hashlib.file_digest(file, "sha256").hexdigest()
            facts = str(one.relative_to(path)), stat.S_IFMT(status.st_mode), _mode(status), content
            digest.update(ascii(facts).encode())
        return cls(f"{files_repository(stack)}:{digest.hexdigest()[:32]}", shown, path, excluded)

    def copy_to(self, folder: Path) -> None:
        """Copy the files to CONTENT in an empty folder."""
        for one, status in entries(self.path, self.excluded | {folder}):
            target = folder / CONTENT / one.relative_to(self.path)
            if stat.S_ISDIR(status.st_mode):
                target.mkdir()
            else:
                shutil.copyfile(one, target, follow_symlinks=False)
            if not target.is_symlink():
                target.chmod(_mode(status))


def entries(path: Path, excluded: Collection[Path] = ()) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield `path` and the folders, files and links below it, parents first and in a stable order."""
    waiting = [path]
    while waiting:
        status = (one := waiting.pop()).lstat()
        if stat.S_IFMT(status.st_mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
            yield one, status
        if stat.S_ISDIR(status.st_mode):
            waiting += sorted(each for each in one.iterdir() if each.name != ".git" and each not in excluded)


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
    folders = [entry for entry, status in entries(path) if stat.S_ISDIR(status.st_mode)] if path.is_dir() else []
    return sorted(str(folder.relative_to(path)) for folder in folders[1:])


def has_content(path: Path, origin: Origin, *, is_written: bool) -> bool:
    """Whether `path` is a file, or a folder with more than placeholders. Also raises ValueError."""
    if not path.is_dir():
        return path.exists()
    for one, status in entries(path):
        origin.check_complete(one)
        if not stat.S_ISDIR(status.st_mode) and not is_placeholder(one.name, is_written=is_written):
            return True
    return False


def _mode(status: os.stat_result) -> int:
    return 0o755 if status.st_mode & stat.S_IXUSR else 0o644
