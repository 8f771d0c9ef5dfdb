"""Whether a member may act as the leader or takes part at all, and waits for changes of its state."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable

import structlog

from flota.base.background import wait_at_most
from flota.manager.raft.core import Raft
from flota.manager.raft.interface import Stopping
from flota.manager.raft.log_writer import LogWriter
from flota.manager.raft.quorum_watch import QuorumWatch

_log = structlog.get_logger("raft")
_CONFLICT = (
    "this manager's log conflicts with that of other managers, as after the restore of a disk snapshot. It catches up "
    "once they have a leader: start those that are down. If all run and none leads, run `flota swarm leave --force` on "
    "all but the one whose state you keep, and force a new cluster there"
)


class MemberState:
    """The state that all parts of one member share. Whoever changes what a waiter may poll calls `notify`."""

    def __init__(self, raft: Raft, disk: LogWriter, quorum: QuorumWatch) -> None:
        self._raft, self._disk, self._quorum = raft, disk, quorum
        self.is_stopping = False
        self.removed = asyncio.Event()
        # Set and replaced by each `notify`.
        self.changed = asyncio.Event()
        # Set by every write and change of state, after which ticks may be needed again.
        self.activity = asyncio.Event()

    @property
    def is_leader(self) -> bool:
        """Whether this member leads, has applied everything before its term, and can write to its disk."""
        return self._raft.leads and not self._disk.problem and not self.is_stopping and not self.exclusion

    @property
    def leads_alone(self) -> bool:
        """Whether this member leads a group that has no other."""
        return self.is_leader and len(self._raft.conf.members) == 1

    @property
    def exclusion(self) -> str:
        """Why this member's state is not the group's: it was removed, or its log conflicts. Otherwise empty."""
        return self._quorum.removal or self._quorum.conflict

    def set_conflict(self, is_excluded: bool) -> None:
        """Record whether a conflict of logs excludes this member."""
        self._quorum.conflict = _CONFLICT if is_excluded else ""
        self.notify()

    def mark_removed(self, reason: str) -> None:
        """Record that this member was removed from the group."""
        if not self.removed.is_set():
            _log.warning("this manager is no longer a member", reason=reason)
            self.removed.set()
            self._quorum.removal = "this node was removed from the swarm's managers"
            self.notify()

    def notify(self) -> None:
        """Wake all waiters."""
        self.activity.set()
        self.changed.set()
        self.changed = asyncio.Event()

    async def follow[T](self, poll: Callable[[], T]) -> AsyncIterator[T]:
        """Yield the value of `poll`, at once and on every change. Ends when the member stops."""
        seen: list[T] = []
        while not self.is_stopping:
            if (found := [poll()]) == seen:
                await self.changed.wait()
            else:
                seen = found
                yield found[0]

    async def until[T](self, poll: Callable[[], T | None]) -> T:
        """Wait until `poll` returns a value other than None, and return that. Raises NoQuorum, Stopping."""
        began = time.monotonic()
        while not self.is_stopping:
            pause = self._quorum.next_check_in(began)
            if (found := poll()) is not None:
                return found
            await wait_at_most(pause, self.changed.wait())
        raise Stopping("this manager is stopping")
