"""Which members can be reached, and whether there is a quorum. Changes nothing.

Theory of operation. Members hear from each other several times a second (heartbeats, or the transport's keepalives).
While a quorum, or the leader, was heard within `silence`, callers wait: for an election, for a slow disk, at most
`patience`. After that nothing can be committed, and callers are told at once which members are missing.
So an election causes no errors, and the loss of a quorum delays no caller by more than `silence`. A process that was
suspended first reads what arrived meanwhile, and one that has just started gives the others time to start, too.
"""

import time
from collections.abc import Callable

from flota.manager.raft import core, membership
from flota.manager.raft.core import Raft, Role
from flota.manager.raft.interface import MemberStatus, NoQuorum, RaftConfig, RaftError
from flota.manager.raft.log_writer import LogWriter
from flota.manager.raft.quorum import has_quorum
from flota.manager.raft.transport import RaftTransport
from flota.v1.raft_pb2 import Member

_NEVER = float("-inf")


class QuorumWatch:
    """See the module's docstring."""

    def __init__(self, raft: Raft, transport: RaftTransport, disk: LogWriter, config: RaftConfig) -> None:
        self._raft, self._transport, self._disk = raft, transport, disk
        self._timeout, self.silence = config.patience, config.silence
        # A node's name, for messages.
        self.name_of: Callable[[str], str] = lambda node_id: node_id
        # A member that was never heard from since we started gets more time than one that becomes unreachable: it may
        # be starting.
        self._startup_grace_until = time.monotonic() + config.patience
        self._resumed_at = _NEVER
        # Until then callers wait: a quorum, or the leader, was heard from lately.
        self.valid_until = 0.0

    def resumed(self) -> None:
        """This process was suspended until now, and received nothing."""
        self._resumed_at = time.monotonic()

    @property
    def leader_address(self) -> str:
        """Address of the leader; empty when we know of none."""
        leader = membership.find(self._raft.conf, self._raft.leader)
        return leader.address if leader is not None else ""

    @property
    def members(self) -> list[MemberStatus]:
        """The group as we see it."""
        return [self._status_of(member) for member in self._raft.conf.members]

    def _status_of(self, member: Member) -> MemberStatus:
        raft, id = self._raft, member.raft_id
        # Only a leader knows how far others are.
        match = raft.progress[id].match if id in raft.progress else raft.log.committed
        return MemberStatus(
            raft_id=id,
            node_id=member.node_id,
            address=member.address,
            voter=membership.may_vote(raft.conf, id),
            leader=id == raft.leader,
            reachable=self.takes_part(id),
            trouble=self._problem_of(id),
            behind=max(0, raft.log.committed - match),
            match=match,
        )

    def may_take_part(self, raft_id: int) -> bool:
        """Whether this member is connected, and its disk can be written.

        It may be gone all the same: a connection outlives the other machine's loss of power by seconds.
        """
        way = raft_id == self._raft.id or self._transport.reachable(raft_id)
        return way and not self._problem_of(raft_id)

    def takes_part(self, raft_id: int) -> bool:
        """`may_take_part`, and it was heard from lately."""
        # On a busy machine a single member can be silent for longer than a majority.
        return self.may_take_part(raft_id) and self._last_heard(raft_id) >= time.monotonic() - 2 * self.silence

    def heard_from(self, address: str, within: float | None = None) -> bool:
        """Whether the member at this address was heard from within so many seconds (none: `silence`)."""
        since = time.monotonic() - (self.silence if within is None else within)
        there = (member.raft_id for member in self._raft.conf.members if member.address == address)
        return any(self._last_heard(raft_id) >= since for raft_id in there)

    def _problem_of(self, raft_id: int) -> str:
        return self._disk.trouble if raft_id == self._raft.id else self._transport.problem_of(raft_id)

    def _last_heard(self, raft_id: int) -> float:
        if raft_id == self._raft.id:
            return time.monotonic()
        heard = self._transport.last_heard(raft_id)
        return max(heard, self._resumed_at if heard > _NEVER else self._startup_grace_until - self.silence)

    def _quorum_heard(self) -> float:
        """The newest moment since which a quorum has been heard from."""
        heard = {id: self._last_heard(id) for id in membership.member_ids(self._raft.conf)}
        newest_first = sorted(heard.values(), reverse=True)
        since = (at for at in newest_first if has_quorum(self._raft.conf, [id for id in heard if heard[id] >= at]))
        return next(since, time.monotonic())

    @property
    def cannot_commit(self) -> bool:
        """Whether there is nothing to wait for: no quorum, or a disk that cannot be written."""
        raft, now = self._raft, time.monotonic()
        if now >= self.valid_until:
            led = self._last_heard(raft.leader) if raft.leader not in (core.NO_MEMBER, raft.id) else _NEVER
            self.valid_until = max(self._quorum_heard(), led) + self.silence
        if now >= self.valid_until:
            return True
        return bool(self._disk.trouble) and (raft.role is Role.LEADER or not self.leader_address)

    def next_check_in(self, limit: float) -> float:
        """Seconds after which to ask again whether to wait on; at most until `limit`. Raises NoQuorum: stop waiting."""
        if self.cannot_commit or time.monotonic() >= limit:
            raise self.error()
        return max(min(limit, self.valid_until) - time.monotonic(), 0.001)

    def error(self) -> RaftError:
        """Why nothing is committed."""
        if self._disk.trouble:
            return NoQuorum(f"this manager cannot write to its disk: {self._disk.trouble}")
        # A member that was just found to be silent must not count because of a rounding error.
        since = time.monotonic() - self.silence + 0.001
        members = self.members
        here = [member for member in members if self._last_heard(member.raft_id) > since]
        reachable = ", ".join(map(self._describe, here)) or "none"
        missing = ", ".join(self._describe(member) for member in members if member not in here) or "none"
        if has_quorum(self._raft.conf, [member.raft_id for member in here]):
            return NoQuorum(
                f"the managers did not agree within {self._timeout:g} s: try again. Reachable: {reachable}. "
                f"Missing: {missing}"
            )
        voters, all_voters = (sum(member.voter for member in some) for some in (here, members))
        return NoQuorum(
            f"the swarm has lost its quorum: {voters} of {all_voters} managers can be reached. "
            f"Reachable: {reachable}. Missing: {missing}. Bring missing managers back, or, if they are gone for good, "
            "run `flota swarm init --force-new-cluster` on one that is left"
        )

    def _describe(self, status: MemberStatus) -> str:
        problem = f", its disk refuses: {status.trouble}" if status.trouble else ""
        return f"{self.name_of(status.node_id)} ({status.address}{problem})"
