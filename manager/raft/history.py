"""Detects members whose logs have diverged, and decides which side gives way.

Raft assumes that no disk goes back in time. Members that were restored from disk snapshots can elect a second leader
for a term and commit other entries, after which an index and a term no longer identify an entry. The first entry of
each term therefore carries a random id of its leader's process. Members send each other these term starts ahead of
their messages, and ignore a member whose log conflicts with their own. rejoin.py repairs the side that gives way.

The rules use only what Raft guarantees at all times, so a late report causes no false alarm.
"""

import asyncio
from collections.abc import Callable

import structlog

from flota.manager.raft import membership
from flota.manager.raft.core import Raft
from flota.manager.raft.quorum import has_quorum
from flota.manager.raft.state_check import StateCheck
from flota.v1.raft_pb2 import ConfState, MemberHistory

_log = structlog.get_logger("raft")
# Seconds between two reports in one term, and the age at which a report no longer excludes its receiver.
_REPORT_INTERVAL, _REPORT_TTL = 2.0, 15.0


def conflict(first: MemberHistory, second: MemberHistory) -> bool:
    """Whether the two logs cannot belong to one run of Raft."""
    if not first.term_starts or not second.term_starts or first.term_starts == second.term_starts:
        return False
    by_term = {start.term: start for start in first.term_starts}
    if any(by_term.get(start.term, start) != start for start in second.term_starts):
        return True
    known_from = max(first.term_starts[0].index, second.term_starts[0].index)
    shared_until = max(_must_share(first, second), _must_share(second, first))

    def terms(history: MemberHistory) -> list[int]:
        return [start.term for start in history.term_starts if known_from <= start.index <= shared_until]

    return terms(first) != terms(second)


def _must_share(own: MemberHistory, other: MemberHistory) -> int:
    """The index up to which the other log must agree with this member's committed entries."""
    # A leader has every entry that was committed before its term (dissertation, 3.6.3).
    return own.commit if other.term_starts[-1].term >= own.term else min(own.commit, other.commit)


def _precedes(earlier: ConfState, later: ConfState) -> bool:
    """Whether `later` has all membership changes of `earlier`, and further members. Ids are never reused."""
    before, after = ({*membership.member_ids(conf), *conf.removed} for conf in (earlier, later))
    return before < after and set(earlier.removed) <= set(later.removed)


def is_outgrown(own: MemberHistory, other: MemberHistory) -> bool:
    """Whether the other member's group has grown from this member's, whose voters are no quorum of it."""
    voters = set(own.conf_state.voters) - {other.raft_id}
    return _precedes(own.conf_state, other.conf_state) and not has_quorum(other.conf_state, voters)


def must_rejoin(own: MemberHistory, other: MemberHistory, has_leader: bool, is_removed: bool) -> bool:
    """Whether this member must give up its log, and join the group that the other member leads."""
    if not other.leads or is_outgrown(other, own):
        return False
    if has_leader:
        return conflict(own, other) and _precedes(own.conf_state, other.conf_state)
    # The leader may still list a member that stopped because a manager with an outdated state called it removed.
    return is_removed or conflict(own, other) or own.raft_id not in membership.member_ids(other.conf_state)


class HistoryWatch:
    """Compares one member's history with the reports of the others."""

    def __init__(
        self, raft: Raft, state_check: StateCheck, is_leader: Callable[[], bool], changed: Callable[[], None]
    ) -> None:
        """`changed` is called when `is_excluded` changes."""
        self._raft, self._state_check, self._is_leader, self._changed = raft, state_check, is_leader, changed
        self._time = asyncio.get_running_loop().time
        self._report = MemberHistory()
        self._report_key: tuple[object, ...] = ()
        # The members whose messages are ignored, with their last report and its time.
        self.conflicts: dict[int, tuple[MemberHistory, float]] = {}
        # Whether the conflicts keep this member from leading and from answering calls.
        self.is_excluded = False

    def current(self) -> MemberHistory:
        """This member's history."""
        raft = self._raft
        return MemberHistory(
            raft_id=raft.id,
            term=raft.term,
            commit=raft.log.committed,
            term_starts=raft.log.term_starts,
            conf_state=raft.conf,
            leads=self._is_leader(),
            state_hash=self._state_check.own,
        )

    @property
    def report(self) -> MemberHistory:
        """The history to send. It is the same object until it has to be sent again."""
        log = self._raft.log
        key = (self._raft.term, log.last_term, log.term(log.committed), self._time() // _REPORT_INTERVAL)
        if key != self._report_key:
            self._report, self._report_key = self.current(), key
        return self._report

    def compare(self, sender: int, report: MemberHistory) -> None:
        """Take a member's report, before the messages that came with it."""
        if conflict(self.current(), report):
            if sender not in self.conflicts:
                _log.error("the log of another manager conflicts with this one's: ignoring it", member=f"{sender:x}")
            self.conflicts[sender] = report, self._time()
        else:
            self.conflicts.pop(sender, None)
        self._state_check.compare(sender, report.state_hash)
        self.update()

    @property
    def opponents(self) -> list[MemberHistory]:
        """The reports of the conflicting members that still run."""
        since, removed = self._time() - _REPORT_TTL, self._raft.conf.removed
        return [report for id, (report, at) in self.conflicts.items() if at >= since and id not in removed]

    def update(self) -> None:
        """Recompute `is_excluded`."""
        is_excluded = False
        if self.conflicts and (opponents := self.opponents):
            own, conf = self.current(), self._raft.conf
            rest = set(membership.member_ids(conf)) - {other.raft_id for other in opponents}
            is_excluded = not has_quorum(conf, rest) or any(is_outgrown(own, other) for other in opponents)
        if is_excluded != self.is_excluded:
            self.is_excluded = is_excluded
            self._changed()
