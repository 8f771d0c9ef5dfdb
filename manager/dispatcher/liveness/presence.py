"""Failure detector: sessions, heartbeats, and the node states that follow from them. Pure; times are parameters.

    UNKNOWN        has not connected to this leader yet; becomes DOWN after a longer grace period
    READY          has a session and sends heartbeats
    DISCONNECTED   its session's stream broke; it must return within three heartbeat periods, or within
                   minutes if it announced a restart and its machine does not stop answering probes
    DOWN           its heartbeats have timed out, or it ended its session

A late daemon is no dead machine: a node that answers probes (late_nodes.py) keeps its state for LATE_DAEMON_TIMEOUT.
A far node's deadlines also allow for its round trips, and no other node's do. A pause of heartbeats has no deadline.

Traffic avoids a node that is DOWN. Replacing its tasks is delayed (`loss`) if this leader is new or may itself be
partitioned (suspicion.py). Only state changes are reported (`changed`). A heartbeat just moves a deadline in memory.

Replacing the tasks of a lost node slows managers down, and to a slow manager nodes look lost. To break this feedback
loop, a slow manager must not cause nodes to be marked DOWN:

* Every deadline allows for the time that messages have recently waited for this manager (`delay`).
* A node whose request for a session waits for consensus cannot send heartbeats yet, and is not marked DOWN meanwhile.
* When many nodes are missing at once, they get more time (down_pacing.py).
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from random import Random

from flota.base.deadlines import (
    LATE_DAEMON_TIMEOUT,
    RECONNECT_ROUND_TRIPS,
    RESTART_TIMEOUT,
    TOLERATED_PAUSE,
    RecentDelay,
    allowing_for,
)
from flota.manager.dispatcher.liveness.down_pacing import DownPacing
from flota.manager.dispatcher.liveness.node_timers import MAX_TRANSIT_TIME, Alarms, Loss, NodeTimers, State
from flota.manager.dispatcher.liveness.suspicion import Suspicion
from flota.manager.dispatcher.session import Session
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.rpc.errors import FailedPrecondition
from flota.specs.ids import new_id
from flota.v1.types_pb2 import NodeState

# The number of heartbeats that a node may miss. It is doubled for a node that has not connected to this leader.
GRACE = 3
UNKNOWN_GRACE = 2 * GRACE
# After all managers' addresses have changed, an operator has this many seconds to give the nodes the new ones.
TOLD_WITHIN = 300.0
# The minimum spacing in seconds between heartbeats across all nodes. 250 a second cost an eighth of a core.
SPACING = 0.004
# Seconds. The delay fades quickly, because it also postpones the replacement of a dead node's tasks.
_DELAY_HALF_LIFE = 5.0
# The random variation of a node's heartbeat period, as a fraction of the period.
JITTER = 0.1

_NOT_TOLD = "it has not connected since the managers got new addresses"


class Presence:
    """All nodes of the cluster. `changed(node_id, state, reason)` is called for every change of state."""

    def __init__(
        self,
        rng: Random,
        changed: Callable[[str, State, str], None],
        own_node_id: str = "",
        unreachable: Callable[[], Collection[str]] = tuple,
        round_trips: Mapping[str, float] | None = None,
    ) -> None:
        """`unreachable` returns the node ids of the managers that this manager cannot reach.

        `round_trips` has the current seconds of each far node.
        """
        self._round_trips = round_trips if round_trips is not None else {}
        self._own_node_id, self._unreachable = own_node_id, unreachable
        self.asked_period = 1.0
        self._rng = rng
        self._changed = changed
        self._nodes: dict[str, NodeTimers] = {}
        self._alarms = Alarms(self._nodes)
        # The number of each node's session requests that are waiting for consensus.
        self._waiting: Counter[str] = Counter()
        # How long messages of nodes wait for this manager.
        self.delay = RecentDelay(_DELAY_HALF_LIFE)
        # The sender of the last heartbeat, and the seconds by which it was late.
        self._last_heartbeat = ("", 0.0)
        # The number of UNKNOWN or DISCONNECTED nodes.
        self.missing = 0
        self._pacing = DownPacing(self._nodes)
        self._managers_due = math.inf
        self._suspicion = Suspicion(self._nodes, own_node_id)
        self._told_by = -math.inf

    @property
    def period(self) -> float:
        """Seconds between one node's heartbeats: the configured period, or longer in a big cluster."""
        return max(self.asked_period, SPACING * len(self._nodes))

    def expect(self, node_id: str, now: float) -> bool:
        """Give a node that is not known to be down time to open a session. Return False if it is already tracked."""
        if node_id in self._nodes:
            return False
        if not self._nodes:
            # The election has already used up the first of the three heartbeat periods.
            self._managers_due = now + (GRACE - 1) * self.asked_period
        self.missing += 1
        node = NodeTimers(NodeState.NODE_STATE_UNKNOWN, expected=now)
        self._put(node_id, node, now + UNKNOWN_GRACE * self.period)
        return True

    def expect_restart(self, node_id: str, seconds: float, now: float) -> None:
        """Track a node that announced a restart to an earlier leader, and has `seconds` left to return."""
        if node_id not in self._nodes:
            node = NodeTimers(NodeState.NODE_STATE_DISCONNECTED, expected=now, restarts=True)
            self._put(node_id, node, now + max(min(seconds, RESTART_TIMEOUT), UNKNOWN_GRACE * self.period))

    def announce_restart(self, session: Session, now: float) -> None:
        """End the session of a worker that is stopping gracefully, and wait for its restart."""
        node = self._nodes[session.node_id]
        self.missing -= node.is_missing
        node.state, node.session, node.restarts, node.heard = NodeState.NODE_STATE_DISCONNECTED, None, True, now
        node.unanswered_since = None
        self._put(session.node_id, node, now + RESTART_TIMEOUT)

    def refuse(self, node_id: str, now: float) -> Session | None:
        """Treat a worker that gets no session like one that restarts. Return its former session, if any."""
        session = self.forget(node_id)
        self.expect_restart(node_id, RESTART_TIMEOUT, now)
        return session

    def wait_for_reconnects(self, until: float) -> None:
        """Start no replacement tasks before `until` for nodes that may not have found this leader yet."""
        self._told_by = until
        for node_id, node in self._nodes.items():
            if node.loss is not None and node.expected > -math.inf and node.loss.replace_after < until:
                node.loss = node.loss._replace(replace_after=until)
                self._changed(node_id, node.state, _NOT_TOLD)

    def loss(self, node_id: str) -> Loss | None:
        """Return the node's `Loss`, or None unless it is DOWN because it is unreachable."""
        node = self._nodes.get(node_id)
        return node.loss if node is not None else None

    def forget(self, node_id: str) -> Session | None:
        """Stop tracking a removed node, and return its session, if any."""
        node = self._nodes.pop(node_id, None)
        if node is not None:
            self.missing -= node.is_missing
            self._suspicion.clear(node_id)
        return node.session if node is not None else None

    def state(self, node_id: str) -> State:
        """The state of a node; DOWN if it is unknown."""
        node = self._nodes.get(node_id)
        return node.state if node is not None else NodeState.NODE_STATE_DOWN

    @property
    def ready(self) -> int:
        """How many nodes are READY."""
        return sum(node.state == NodeState.NODE_STATE_READY for node in self._nodes.values())

    def current(self, node_id: str) -> Session | None:
        """The node's session, if it has one."""
        node = self._nodes.get(node_id)
        return node.session if node is not None else None

    def is_overdue(self, node_id: str, now: float) -> bool:
        """Whether the node has missed a heartbeat, or its connection is idle."""
        node = self._nodes.get(node_id)
        return node is not None and node.is_overdue(now)

    def is_punctual(self, node_id: str, now: float) -> bool:
        """Whether the node is READY, and not overdue."""
        return self.state(node_id) == NodeState.NODE_STATE_READY and not self.is_overdue(node_id, now)

    def absent(self, now: float) -> list[str]:
        """Return the nodes that are neither punctual nor DOWN."""
        return [
            node_id
            for node_id, node in self._nodes.items()
            if node.state != NodeState.NODE_STATE_DOWN
            if node.state != NodeState.NODE_STATE_READY or node.is_overdue(now)
        ]

    def restarted_at(self, node_id: str) -> float:
        """When the node last returned from an announced restart."""
        return self._nodes[node_id].restarted_at

    def session(self, node_id: str, session_id: str) -> Session:
        """Return the node's session if its id is `session_id`. Raises FailedPrecondition."""
        node = self._nodes.get(node_id)
        if node is None or node.session is None or node.session.id != session_id:
            raise FailedPrecondition(f"session {session_id!r} of node {node_id} is over: open a new one")
        return node.session

    def sessions(self) -> list[Session]:
        """All open sessions, including sessions whose stream has broken."""
        return [node.session for node in self._nodes.values() if node.session is not None]

    def open(self, node_id: str, session_id: str, now: float) -> tuple[Session, Session | None]:
        """Open a session, or resume the one with `session_id`. Return the new session and the one that it replaces.

        Raises ResourceExhausted if the node opens sessions too often.
        """
        node = self._nodes.get(node_id) or NodeTimers(NodeState.NODE_STATE_DOWN)
        node.count_session(node_id, now)
        if node.restarts:
            node.restarted_at = now
        if node.is_missing:
            self._pacing.returned_at = now
        for other_id, other in self._suspicion.returned(node_id, node, kept_running=bool(session_id)).items():
            # Mark them UNKNOWN, as a new leader does, before the returned worker stops routing to their tasks.
            other.expected = now
            self._put(other_id, other, now + UNKNOWN_GRACE * self.period)
            self._move(other_id, other, NodeState.NODE_STATE_UNKNOWN, "no contact since other nodes reconnected")
        node.expected = node.quiet = -math.inf
        replaced = node.session
        node.session = Session(node_id, session_id if _resumes(replaced, session_id) else new_id(self._rng))
        node.heard, node.due = now, now + self.period
        self._put(node_id, node, now + GRACE * self.period)
        self._move(node_id, node, NodeState.NODE_STATE_READY, "")
        return node.session, replaced

    def begin_wait(self, node_id: str) -> None:
        """Record that the node's session request is waiting for consensus, until `end_wait` is called."""
        self._waiting[node_id] += 1

    def end_wait(self, node_id: str, began: float, now: float) -> None:
        """Record that the node's session request no longer waits for consensus.

        After a long wait, the node gets three more heartbeat periods to send a heartbeat or to retry its request.
        """
        self._waiting[node_id] -= 1
        if not self._waiting[node_id]:
            del self._waiting[node_id]
        node = self._nodes.get(node_id)
        if node is not None and node.state != NodeState.NODE_STATE_DOWN and now - began > MAX_TRANSIT_TIME:
            node.heard = max(node.heard, began)
            self._put(node_id, node, max(node.deadline, now + GRACE * self.asked_period))

    def heartbeat(self, node_id: str, session_id: str, now: float) -> float:
        """Record a heartbeat, and return the seconds until the next is due.

        Raises FailedPrecondition if the session has ended or has no stream.
        """
        session = self.session(node_id, session_id)
        node = self._nodes[node_id]
        if node.state != NodeState.NODE_STATE_READY:
            raise FailedPrecondition(f"session {session.id!r} of node {node_id} has lost its stream: open a new one")
        session.heartbeats += 1
        self._measure_delay(node_id, now - node.due - self._round_trips.get(node_id, 0.0), now)
        period = self.period * self._rng.uniform(1 - JITTER, 1 + JITTER)
        node.heard, node.due = now, now + period
        node.expected = node.quiet = -math.inf
        self._put(node_id, node, now + GRACE * period)
        return period

    def _measure_delay(self, node_id: str, lateness: float, now: float) -> None:
        """Count only the lateness that two nodes share, so that one slow node extends no deadline."""
        other_id, other_lateness = self._last_heartbeat
        self._last_heartbeat = (node_id, lateness)
        if other_id != node_id and (shared := min(lateness, other_lateness)) > 0:
            self.delay.record(shared, now)

    def late(self, now: float) -> list[str]:
        """Return the nodes to probe: those that are at most half a heartbeat timeout away from being marked DOWN."""
        lead = self._probe_lead
        managers = self._unreachable() if self._managers_due < math.inf else ()
        return [
            node_id
            for node_id, node in self._nodes.items()
            if node.deadline < now + lead or -math.inf < node.quiet < now - lead or node_id in managers
            if node.state != NodeState.NODE_STATE_DOWN and not node.restarts
        ]

    @property
    def _probe_lead(self) -> float:
        return GRACE * self.asked_period / 2

    def pause(self) -> None:
        """Expect no heartbeats from the leader's node, which has just sent one, until `resume` or its next one."""
        node = self._nodes[self._own_node_id]
        node.due = node.deadline = math.inf

    def resume(self, now: float) -> None:
        """End a pause, as if the leader's node had just sent a heartbeat."""
        node = self._nodes.get(self._own_node_id)
        if node is not None and node.deadline == math.inf:
            node.heard, node.due = now, now + self.period
            self._put(self._own_node_id, node, now + GRACE * self.period)

    def restarting(self) -> list[str]:
        """Return the nodes that have announced a restart."""
        return [node_id for node_id, node in self._nodes.items() if node.restarts]

    def missed_probe(self, node_id: str, now: float) -> None:
        """Expire a restarting node whose machine has stopped answering for longer than a pause explains."""
        node = self._nodes.get(node_id)
        if node is not None and node.restarts and node.unanswered_since is not None:
            node.unanswered_since = min(node.unanswered_since, now)
            if now > node.unanswered_since + TOLERATED_PAUSE:
                self._put(node_id, node, min(node.deadline, now))

    def answered_probe(self, node_id: str, now: float) -> None:
        """Record that the node's machine is alive."""
        if (node := self._nodes.get(node_id)) is not None:
            node.unanswered_since = math.inf
            limit = node.silent_since + LATE_DAEMON_TIMEOUT
            node.alive_until = min(now + GRACE * self.asked_period, limit)

    def detach(self, session: Session, now: float) -> None:
        """Record that the session's stream broke.

        The node must reconnect within GRACE configured heartbeat periods, even if a big cluster uses a longer period.
        """
        node = self._nodes.get(session.node_id)
        if node is not None and node.session is session and node.state == NodeState.NODE_STATE_READY:
            node.quiet = now - self.asked_period
            self._put(session.node_id, node, min(node.deadline, now + GRACE * self.asked_period))
            self._move(session.node_id, node, NodeState.NODE_STATE_DISCONNECTED, "its connection broke")

    def silent(self, node_id: str, seconds: float, now: float) -> None:
        """Record that a manager has received nothing from the node for `seconds`. If that is too long, the node
        expires.

        The report is ignored if the node has since made contact through another connection.
        """
        node = self._nodes.get(node_id)
        if node is None or node.session is None or node.deadline == math.inf:
            return
        if node.heard > now - seconds + MAX_TRANSIT_TIME:
            return
        node.quiet = now - seconds
        if seconds >= GRACE * self.asked_period + self._round_trips.get(node_id, 0.0):
            self._put(node_id, node, min(node.deadline, now))

    def end_session(self, session: Session) -> None:
        """Mark a node DOWN because it has ended its session permanently."""
        self._down(session.node_id, self._nodes[session.node_id], "it ended its session")

    def expire(self, now: float) -> list[Session]:
        """Mark the nodes whose deadline has passed as DOWN, and return their sessions."""
        ended = []
        if now >= self._managers_due:
            self._expire_unreachable_managers(now)
        self._review_suspicion(now)
        for node_id, node in self._alarms.pop_due(now):
            until = now + MAX_TRANSIT_TIME if node_id in self._waiting else self._until(node_id, node, now)
            if until > now:
                self._alarms.set(node_id, node, until)
                continue
            self._pacing.went_down(now)
            session = node.session
            self._lose(node_id, node, now)
            if session is not None:
                ended.append(session)
        return ended

    def postpone(self, seconds: float, now: float) -> None:
        """Extend all deadlines after this process was suspended for `seconds`.

        After a long pause, nodes that are due soon get another period, because their heartbeats may have been lost.
        """
        earliest = now + self.period if seconds > self.period / 2 else now
        for node in self._nodes.values():
            if node.state == NodeState.NODE_STATE_DOWN:
                continue
            node.postpone(seconds, earliest, now)
            if seconds > GRACE * self.period:
                # The workers have given up on this manager, and need time to find it again.
                node.expected = now

    def _expire_unreachable_managers(self, now: float) -> None:
        """Expire the managers that are reachable neither through Raft nor through their worker, such as
        the old leader.
        """
        self._managers_due = math.inf
        for node_id in self._unreachable():
            node = self._nodes.get(node_id)
            if node is not None and node.state == NodeState.NODE_STATE_UNKNOWN:
                self._put(node_id, node, min(node.deadline, now))

    def _lose(self, node_id: str, node: NodeTimers, now: float) -> None:
        """Mark an unreachable node DOWN, and decide when its tasks may be replaced."""
        reason = "it did not return after its daemon stopped" if node.restarts else "its heartbeats failed to come"
        is_new = node.expected > -math.inf
        replace_after = -math.inf
        seen_to_fail = is_new and node_id in self._unreachable()
        if is_new:
            replace_after = node.expected + (UNKNOWN_GRACE * self.asked_period if seen_to_fail else LEADER_FOUND_WITHIN)
        if not node.restarts and not seen_to_fail and self._suspicion.is_majority_unreachable(now):
            replace_after = max(replace_after, self._suspicion.doubt(node_id, node, now))
            reason = "it is unreachable, like most nodes: the leader may be cut off itself"
        else:
            self._suspicion.clear(node_id)
        if is_new and self._told_by > now:
            replace_after, reason = max(replace_after, self._told_by), _NOT_TOLD
        counts = not (is_new or node.restarts or node.turn is not None)
        node.loss, node.deadline = Loss(node.silent_since, replace_after, counts), now
        self._down(node_id, node, reason)

    def _review_suspicion(self, now: float) -> None:
        """Stop staggering task replacement if most nodes are reachable again."""
        latest = max(now + LEADER_FOUND_WITHIN, self._told_by)
        for node_id, node in self._suspicion.review(now).items():
            if node.loss is not None and node.loss.replace_after > latest:
                node.loss = node.loss._replace(replace_after=latest)
                self._changed(node_id, node.state, "its heartbeats failed to come")

    def _until(self, node_id: str, node: NodeTimers, now: float) -> float:
        """Return when to check the node again. It has expired unless that time is in the future."""
        until = max(node.deadline, node.alive_until)
        if until > now:
            return until
        for_delay = until + allowing_for(0.0, self.delay.at(now))
        for_distance = node.deadline + RECONNECT_ROUND_TRIPS * self._round_trips.get(node_id, 0.0)
        # The delay fades, so the node is checked again soon.
        until = min(max(for_delay, for_distance), now + MAX_TRANSIT_TIME)
        if node.state != NodeState.NODE_STATE_READY:
            until = max(until, self._pacing.queued_until(node.deadline, self.missing, GRACE * self.asked_period, now))
        return max(until, self._pacing.next_down_at(now))

    def next_alarm(self) -> float | None:
        """When to call `expire` next."""
        return self._alarms.earliest()

    def _down(self, node_id: str, node: NodeTimers, reason: str) -> None:
        node.session = None
        self._move(node_id, node, NodeState.NODE_STATE_DOWN, reason)

    def _move(self, node_id: str, node: NodeTimers, state: State, reason: str) -> None:
        if node.state != state:
            self.missing -= node.is_missing
            node.state, node.restarts = state, False
            self.missing += node.is_missing
            if state != NodeState.NODE_STATE_DOWN:
                node.loss = None
            self._changed(node_id, state, reason)

    def _put(self, node_id: str, node: NodeTimers, deadline: float) -> None:
        """Set the node's deadline. A later deadline needs no heap update, because an early alarm is rescheduled."""
        self._nodes[node_id] = node
        node.deadline = deadline
        if not node.alarm or node.state == NodeState.NODE_STATE_DOWN or deadline < node.alarm:
            self._alarms.set(node_id, node, deadline)


def _resumes(session: Session | None, session_id: str) -> bool:
    return session is not None and bool(session_id) and session.id == session_id
