"""Tracks which members are reachable, how slow they are, and whether there is a quorum.

Theory of operation. Members exchange messages several times a second (heartbeats, or the transport's keepalives). While
a quorum or the leader has sent something within the last `silence` seconds, callers wait `request_timeout` for an
election or a slow disk. Otherwise nothing can be committed, and callers at once get an error that names the missing
members. Both times grow with the delays that the members report (timings.py), and with the round trips
(round_trips.py). A slow or far member counts only if it leads or a quorum needs it.

An election therefore causes no errors, and a lost quorum delays no caller by more than `silence`. A process that was
suspended first reads the messages that arrived meanwhile. A process that has just started gives the others time to
start, too.
"""

import time
from collections.abc import Callable

from flota.base import deadlines
from flota.manager.raft import core, membership
from flota.manager.raft.core import Raft, Role
from flota.manager.raft.interface import MemberStatus, NoQuorum, RaftConfig, RaftError
from flota.manager.raft.log_writer import LogWriter
from flota.manager.raft.quorum import has_quorum
from flota.manager.raft.timings import NO_DELAYS, Timings
from flota.manager.raft.transport import RaftTransport
from flota.specs.features import OLDEST_RELEASE
from flota.v1.raft_pb2 import Member, MemberTimings

_NEVER = float("-inf")


class QuorumWatch:
    """One member's view of the reachability of its group."""

    def __init__(
        self, raft: Raft, transport: RaftTransport, disk: LogWriter, timings: Timings, config: RaftConfig
    ) -> None:
        self._raft, self._transport, self._disk = raft, transport, disk
        self._timings = timings
        self._config = config
        # In seconds, as of the last `measure`: how long a quorum takes to write, and the lag of it or the leader.
        self.write_time = 0.0
        self.lag = 0.0
        # Likewise: the round trip to a quorum or to the leader, and the time by which it extends a wait.
        self.round_trip = 0.0
        self.allowance = 0.0
        # Maps a node id to its display name, for messages.
        self.name_of: Callable[[str], str] = lambda node_id: node_id
        self.has_diverged: Callable[[int], bool] = lambda raft_id: False
        # Why a conflict of logs excludes this member, and that it was removed; each is empty if it does not apply.
        self.conflict = self.removal = ""
        # A member that has sent nothing since this process started gets a longer timeout, as it may be starting too.
        self._startup_grace_until = time.monotonic() + deadlines.MANAGER_STARTUP_GRACE
        self._resumed_at = _NEVER
        # Callers keep waiting until this time, because a quorum or the leader was recently active.
        self.valid_until = 0.0

    @property
    def silence(self) -> float:
        """The seconds without a message from a quorum or the leader after which nothing can be committed."""
        return self._near_idle_time + self.allowance

    @property
    def _near_idle_time(self) -> float:
        return deadlines.allowing_for(self._config.silence, self.lag)

    @property
    def timeout(self) -> float:
        """The seconds for which a proposal or read waits while a quorum is reachable."""
        return deadlines.allowing_for(self._config.request_timeout, self.write_time) + self.allowance

    def measure(self) -> None:
        """Update `write_time`, `lag`, `round_trip` and `allowance`."""
        self._measure_delays()
        self._measure_distance()

    def _measure_distance(self) -> None:
        raft, round_trips = self._raft, self._transport.round_trips
        if not round_trips.longest_allowance():
            self.round_trip = self.allowance = 0.0
            return
        voters = raft.conf.voters
        nearest_first = sorted(voters, key=lambda id: (not self.takes_part(id), round_trips.allowance(id)))
        needed = nearest_first[: len(voters) // 2 + 1]
        # The last sample of a leader that has ended may be of any length, and no other follows.
        if self.may_take_part(raft.leader):
            needed.append(raft.leader)
        self.round_trip = max(map(round_trips.seconds, needed), default=0.0)
        self.allowance = max(map(round_trips.allowance, needed), default=0.0)

    def allowance_of(self, raft_id: int) -> float:
        """Return the seconds by which the member's distance extends a wait for it."""
        return self._transport.round_trips.allowance(raft_id)

    def _measure_delays(self) -> None:
        voters = self._raft.conf.voters
        if all(self._report_of(id) == NO_DELAYS for id in voters):
            self.write_time = self.lag = 0.0
            return
        reports, needed = self.reports(), len(voters) // 2 + 1
        writes = sorted(report.write_ms for report in reports)[:needed]
        lags = sorted(report.lag_ms for report in reports)[:needed]
        self.write_time = max(writes, default=0) / 1000
        self.lag = max([*lags, self._report_of(self._raft.leader).lag_ms]) / 1000

    def reports(self) -> list[MemberTimings]:
        """Return the reports of the reachable voters."""
        return [self._report_of(id) for id in self._raft.conf.voters if self.takes_part(id)]

    def _report_of(self, raft_id: int) -> MemberTimings:
        if raft_id == self._raft.id:
            return self._timings.report
        return self._transport.timings_of(raft_id) or NO_DELAYS

    def quicker_member(self) -> MemberStatus | None:
        """On a leader whose write is overdue, return the member that should lead instead, if there is one.

        The quicker members must form a quorum. Otherwise the election, and every commit, would wait for a slow disk.
        """
        raft, own_time = self._raft, self._disk.current_write_time
        if raft.role is not Role.LEADER or own_time < deadlines.LEADER_WRITE_TIMEOUT:
            return None
        quicker = [
            member
            for member in self.members
            if member.voter
            and member.reachable
            and member.match >= min(raft.log.stable + 1, raft.log.last_index)
            and member.write_time * deadlines.QUICKER_DISK < own_time
        ]
        if not has_quorum(raft.conf, [member.raft_id for member in quicker]):
            return None
        return min(quicker, key=lambda member: member.write_time)

    def slow_disks(self) -> str:
        """Describe the slow disks that commits wait for; empty if a quorum writes quickly."""
        if self.write_time < deadlines.SLOW_WRITE:
            return ""
        slow = [member for member in self.members if member.reachable and member.write_time >= deadlines.SLOW_WRITE]
        return ", ".join(f"{self.name_of(member.node_id)} ({member.write_time:.1f} s for a write)" for member in slow)

    def resumed(self) -> None:
        """Record that this process was suspended until now, and so could not receive messages."""
        self._resumed_at = time.monotonic()
        self._transport.round_trips.resumed(self._resumed_at)

    @property
    def leader_address(self) -> str:
        """The leader's address; empty if no leader is known."""
        leader = membership.find(self._raft.conf, self._raft.leader)
        return leader.address if leader is not None else ""

    @property
    def members(self) -> list[MemberStatus]:
        """The status of all members, as seen by this member."""
        return [self._status_of(member) for member in self._raft.conf.members]

    def _status_of(self, member: Member) -> MemberStatus:
        raft, id = self._raft, member.raft_id
        # Only a leader knows the other members' progress.
        match = raft.progress[id].match if id in raft.progress else raft.log.committed
        idle_time = time.monotonic() - self._transport.last_contact(id)
        return MemberStatus(
            raft_id=id,
            node_id=member.node_id,
            address=member.address,
            voter=membership.may_vote(raft.conf, id),
            leader=id == raft.leader,
            reachable=self.takes_part(id),
            disk_problem=self._problem_of(id),
            behind=max(0, raft.log.committed - match),
            match=match,
            write_time=self._report_of(id).write_ms / 1000,
            round_trip=self._transport.round_trips.seconds(id),
            snapshot_bytes=self._transport.snapshot_progress.get(id, 0),
            may_be_paused=self._config.silence / 2 < idle_time < deadlines.COMMAND_TIMEOUT,
            diverged=self.has_diverged(id),
        )

    def may_take_part(self, raft_id: int) -> bool:
        """Whether the member is connected and can write to its disk.

        It may still be down: a connection outlives the peer's power loss by several seconds.
        """
        way = raft_id == self._raft.id or self._transport.reachable(raft_id)
        return way and not self._problem_of(raft_id)

    def takes_part(self, raft_id: int) -> bool:
        """Whether `may_take_part` holds, and the member has sent a message recently."""
        # Allow twice the time: on a busy machine, a single member can pause for longer than a majority does.
        limit = 2 * (self._near_idle_time + self.allowance_of(raft_id))
        return self.may_take_part(raft_id) and self._last_contact(raft_id) >= time.monotonic() - limit

    def has_contact_with(self, address: str, within: float | None = None) -> bool:
        """Whether the member at this address has sent a message in the last `within` seconds, plus its allowance.

        The default is the `silence` of near members.
        """
        since = time.monotonic() - (self._near_idle_time if within is None else within)
        matching = (member.raft_id for member in self._raft.conf.members if member.address == address)
        return any(self._last_contact(raft_id) >= since - self.allowance_of(raft_id) for raft_id in matching)

    def _problem_of(self, raft_id: int) -> str:
        return self._disk.problem if raft_id == self._raft.id else self._transport.problem_of(raft_id)

    def _last_contact(self, raft_id: int) -> float:
        if raft_id == self._raft.id:
            return time.monotonic()
        heard = self._transport.last_contact(raft_id)
        return max(heard, self._resumed_at if heard > _NEVER else self._startup_grace_until - self.silence)

    def _last_quorum_contact(self) -> float:
        """Return the latest time after which a quorum of members have each sent a message."""
        heard = {id: self._last_contact(id) for id in membership.member_ids(self._raft.conf)}
        newest_first = sorted(heard.values(), reverse=True)
        since = (at for at in newest_first if has_quorum(self._raft.conf, [id for id in heard if heard[id] >= at]))
        return next(since, time.monotonic())

    @property
    def cannot_commit(self) -> bool:
        """Whether commits are impossible for now, because there is no quorum or the local disk cannot be written."""
        raft, now = self._raft, time.monotonic()
        if now >= self.valid_until:
            led = self._last_contact(raft.leader) if raft.leader not in (core.NO_MEMBER, raft.id) else _NEVER
            self.valid_until = max(self._last_quorum_contact(), led) + self.silence
        if now >= self.valid_until or self.conflict:
            return True
        return bool(self._disk.problem) and (raft.role is Role.LEADER or not self.leader_address)

    def next_check_in(self, began: float) -> float:
        """Return the seconds until a caller that waits since `began` checks again. Raises NoQuorum if it must stop."""
        limit = began + self.timeout
        if self.cannot_commit or time.monotonic() >= limit:
            raise self.error()
        return max(min(limit, self.valid_until) - time.monotonic(), 0.001)

    def error(self) -> RaftError:
        """Return an error that explains why nothing can be committed."""
        if exclusion := self.removal or self.conflict:
            return RaftError(exclusion)
        if self._disk.problem:
            return NoQuorum(f"this manager cannot write to its disk: {self._disk.problem}")
        # Add a margin, so that rounding cannot count a member as reachable that has just timed out.
        since = time.monotonic() - self.silence + 0.001
        members = self.members
        here = [member for member in members if self._last_contact(member.raft_id) > since]
        reachable = ", ".join(map(self._describe, here)) or "none"
        missing = ", ".join(self._describe(member) for member in members if member not in here) or "none"
        if has_quorum(self._raft.conf, [member.raft_id for member in here]):
            reasons = f"Reachable: {reachable}. Missing: {missing}"
            if slow_disks := self.slow_disks():
                reasons += f". Slow disks: {slow_disks}"
            if failed := self._timings.failed_elections:
                reasons += f". Failed elections: {failed}"
            return NoQuorum(f"the managers did not agree within {self.timeout:.0f} s: try again. {reasons}")
        voters, all_voters = (sum(member.voter for member in some) for some in (here, members))
        may_be_pause = has_quorum(
            self._raft.conf, [member.raft_id for member in members if member in here or member.may_be_paused]
        )
        caution = "They answered seconds ago, and may only be paused. " if may_be_pause else ""
        error = NoQuorum(
            f"the swarm has lost its quorum: {voters} of {all_voters} managers can be reached. "
            f"Reachable: {reachable}. Missing: {missing}. {caution}Bring missing managers back, or, if they are gone "
            "for good, run `flota swarm init --force-new-cluster` on one that is left"
        )
        error.may_be_pause = may_be_pause
        return error

    def _describe(self, status: MemberStatus) -> str:
        problem = f", its disk refuses: {status.disk_problem}" if status.disk_problem else ""
        problem += ", its history differs" if status.diverged else ""
        if self._transport.is_too_old(status.node_id):
            problem += f", refused because its flota is before {OLDEST_RELEASE}"
        return f"{self.name_of(status.node_id)} ({status.address}{problem})"
