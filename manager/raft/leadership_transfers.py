"""Hands leadership to another member: on request, or because the leader's disk is slow or full."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

import structlog

from flota.base import deadlines
from flota.manager.raft import core
from flota.manager.raft.core import Raft, Role
from flota.manager.raft.interface import NotLeader, RaftConfig, RaftError
from flota.manager.raft.member_state import MemberState
from flota.manager.raft.quorum_watch import QuorumWatch

_log = structlog.get_logger("raft")
# The minimum seconds between two transfers for a full disk, because every member's disk may be full.
_FULL_DISK_INTERVAL = 600.0


class LeadershipTransfers:
    """One member's transfers. `send` sends the core's messages without waiting for the next tick."""

    def __init__(
        self,
        raft: Raft,
        state: MemberState,
        quorum: QuorumWatch,
        config: Callable[[], RaftConfig],
        send: Callable[[], None],
    ) -> None:
        self._raft, self._state, self._quorum, self._config, self._send = raft, state, quorum, config, send
        # The monotonic times before which no transfer begins for these reasons.
        self._next_for_slow_disk = self._next_for_full_disk = 0.0

    async def transfer(self, node_id: str | None = None) -> None:
        """Transfer leadership to `node_id`, or to the most up-to-date voter. Returns once this member has stepped down.

        Raises NotLeader, or RaftError on a timeout.
        """
        if self._raft.role is not Role.LEADER:
            raise NotLeader(self._quorum.leader_address)
        target = self._transferee(node_id)
        term = self._raft.term
        # Send a heartbeat first. Its response proves that the transferee is alive, whereas later responses may be
        # delayed by the transferee's disk writes.
        self._raft.begin_round()
        try:
            self._raft.transfer_leadership(target)
        except core.ProposalRefused as error:
            raise RaftError(str(error)) from None
        self._send()
        while self._raft.role is Role.LEADER and self._raft.term == term:
            try:
                async with asyncio.timeout(self._config().election * 2):
                    await self._state.changed.wait()
            except TimeoutError:
                if self._raft.transferee != target or self._state.is_stopping or self._state.removed.is_set():
                    raise RaftError("leadership could not be handed on in time") from None

    def _transferee(self, node_id: str | None) -> int:
        """Raft id of the voter to hand leadership to. Raises RaftError."""
        raft = self._raft
        voters = [id for id in raft.conf.voters if id != raft.id]
        if node_id is not None:
            named = {member.raft_id for member in raft.conf.members if member.node_id == node_id}
            voters = [id for id in voters if id in named]
            if not voters:
                raise RaftError(f"{node_id} is not a manager that could lead")
        best = max(voters, key=lambda id: (self._quorum.takes_part(id), raft.progress[id].match), default=0)
        if not best:
            raise RaftError("there is no other manager that could lead")
        return best

    def leave_slow_disk(self) -> None:
        """If this leader's write is overdue, begin a transfer to a member with a quicker disk."""
        if self._raft.transferee != core.NO_MEMBER or time.monotonic() < self._next_for_slow_disk:
            return
        member = self._quorum.quicker_member()
        if member is not None and member.raft_id in self._raft.conf.voters:
            _log.warning("the disk is slow: transferring leadership", to=self._quorum.name_of(member.node_id))
            # Proposals are refused during a transfer, so one that fails must not be repeated at once.
            self._next_for_slow_disk = time.monotonic() + deadlines.COMMAND_TIMEOUT
            self._raft.transfer_leadership(member.raft_id)

    async def leave_full_disk(self) -> None:
        """If this member leads, try a transfer to any other. Call this repeatedly while the disk is full."""
        others = any(one.voter and one.reachable and not one.leader for one in self._quorum.members)
        if self._state.is_leader and others and time.monotonic() >= self._next_for_full_disk:
            self._next_for_full_disk = time.monotonic() + _FULL_DISK_INTERVAL
            with suppress(RaftError):
                await self.transfer()
