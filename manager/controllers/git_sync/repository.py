"""Queries a followed stack's repository in child processes, for its branch's head and for the stack in that commit.

Polls, fetches and builds have separate queues, so a commit that builds nothing never waits for a build. One child
reads a commit, and asks for a node if it needs a build. A commit that has to wait for its turn holds no process.
"""

import asyncio
import shutil
import signal
import sys
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from flota.base.background import cancel
from flota.base.fairness import FairLimiter
from flota.base.processes import programs
from flota.base.processes.memory_budgets import PROGRAMS
from flota.integrations import git
from flota.manager.access.permissions import is_admin
from flota.manager.controllers.git_sync.builders import Builders
from flota.manager.controllers.git_sync.working_trees import WorkingTree, WorkingTrees, make_folder, remove_if_empty
from flota.rpc.auth.callers import Caller
from flota.stacks.model import MAX_REQUEST_BYTES
from flota.v1.following_pb2 import FollowSpec, FollowStatus, ReadCommitRequest, ReadCommitResponse

Preparation = FollowStatus.Preparation
# Sends a request to the child that reads a commit, and returns its response.
type _Ask = Callable[[ReadCommitRequest], Awaitable[ReadCommitResponse]]
# Timeouts in seconds, for a poll and for each response of the child.
_POLL_TIMEOUT, _READ_LIMIT = 30.0, 3000.0
# The largest stack, in base64.
_MAX_RESPONSE_BYTES = MAX_REQUEST_BYTES * 4 // 3
# Seconds after which a build frees its slot in `_new_builds`, and continues as a long-running build.
_TURN = 300.0


def queue_of(caller: Caller, stack: str) -> str:
    """Return the key for fair queuing.

    An operator's stacks share one queue, while each stack of an admin has its own.
    """
    return f"stack {stack}" if is_admin(caller) else f"user {caller.user}"


class Repositories:
    """Polls and reads Git repositories. `in_memory` is a dedicated scratch directory."""

    def __init__(self, trees: WorkingTrees, in_memory: Path, builders: Builders) -> None:
        self._trees, self._in_memory, self._builders = trees, in_memory, builders
        self._polls, self._fetches = FairLimiter(16, per_owner=8), FairLimiter(3, per_owner=2)
        # Limiters for all builds, and for builds in their first `_TURN` seconds.
        self._builds, self._new_builds = FairLimiter(8, per_owner=3), FairLimiter(3, per_owner=2)

    async def clear(self) -> None:
        """Remove scratch files left behind by a killed manager."""
        await asyncio.to_thread(shutil.rmtree, self._in_memory, ignore_errors=True)

    async def head(self, spec: FollowSpec, credentials: bytes, queue: str) -> tuple[str, str]:
        """The branch's commit, and the server's key for SSH. `queue` is from `queue_of`. Raises GitError, OSError."""
        async with self._polls.slot(queue), _folder_in(self._in_memory) as private:
            remote = git.Remote(spec.url, credentials, spec.known_hosts, private)
            return await remote.head(spec.branch, _POLL_TIMEOUT), remote.known_hosts

    async def read(
        self, stack_id: str, request: ReadCommitRequest, head: str, queue: str, show: Callable[[Preparation], None]
    ) -> ReadCommitResponse:
        """Read the newest commit, which was `head` at the last poll. `show` gets each stage.

        Raises GitError, OSError.
        """

        def enter(stage: Preparation.Stage.ValueType, node: str = "") -> None:
            show(Preparation(commit=head, stage=stage, node=node))

        async def fetch() -> tuple[_Ask, ReadCommitResponse]:
            enter(Preparation.STAGE_FETCHING)
            tree = await held.enter_async_context(self._trees.use(stack_id, request.spec.url))
            private = await held.enter_async_context(_folder_in(self._in_memory))
            request.folder, request.private_folder = str(tree.folder), str(private)
            ask = await held.enter_async_context(self._child(tree, private))
            return ask, await ask(request)

        async with AsyncExitStack() as held:
            enter(Preparation.STAGE_WAITING_TO_FETCH)
            async with self._fetches.slot(queue):
                ask, read = await fetch()
            if not read.needs_build:
                return read
            head = read.commit
            if self._builds.has_slot(queue) and self._new_builds.has_slot(queue):
                await held.enter_async_context(self._build_turn(queue))
            else:
                # A waiting commit keeps no process: there may be many, and the branch may move meanwhile.
                enter(Preparation.STAGE_WAITING_TO_BUILD)
                await held.aclose()
                await held.enter_async_context(self._build_turn(queue))
                ask, read = await fetch()
                if not read.needs_build:
                    return read
                head = read.commit
            socket = await held.enter_async_context(_folder_in(self._in_memory)) / "builder"
            on_wait = partial(enter, Preparation.STAGE_WAITING_FOR_NODE)
            async with self._builders.serving(request.name, read.base_images, socket, on_wait) as node:
                enter(Preparation.STAGE_BUILDING, node)
                return await ask(ReadCommitRequest(socket=str(socket)))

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

    @asynccontextmanager
    async def _child(self, tree: WorkingTree, private: Path) -> AsyncIterator[_Ask]:
        async def ask(request: ReadCommitRequest) -> ReadCommitResponse:
            tree.size = 0
            try:
                async with asyncio.timeout(_READ_LIMIT):
                    read = await _exchange(child, request)
            except TimeoutError:
                raise git.GitError(f"fetching and building took more than {_READ_LIMIT / 60:g} minutes") from None
            tree.size = read.reusable_bytes
            return read

        command = [sys.executable, "-m", "flota.checkout"]
        environment = git.passed_on() | {"PYTHONPATH": ":".join(filter(None, sys.path))}
        child = programs.Child(command, stdin=programs.PIPE, stderr=programs.PIPE, env=environment, cwd=private)
        async with aclosing(child):
            yield ask


async def _exchange(child: programs.Child, request: ReadCommitRequest) -> ReadCommitResponse:
    errors = bytearray()
    reading_errors = asyncio.create_task(child.stderr.keep_tail(errors), name="read the errors of flota.checkout")
    try:
        with suppress(BrokenPipeError):
            await child.write(b64encode(request.SerializeToString()) + b"\n")
        if (line := await child.stdout.readline(_MAX_RESPONSE_BYTES)).endswith(b"\n"):
            return ReadCommitResponse.FromString(b64decode(line))
        status = await child.wait()
        await reading_errors
    finally:
        await cancel(reading_errors)
    if status == -signal.SIGKILL:
        raise git.GitError(PROGRAMS.explain_kill("the process that reads the commit"))
    last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
    raise git.GitError(f"the process that reads the commit ended with status {status}: {last_line[:300]}")


@asynccontextmanager
async def _folder_in(parent: Path) -> AsyncIterator[Path]:
    folder = make_folder(parent)
    try:
        yield folder
    finally:
        if not remove_if_empty(folder):
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
