"""Compares the members' state machines by a hash, like etcd's periodic corruption check.

The leader appends an empty entry with `checks_state`, so that all members hash their state at the same index. They send
the result with their histories (history.py). A difference is only reported, since a hash cannot tell who is right.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import google.protobuf

from flota.base.own_version import release
from flota.manager.raft import membership
from flota.manager.raft.core import ProposalRefused, Raft
from flota.manager.raft.interface import StateMachine
from flota.v1.raft_pb2 import Entry, StateHash

# Seconds between two checks.
CHECK_INTERVAL = 300.0


class StateCheck:
    """One member's part of the check. Keep `run` running for the member's whole lifetime."""

    def __init__(self, raft: Raft, state_machine: StateMachine) -> None:
        self._raft, self._state_machine = raft, state_machine
        self._pending: asyncio.Queue[tuple[int, Callable[[], bytes]]] = asyncio.Queue()
        self.own = StateHash()
        # The members whose last comparable hash differed from this member's.
        self._different: set[int] = set()

    def capture(self, index: int) -> None:
        """Capture the state, which must be that at `index`. It replaces a capture that is not being hashed yet."""
        if not self._pending.empty():
            self._pending.get_nowait()
        self._pending.put_nowait((index, self._state_machine.hasher()))

    async def run(self) -> None:
        """Hash the captured states, and on the leader begin the checks. Runs until cancelled."""
        while True:
            try:
                async with asyncio.timeout(CHECK_INTERVAL):
                    index, hasher = await self._pending.get()
            except TimeoutError:
                if self._raft.leads and len(self._raft.conf.members) > 1:
                    with suppress(ProposalRefused):
                        self._raft.propose([Entry(checks_state=True)])
                continue
            encoding = f"{release()} {google.protobuf.__version__}"
            self.own = StateHash(index=index, digest=await asyncio.to_thread(hasher), encoding=encoding)
            # The captured objects would otherwise stay in memory until the next check.
            del hasher

    def compare(self, sender: int, other: StateHash) -> None:
        """Take another member's newest hash."""
        if other.index and (other.index, other.encoding) == (self.own.index, self.own.encoding):
            if other.digest == self.own.digest:
                self._different.discard(sender)
            else:
                self._different.add(sender)

    def differs(self, raft_id: int) -> bool:
        """Whether that member's state differs. If most members differ from this one, this one counts as different."""
        if not self._different:
            return False
        members = membership.member_ids(self._raft.conf)
        if 2 * len(self._different.intersection(members)) > len(members):
            return raft_id == self._raft.id
        return raft_id in self._different
