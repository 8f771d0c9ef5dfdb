"""Asks a followed stack's repository, in child processes: for its branch's commit, and for the stack in that."""

import asyncio
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from flota.base import git, programs
from flota.v1.following_pb2 import FollowSpec, ReadCommitRequest, ReadCommitResponse

# Timeouts in seconds and concurrency limits, for polls and for fetching and building a commit.
_POLL_TIMEOUT, _READ_LIMIT = 30.0, 3000.0
_MAX_POLLS, _READS = 16, 2


class Repositories:
    """`on_disk` and `in_memory` are folders of its own; `socket` is the daemon's."""

    def __init__(self, on_disk: Path, in_memory: Path, socket: Path) -> None:
        self._on_disk, self._in_memory, self._socket = on_disk, in_memory, socket
        self._polls, self._reads = asyncio.Semaphore(_MAX_POLLS), asyncio.Semaphore(_READS)

    async def clear(self) -> None:
        """Remove what a manager that was killed has left."""
        for folder in (self._on_disk, self._in_memory):
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)

    async def head(self, spec: FollowSpec, credentials: bytes) -> tuple[str, str]:
        """The branch's commit, and the server's key for SSH. Raises GitError, OSError."""
        async with self._polls, _folder_in(self._in_memory) as private:
            remote = git.Remote(spec.url, credentials, spec.known_hosts, private)
            return await remote.head(spec.branch, _POLL_TIMEOUT), remote.known_hosts

    async def read(self, request: ReadCommitRequest) -> ReadCommitResponse:
        """Raises GitError, OSError."""
        async with self._reads, _folder_in(self._on_disk) as folder, _folder_in(self._in_memory) as private:
            request.folder, request.private_folder, request.socket = str(folder), str(private), str(self._socket)
            command = [sys.executable, "-m", "flota.checkout"]
            environment = git.passed_on() | {"PYTHONPATH": ":".join(filter(None, sys.path))}
            try:
                status, output, errors = await programs.run(
                    command, timeout=_READ_LIMIT, input=request.SerializeToString(), env=environment, cwd=private
                )
            except TimeoutError:
                raise git.GitError(f"fetching and building took more than {_READ_LIMIT / 60:g} minutes") from None
        if status:
            said = errors.decode(errors="replace").strip().rpartition("\n")[2]
            raise git.GitError(f"the process that reads the commit ended with status {status}: {said[:300]}")
        return ReadCommitResponse.FromString(output)


@asynccontextmanager
async def _folder_in(parent: Path) -> AsyncIterator[Path]:
    folder = _make_folder(parent)
    try:
        yield folder
    finally:
        if not _remove_if_empty(folder):
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)


def _remove_if_empty(folder: Path) -> bool:
    """As it is after most looks, which then need no thread."""
    try:
        folder.rmdir()
    except OSError:
        return False
    return True


def _make_folder(parent: Path) -> Path:
    parent.mkdir(mode=0o700, exist_ok=True)
    return Path(tempfile.mkdtemp(dir=parent))
