"""Fetches one commit into an empty folder. Nothing is cached, so a force-push cannot leave stale data.

An existing checkout in the folder is reused: the leader reads a commit again once it has a node for the builds.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from flota.base.git import Remote
from flota.stacks.errors import ComposeError
from flota.stacks.project_files import MAX_BYTES, MAX_FILES

# Seconds per git command.
_LIMIT = 300.0
# The same limit as Linux has for resolving a path.
_MAX_LINKS = 40
_OUTSIDE = "it leads out of the repository"
# A Git LFS pointer and its maximum size, as in the Git LFS specification.
_POINTER = re.compile(rb"version https://git-lfs\.github\.com/spec/v1\r?\n(?:ext-.*\n)*oid sha256:")
_MAX_POINTER = 1024


@dataclass
class Checkout:
    """A checkout of one commit. Its files are under `top` once `fill` has returned."""

    remote: Remote
    folder: Path
    commit: str = ""
    submodules: tuple[Path, ...] = ()

    @property
    def top(self) -> Path:
        return self.folder / "files"

    async def fetch(self, reference: str) -> None:
        """`reference` is the full name of a branch, or a commit's id. Raises GitError."""
        if not self.top.exists():
            await self._git("init", "--quiet", "--bare", "--template=")
            await self._git("fetch", "--quiet", "--depth=1", "--no-tags", "--", self.remote.url, reference)
        self.commit = (await self._git("rev-parse", "FETCH_HEAD^{commit}")).decode().strip()

    async def fill(self) -> None:
        """Write the commit's files to `top`. Raises GitError, ComposeError (too large)."""
        listing = await self._git("ls-tree", "-r", "-l", "-z", self.commit)
        entries = [entry.split(b"\t", 1) for entry in listing.split(b"\0") if entry]
        sizes = [about.split()[-1] for about, _ in entries]
        if len(entries) > MAX_FILES or sum(int(size) for size in sizes if size.isdigit()) > MAX_BYTES:
            raise ComposeError(f"the commit has more than {MAX_FILES:,} files or {MAX_BYTES >> 30} GiB")
        self.submodules = tuple(self.top / os.fsdecode(name) for about, name in entries if b" commit " in about)
        if not self.top.exists():
            self.top.mkdir()
            await self._git(f"--work-tree={self.top}", "read-tree", "--reset", "-u", self.commit)

    def inside(self, path: str | Path) -> Path:
        """Resolve the symlinks in a path. Raises ValueError (outside the checkout, or not fetched), OSError."""
        # realpath is unsafe here: on a symlink loop or a long name it returns a path that still contains symlinks.
        if not Path(path).is_relative_to(self.top):
            raise ValueError(_OUTSIDE)
        found, left, links = self.top, list(reversed(Path(path).relative_to(self.top).parts)), 0
        while left:
            if (name := left.pop()) == "..":
                if found == self.top:
                    raise ValueError(_OUTSIDE)
                found = found.parent
            elif (found / name).is_symlink():
                if (target := (found / name).readlink()).is_absolute():
                    raise ValueError(_OUTSIDE)
                if (links := links + 1) > _MAX_LINKS:
                    raise ValueError("it has too many levels of symbolic links")
                left += reversed(target.parts)
            else:
                found /= name
        if any(found.is_relative_to(one) for one in self.submodules):
            raise ValueError("it is in a submodule, and those are not fetched")
        self.check_complete(found)
        return found

    def check_complete(self, path: Path) -> None:
        """Raise ValueError if the commit only refers to the content of `path`. Also raises OSError."""
        if path in self.submodules:
            raise ValueError(f"{path} is a submodule, and those are not fetched")
        is_small = not path.is_symlink() and path.is_file() and path.stat().st_size < _MAX_POINTER
        if is_small and _POINTER.match(path.read_bytes()):
            raise ValueError(f"{path} is in Git LFS, whose files are not fetched")

    def holds_data(self, folder: Path) -> bool:
        """False: all files of a commit are the project's."""
        return False

    async def _git(self, *arguments: str) -> bytes:
        return await self.remote.git(f"--git-dir={self.folder / 'git'}", *arguments, limit=_LIMIT)
