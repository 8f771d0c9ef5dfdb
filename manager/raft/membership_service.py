"""Membership changes: a member joins as a learner, is promoted once caught up, and is removed only if a quorum remains.

Runs on the leader, and other managers call `MembershipServicer`. Before a change makes the group depend on a member,
that member must answer a heartbeat. A machine that has just lost power still has open connections, and looks healthy.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import SystemRandom
from typing import Any

import structlog

from flota.base.background import cancel, wait_at_most
from flota.base.timer_alignment import aligned
from flota.manager.raft import membership
from flota.manager.raft.core import Raft, Role
from flota.manager.raft.interface import MembershipRefused, NotLeader
from flota.manager.raft.progress import ProgressState
from flota.manager.raft.quorum import has_quorum
from flota.manager.raft.quorum_watch import QuorumWatch
from flota.manager.raft.transport import RaftTransport
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, FlotaError, InvalidArgument, Unavailable
from flota.specs.features import release_of
from flota.v1.raft_pb2 import (
    ConfChange,
    ConfState,
    Member,
    RaftJoinRequest,
    RaftJoinResponse,
    RaftLeaveRequest,
    RaftLeaveResponse,
)
from flota.v1.raft_pb2_grpc import RaftMembershipServicer

_log = structlog.get_logger("raft.membership")
_POLL_INTERVAL = 0.1
# The poll interval while there is no learner, but the group has another address for this member.
_SLOW_POLL_INTERVAL = 0.5
# Seconds before retrying the promotion of a learner that did not respond.
_PAUSE = 0.01
# A learner within this many entries of the commit index counts as caught up.
_MAX_LAG = 100
_ATTEMPTS = 20


class GroupChanges:
    """Carries out membership changes on one member."""

    def __init__(
        self,
        raft: Raft,
        member: Member,
        transport: RaftTransport,
        quorum: QuorumWatch,
        propose: Callable[[ConfChange], Awaitable[ConfState]],
        read_barrier: Callable[[], Awaitable[None]],
        is_leader: Callable[[], bool],
        send: Callable[[], None],
    ) -> None:
        """The last four arguments are callbacks into RaftNode.

        `propose` commits a change and returns the new configuration. `send` sends the core's messages without waiting
        for the next tick.
        """
        self._raft, self._member, self._transport, self._quorum = raft, member, transport, quorum
        self._propose, self._read_barrier, self._is_leader, self._send = propose, read_barrier, is_leader, send
        # Whether a node is meant to be a manager.
        self.may_join: Callable[[str], bool] = lambda node_id: True
        # Members that have connected to this one. The local configuration may be too old to include them.
        self._senders: dict[int, Member] = {}
        # Set when the group has changed, so that a learner may be waiting to be promoted to voter.
        self._joined = asyncio.Event()
        # Set when a message arrives from any member. None while nobody is waiting.
        self._heard: asyncio.Event | None = None
        # Serializes changes. The core would reject a concurrent change anyway.
        self._turn = asyncio.Lock()

    async def run(self) -> None:
        """Promote learners that have caught up, and keep this member's address current. Runs until cancelled."""
        while True:
            if self._raft.conf.learners:
                await self._wait_for_message(_POLL_INTERVAL)
            else:
                known = self._known(self._raft.id)
                has_moved = known is not None and known.address != self._member.address
                await wait_at_most(aligned(_SLOW_POLL_INTERVAL) if has_moved else None, self._joined.wait())
                self._joined.clear()
            try:
                if self._is_leader():
                    await self._promote()
                    await self._update_own_address()
                else:
                    await self._report_own_address()
            except FlotaError as error:
                _log.debug("a change of the group has to wait", reason=str(error))
                await asyncio.sleep(_POLL_INTERVAL * 5)

    def group_changed(self) -> None:
        """Call this after each change of the configuration."""
        self._set_peers()
        self._joined.set()

    def add_sender(self, member: Member) -> None:
        """Connect back to a member that has connected to this one, even if it is not in the configuration yet."""
        if self._senders.get(member.raft_id) != member:
            self._senders[member.raft_id] = member
            self._set_peers()

    def _set_peers(self) -> None:
        conf = self._raft.conf
        known = {member.raft_id for member in conf.members} | set(conf.removed)
        unknown = [member for id, member in self._senders.items() if id not in known]
        self._transport.set_peers([*conf.members, *unknown])

    def heard(self) -> None:
        """Wake up any change that is waiting for messages from other members."""
        heard, self._heard = self._heard, None
        if heard is not None:
            heard.set()

    async def _wait_for_message(self, limit: float) -> None:
        """Wait up to `limit` seconds for a message from any member."""
        heard = self._heard = self._heard or asyncio.Event()
        await wait_at_most(limit, heard.wait())

    async def _change(self, kind: ConfChange.Type.ValueType, member: Member) -> ConfState:
        change = ConfChange(changes=[ConfChange.Change(type=kind, member=member)])
        for attempt in range(_ATTEMPTS):
            try:
                return await self._propose(change)
            except MembershipRefused:
                if attempt == _ATTEMPTS - 1:
                    raise
                await asyncio.sleep(_POLL_INTERVAL / 2)
        raise AssertionError

    async def _promote(self) -> None:
        raft = self._raft
        for raft_id in list(raft.conf.learners):
            progress = raft.progress.get(raft_id)
            if progress is None or progress.state is not ProgressState.REPLICATE or not progress.active:
                continue
            if progress.match + _MAX_LAG < raft.log.committed:
                continue
            member = self._known(raft_id)
            if member is not None:
                async with self._turn:
                    answers = await self._respondents([raft_id])
                    if answers:
                        await self._change(ConfChange.TYPE_ADD_VOTER, member)
                if answers:
                    _log.info("a learner became a voter", node_id=member.node_id)
                else:
                    await asyncio.sleep(_PAUSE)

    async def _update_own_address(self) -> None:
        known = self._known(self._raft.id)
        if known is not None and known.address != self._member.address:
            async with self._turn:
                await self._change(ConfChange.TYPE_UPDATE, self._member)

    async def _report_own_address(self) -> None:
        known = self._known(self._raft.id)
        if known is None or known.address == self._member.address:
            return
        # If this member is elected meanwhile, the others forward the request to its old address, where it can hang.
        report = asyncio.create_task(self._send_own_address())
        try:
            while not report.done() and not self._is_leader():
                await asyncio.wait([report], timeout=_POLL_INTERVAL)
            if report.done():
                report.result()
        finally:
            await cancel(report)

    async def _send_own_address(self) -> None:
        # The leader cannot reach this member's new address, so this member may not know who leads. Any other manager
        # forwards the request to the leader.
        leader, connected = self._transport.address_of(self._raft.leader), self._transport.addresses(connected=True)
        for through in sorted(connected, key=lambda address: address != leader):
            try:
                await self._transport.join(through, self._member.address, self._raft.id)
                break
            except Unavailable as error:
                _log.debug("a manager cannot be told of our address", manager=through, reason=str(error))
        await asyncio.sleep(_POLL_INTERVAL * 5)

    def _known(self, raft_id: int) -> Member | None:
        return membership.find(self._raft.conf, raft_id)

    async def join(self, node_id: str, address: str, raft_id: int, connect_time: float = 0.0) -> RaftJoinResponse:
        """Check that a joining manager is reachable, then add it as a learner. Raises a FlotaError.

        `connect_time` is the number of seconds that the joining manager needed to connect.
        """
        if self._raft.role is not Role.LEADER:
            raise NotLeader(self._quorum.leader_address)
        answered = await self._transport.check(address, connect_time)
        if node_id and answered != node_id:
            raise InvalidArgument.of("address", address, f"another node ({answered}) answers there")
        if raft_id or any(member.node_id == answered for member in self._raft.conf.members):
            # This path may return without committing a change, so confirm leadership first. For a new member, the
            # change itself would fail on a deposed leader.
            await self._check_leading()
        await self._refuse_clone(answered, address)
        async with self._turn:
            known = self._known(raft_id) if raft_id else None
            if known is not None:
                if known.node_id != answered:
                    raise InvalidArgument.of("raft_id", f"{raft_id:x}", f"it belongs to {known.node_id}")
                await self._change(ConfChange.TYPE_UPDATE, Member(raft_id=raft_id, node_id=answered, address=address))
            else:
                # A demotion takes the same lock, so it either prevents this join or removes the new member.
                if not self.may_join(answered):
                    raise MembershipRefused(f"node {answered} is none of the swarm's managers")
                # A node that rejoins has given up its old member's log and votes, so remove that member.
                for old in [member for member in self._raft.conf.members if member.node_id == answered]:
                    await self._check_removal(old)
                    await self._change(ConfChange.TYPE_REMOVE, old)
                raft_id = SystemRandom().getrandbits(63) | 1
                await self._change(
                    ConfChange.TYPE_ADD_LEARNER, Member(raft_id=raft_id, node_id=answered, address=address)
                )
                self._joined.set()
                _log.info("a manager joins", node_id=answered, address=address)
        return RaftJoinResponse(raft_id=raft_id, members=self._raft.conf.members)

    async def _refuse_clone(self, node_id: str, address: str) -> None:
        """Raise AlreadyExists if another process is active as this node, at the address in the configuration."""
        for member in [member for member in self._raft.conf.members if member.node_id == node_id]:
            if member.address == address or not self._quorum.takes_part(member.raft_id):
                continue
            # One machine may answer at both addresses. It is no clone if the responder at the old address advertises
            # the new address.
            responder = await self._transport.ask(member.address)
            if responder is not None and responder.node_id == node_id and responder.address not in ("", address):
                raise AlreadyExists(f"node {node_id} is running at {member.address}: {address} has a copy of its disk")

    async def remove(self, node_id: str) -> None:
        """Remove a node from the group. Raises MembershipRefused if no quorum would remain, NotLeader, NoQuorum."""
        await self._check_leading()
        async with self._turn:
            for member in [member for member in self._raft.conf.members if member.node_id == node_id]:
                await self._check_removal(member)
                await self._change(ConfChange.TYPE_REMOVE, member)
                _log.info("a manager was removed", node_id=node_id)

    async def _check_leading(self) -> None:
        """Confirm leadership with a read barrier, as this process may have been suspended.

        Raises NotLeader, NoQuorum.
        """
        if self._raft.role is Role.LEADER:
            await self._read_barrier()
        if self._raft.role is not Role.LEADER:
            raise NotLeader(self._quorum.leader_address)

    async def _respondents(self, voters: list[int]) -> list[int]:
        """Return the `voters` that answer a new heartbeat.

        Stops waiting once a quorum has answered or is impossible.
        """
        wanted, round, loop = ConfState(voters=voters), self._raft.begin_round(), asyncio.get_running_loop()
        self._send()
        limit = loop.time() + 2 * self._quorum.silence + max(map(self._quorum.allowance_of, voters))
        while True:
            if self._raft.role is not Role.LEADER:
                raise NotLeader(self._quorum.leader_address)
            reachable = [id for id in voters if self._quorum.may_take_part(id)]
            here = [id for id in reachable if id in self._raft.respondents(round)]
            if has_quorum(wanted, here) or not has_quorum(wanted, reachable) or loop.time() >= limit:
                return here
            await self._wait_for_message(_POLL_INTERVAL)

    async def _check_removal(self, member: Member) -> None:
        if member.raft_id not in self._raft.conf.voters:
            return
        rest = [id for id in self._raft.conf.voters if id != member.raft_id]
        if not rest:
            raise MembershipRefused("the last manager cannot be removed: the swarm would be lost")
        here = await self._respondents(rest)
        if not has_quorum(ConfState(voters=rest), here):
            names = [known.node_id for id in rest if id not in here and (known := self._known(id)) is not None]
            raise MembershipRefused(
                f"removing {member.node_id} would leave {len(rest)} managers of which only {len(here)} can be reached, "
                f"which is no quorum: bring {', '.join(names)} back first"
            )


class MembershipServicer(RaftMembershipServicer):
    """The RaftMembership service. It can be added to a server before the RaftNode exists."""

    def __init__(self, needed_level: Callable[[], int] = lambda: 0) -> None:
        """`needed_level` returns the feature level that a new manager's release must support."""
        self._needed_level = needed_level
        self._changes: GroupChanges | None = None

    def attach(self, changes: GroupChanges) -> None:
        """Set the object that carries out the changes."""
        self._changes = changes

    def _ready(self) -> GroupChanges:
        if self._changes is None:
            raise Unavailable("this manager is starting")
        return self._changes

    async def Join(self, request: RaftJoinRequest, context: Any) -> RaftJoinResponse:
        """Add the caller."""
        host, colon, port = request.address.rpartition(":")
        if not colon or not port.isdigit():
            raise InvalidArgument.of("address", request.address, "host:port is needed")
        if not request.raft_id and request.feature_level < (needed := self._needed_level()):
            raise FailedPrecondition(
                f"this node's release of flota is too old to be a manager here: "
                f"upgrade it to {release_of(needed)} first"
            )
        address = request.address
        if host.strip("[]") in ("", "0.0.0.0", "::"):
            address = f"{_peer_host(context.peer())}:{port}"
        return await self._ready().join(current_caller().node_id, address, request.raft_id, request.connect_ms / 1000)

    async def Leave(self, request: RaftLeaveRequest, context: Any) -> RaftLeaveResponse:
        """Remove the node that the request names, or by default the caller."""
        node_id = request.node_id or current_caller().node_id
        if not node_id:
            raise InvalidArgument.of("node_id", node_id, "the id of a manager is needed")
        await self._ready().remove(node_id)
        return RaftLeaveResponse()


def _peer_host(peer: str) -> str:
    """Extract the host from a gRPC peer string, such as `ipv4:10.0.0.1:5000` or `ipv6:%5B::1%5D:5000`."""
    _, _, rest = peer.partition(":")
    return rest.rpartition(":")[0].replace("%5B", "[").replace("%5D", "]")
