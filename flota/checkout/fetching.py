"""Fetches one commit into an empty folder. Nothing is cached, so a force-push cannot leave stale data.

An existing checkout in the folder is reused: the leader reads a commit again once it has a node for the builds.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from flota.base.git import Remote
from flota.stacks.errors import ComposeError

# Limits: bytes of the fetched pack and of the files, number of files, and seconds per git command.
LARGEST, _MAX_FILES, _LIMIT = 1 << 30, 200_000, 300.0
# The same limit as Linux has for resolving a path.
_MAX_LINKS = 40
_OUTSIDE = "it leads out of the repository"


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
        if len(entries) > _MAX_FILES or sum(int(size) for size in sizes if size.isdigit()) > LARGEST:
            raise ComposeError(f"the commit has more than {_MAX_FILES:,} files or {LARGEST >> 30} GiB")
        self.submodules = tuple(self.top / os.fsdecode(name) for about, name in entries if b" commit " in about)
        if not self.top.exists():
            self.top.mkdir()
            await self._git(f"--work-tree={self.top}", "read-tree", "--reset", "-u", self.commit)

    def inside(self, path: str | Path) -> Path:
        """Resolve the symlinks in a path. Raises ValueError if the path leaves the checkout, or OSError."""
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
        return found

    async def _git(self, *arguments: str) -> bytes:
        return await self.remote.git(f"--git-dir={self.folder / 'git'}", *arguments, limit=_LIMIT)
