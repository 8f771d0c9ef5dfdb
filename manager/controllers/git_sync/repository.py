"""Queries a followed stack's repository in child processes, for its branch's head and for the stack in that commit.

Polls, fetches and builds have separate queues, so a commit that builds nothing never waits for a build. A commit that
needs a build is read twice. The first child detects the need and exits, so that a waiting commit holds no process.
"""

import asyncio
import shutil
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

from flota.base import git, programs
from flota.base.background import cancel
from flota.base.fairness import FairLimiter
from flota.base.memory_budgets import PROGRAMS
from flota.manager.access.permissions import is_admin
from flota.manager.controllers.git_sync.builders import Builders
from flota.rpc.auth.callers import Caller
from flota.v1.following_pb2 import FollowSpec, FollowStatus, ReadCommitRequest, ReadCommitResponse

Preparation = FollowStatus.Preparation
# Timeouts in seconds, for a poll and for a child that reads a commit.
_POLL_TIMEOUT, _READ_LIMIT = 30.0, 3000.0
# Seconds after which a build frees its slot in `_new_builds`, and continues as a long-running build.
_TURN = 300.0


def queue_of(caller: Caller, stack: str) -> str:
    """Return the key for fair queuing.

    An operator's stacks share one queue, while each stack of an admin has its own.
    """
    return f"stack {stack}" if is_admin(caller) else f"user {caller.user}"


class Repositories:
    """Polls and reads Git repositories. `on_disk` and `in_memory` are dedicated scratch directories."""

    def __init__(self, on_disk: Path, in_memory: Path, builders: Builders) -> None:
        self._on_disk, self._in_memory, self._builders = on_disk, in_memory, builders
        self._polls, self._fetches = FairLimiter(16, per_owner=8), FairLimiter(3, per_owner=2)
        # Limiters for all builds, and for builds in their first `_TURN` seconds.
        self._builds, self._new_builds = FairLimiter(8, per_owner=3), FairLimiter(3, per_owner=2)

    async def clear(self) -> None:
        """Remove scratch files left behind by a killed manager."""
        for folder in (self._on_disk, self._in_memory):
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)

    async def head(self, spec: FollowSpec, credentials: bytes, queue: str) -> tuple[str, str]:
        """The branch's commit, and the server's key for SSH. `queue` is from `queue_of`. Raises GitError, OSError."""
        async with self._polls.slot(queue), _folder_in(self._in_memory) as private:
            remote = git.Remote(spec.url, credentials, spec.known_hosts, private)
            return await remote.head(spec.branch, _POLL_TIMEOUT), remote.known_hosts

    async def read(
        self, request: ReadCommitRequest, head: str, queue: str, show: Callable[[Preparation], None]
    ) -> ReadCommitResponse:
        """Read the newest commit, which was `head` at the last poll. `show` gets each stage.

        Raises GitError, OSError.
        """

        def enter(stage: Preparation.Stage.ValueType, node: str = "") -> None:
            show(Preparation(commit=head, stage=stage, node=node))

        async with AsyncExitStack() as held:
            enter(Preparation.STAGE_WAITING_TO_FETCH)
            async with self._fetches.slot(queue):
                enter(Preparation.STAGE_FETCHING)
                folder = await held.enter_async_context(_folder_in(self._on_disk))
                read = await self._run_child(request, folder)
            if not read.needs_build:
                return read
            head = read.commit
            if self._builds.has_slot(queue) and self._new_builds.has_slot(queue):
                await held.enter_async_context(self._build_turn(queue))
            else:
                # A waiting commit keeps no checkout: there may be many, and the branch may move meanwhile.
                enter(Preparation.STAGE_WAITING_TO_BUILD)
                await held.aclose()
                await held.enter_async_context(self._build_turn(queue))
                enter(Preparation.STAGE_FETCHING)
                folder = await held.enter_async_context(_folder_in(self._on_disk))
                read = await self._run_child(request, folder)
                if not read.needs_build:
                    return read
                head = read.commit
            socket = await held.enter_async_context(_folder_in(self._in_memory)) / "builder"
            on_wait = partial(enter, Preparation.STAGE_WAITING_FOR_NODE)
            async with self._builders.serving(request.name, read.base_images, socket, on_wait) as node:
                enter(Preparation.STAGE_BUILDING, node)
                return await self._run_child(request, folder, str(socket))

    @asynccontextmanager
    async def _build_turn(self, queue: str) -> AsyncIterator[None]:
        async with self._builds.slot(queue), AsyncExitStack() as turn:
            await turn.enter_async_context(self._new_builds.slot(queue))

            async def give_way() -> None:
                await asyncio.sleep(_TURN)
                await turn.aclose()

            timer = asyncio.create_task(give_way(), name="the turn of a build")
            try:
                yield
            finally:
                await cancel(timer)

    async def _run_child(self, request: ReadCommitRequest, folder: Path, socket: str = "") -> ReadCommitResponse:
        async with _folder_in(self._in_memory) as private:
            request.folder, request.private_folder, request.socket = str(folder), str(private), socket
            command = [sys.executable, "-m", "flota.checkout"]
            environment = git.passed_on() | {"PYTHONPATH": ":".join(filter(None, sys.path))}
            try:
                status, output, errors = await programs.run(
                    command, timeout=_READ_LIMIT, input=request.SerializeToString(), env=environment, cwd=private
                )
            except TimeoutError:
                raise git.GitError(f"fetching and building took more than {_READ_LIMIT / 60:g} minutes") from None
        if status == -signal.SIGKILL:
            raise git.GitError(PROGRAMS.explain_kill("the process that reads the commit"))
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
    """Remove the folder if it is empty. It is after most polls, which then need no thread."""
    try:
        folder.rmdir()
    except OSError:
        return False
    return True


def _make_folder(parent: Path) -> Path:
    parent.mkdir(mode=0o700, exist_ok=True)
    return Path(tempfile.mkdtemp(dir=parent))
