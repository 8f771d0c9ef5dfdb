"""The folders in which the leader keeps the working trees of followed stacks between commits.

Only this process's memory records which trees are complete. A tree that a killed child, a full disk or a crash has left
half updated is therefore never reused.
"""

import asyncio
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import structlog

from flota.base import deep_trees
from flota.base.background import in_thread, until_any_set
from flota.base.files.disk_reserve import beyond_reserve
from flota.manager.store import Store

_log = structlog.get_logger("git_sync")
# The limit for all kept trees together. A tree's size includes one block for each of its inodes.
_MAX_BYTES, _BLOCK = 1 << 30, 4096
# Seconds between checks of the kept trees, and between retries of a failed deletion.
_CHECK_INTERVAL = 5.0


@dataclass
class WorkingTree:
    """A folder for `flota.checkout`. `size` is in bytes, and 0 unless the child has reported a complete tree."""

    folder: Path
    size: int = 0


def may_keep_tree(store: Store, stack_id: str) -> bool:
    """Whether the leader keeps a stack's tree. With autolock it keeps none, because the files may contain secrets."""
    stack, cluster = store.followed_stacks.get(stack_id), store.cluster
    if stack is None or cluster is None:
        return False
    return not (stack.status.suspended or cluster.spec.encryption.auto_lock_managers)


class WorkingTrees:
    """Owns the content of `parent`. `is_wanted` returns whether to keep the tree of the stack with a given id."""

    def __init__(self, parent: Path, is_wanted: Callable[[str], bool]) -> None:
        self._parent, self._is_wanted = parent, is_wanted
        # By stack id, with the repository's URL. The least recently used tree comes first.
        self._kept: dict[str, tuple[str, WorkingTree]] = {}
        self._in_use: set[Path] = set()
        # The folders whose deletion has failed. Each is logged once.
        self._undeleted: set[Path] = set()
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Delete unwanted trees, including those of an earlier process, until cancelled. Then delete the kept ones."""
        try:
            while True:
                self._changed.clear()
                await self._prune()
                await until_any_set(self._changed, limit=_CHECK_INTERVAL if self._kept or self._undeleted else None)
        finally:
            self._kept.clear()
            await self._prune()

    @asynccontextmanager
    async def use(self, stack_id: str, url: str) -> AsyncIterator[WorkingTree]:
        """Yield the stack's tree of that repository, or an empty folder. Raises OSError."""
        kept_url, tree = self._kept.pop(stack_id, ("", None))
        if tree is None or kept_url != url:
            tree = WorkingTree(self._parent / secrets.token_hex(8))
        self._in_use.add(tree.folder)
        try:
            await in_thread(self._parent.mkdir, 0o700, exist_ok=True)
            await in_thread(tree.folder.mkdir, 0o700, exist_ok=True)
            yield tree
        finally:
            try:
                if 0 < tree.size <= _MAX_BYTES:
                    self._kept[stack_id] = url, tree
                else:
                    await self._delete(tree.folder)
            finally:
                self._in_use.remove(tree.folder)
                self._changed.set()

    async def _prune(self) -> None:
        try:
            free_bytes, free_inodes = await asyncio.to_thread(beyond_reserve, self._parent)
            found = await asyncio.to_thread(lambda: set(self._parent.iterdir()))
        except OSError:
            self._kept.clear()
            return
        space, needed = min(_MAX_BYTES, free_bytes, free_inodes * _BLOCK), set(self._in_use)
        for stack_id, (_, tree) in reversed(list(self._kept.items())):
            if tree.size <= space and self._is_wanted(stack_id):
                space -= tree.size
                needed.add(tree.folder)
            else:
                del self._kept[stack_id]
        self._undeleted &= found
        for folder in found - needed:
            await self._delete(folder)

    async def _delete(self, folder: Path) -> None:
        try:
            if not await in_thread(remove_if_empty, folder):
                await deep_trees.delete(folder)
        except OSError as error:
            if folder not in self._undeleted:
                self._undeleted.add(folder)
                _log.warning("cannot delete a working tree that may hold secrets", path=str(folder), reason=str(error))


def make_folder(parent: Path) -> Path:
    """Create a private folder with a new name. Raises OSError."""
    parent.mkdir(mode=0o700, exist_ok=True)
    return Path(tempfile.mkdtemp(dir=parent))


def remove_if_empty(folder: Path) -> bool:
    """Remove the folder if it is empty, which needs no process."""
    try:
        folder.rmdir()
    except OSError:
        return False
    return True
