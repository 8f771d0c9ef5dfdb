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
* When many nodes are missing and some are reconnecting (after a leader change or a manager failure), the others may be
  queued, and get more time.
* When many nodes are lost at once, they are marked DOWN over several seconds.
"""

import heapq
import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from flota.base.deadlines import (
    LATE_DAEMON_TIMEOUT,
    RECONNECT_ROUND_TRIPS,
    RESTART_TIMEOUT,
    TOLERATED_PAUSE,
    RecentDelay,
    allowing_for,
)
from flota.manager.dispatcher.liveness.suspicion import AT_ONCE, Suspicion, is_most
from flota.manager.dispatcher.session import Session
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.rpc.errors import FailedPrecondition, ResourceExhausted
from flota.specs.ids import new_id
from flota.v1.types_pb2 import NodeState

type State = NodeState.ValueType

# The number of heartbeats that a node may miss. It is doubled for a node that has not connected to this leader.
GRACE = 3
UNKNOWN_GRACE = 2 * GRACE
# After all managers' addresses have changed, an operator has this many seconds to give the nodes the new ones.
TOLD_WITHIN = 300.0
# Seconds between two counts of the unreachable nodes.
_COUNT_EVERY = 0.25
# The minimum spacing in seconds between heartbeats across all nodes. 250 a second cost an eighth of a core.
SPACING = 0.004
# The allowed transit time in seconds for a heartbeat, or for another manager's report about a node.
_MAX_TRANSIT_TIME = 0.5
# Seconds. The delay fades quickly, because it also postpones the replacement of a dead node's tasks.
_DELAY_HALF_LIFE = 5.0
# "Many" nodes means MANY nodes or the fraction MANY_PART of all nodes, whichever is more. At most that many are marked
# DOWN per second.
MANY, MANY_PART = 10, 1 / 20
# The maximum extra wait in seconds for a missing node while other nodes are reconnecting.
MAX_RETURN = 60.0
# The random variation of a node's heartbeat period, as a fraction of the period.
JITTER = 0.1
# The rate limit: a node may open SESSIONS_PER_WINDOW sessions within WINDOW seconds.
SESSIONS_PER_WINDOW = 10
WINDOW = 8.0

_NOT_TOLD = "it has not connected since the managers got new addresses"
_MISSING = (NodeState.NODE_STATE_UNKNOWN, NodeState.NODE_STATE_DISCONNECTED)


class Loss(NamedTuple):
    """Details about a node that is DOWN because it is unreachable."""

    silent_since: float
    # Earliest time for replacing the node's tasks; -inf leaves the decision to each service's settings.
    replace_after: float
    # Whether the outage appears to be the node's fault.
    counts: bool


@dataclass(slots=True)
class _Node:
    state: State
    deadline: float
    # The time of the node's next entry in the alarm heap.
    alarm: float
    # The time of the node's last contact, and the time at which its next heartbeat is due.
    heard: float = -math.inf
    due: float = math.inf
    session: Session | None = None
    opened: deque[float] | None = None
    # When this leader began to wait for the node: at its election, or after a stall. Reset once the node connects.
    expected: float = -math.inf
    # The time since which the connection is known to be idle or broken. In a big cluster, heartbeats are too rare to
    # detect that quickly.
    quiet: float = -math.inf
    # Until when the last answer to a probe shows that the machine is alive.
    alive_until: float = -math.inf
    restarts: bool = False
    restarted_at: float = -math.inf
    # During a restart: since when probes fail. None until one is answered, because a firewall may drop them all.
    unanswered_since: float | None = None
    loss: Loss | None = None
    # These fields apply to a node that became unreachable together with most others. `turn` is when its tasks may be
    # replaced. `second_chance` is whether `_expect_doubted` has already given it extra time to reconnect.
    turn: float | None = None
    second_chance: bool = False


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
        self._nodes: dict[str, _Node] = {}
        self._alarms: list[tuple[float, str]] = []
        # The number of each node's session requests that are waiting for consensus.
        self._waiting: Counter[str] = Counter()
        # How long messages of nodes wait for this manager.
        self.delay = RecentDelay(_DELAY_HALF_LIFE)
        # The sender of the last heartbeat, and the seconds by which it was late.
        self._last_heartbeat = ("", 0.0)
        # `missing` counts the UNKNOWN or DISCONNECTED nodes. `_came` is when such a node last reconnected. `_returning`
        # is whether many of them are reconnecting.
        self.missing = 0
        self._came = -math.inf
        self._returning = False
        # The times of the DOWN transitions within the last second.
        self._lost: deque[float] = deque()
        self._managers_due = math.inf
        self._suspicion = Suspicion()
        self._told_by = -math.inf
        # Nodes that became unreachable together with most others, and the state of the periodic checks on them.
        self._doubted: dict[str, _Node] = {}
        self._doubted_returned, self._checked_doubted_at = False, -math.inf
        self._counted, self._was_majority_unreachable = -math.inf, False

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
        node = _Node(NodeState.NODE_STATE_UNKNOWN, 0.0, 0.0, expected=now)
        self._put(node_id, node, now + UNKNOWN_GRACE * self.period)
        return True

    def expect_restart(self, node_id: str, seconds: float, now: float) -> None:
        """Track a node that announced a restart to an earlier leader, and has `seconds` left to return."""
        if node_id not in self._nodes:
            node = _Node(NodeState.NODE_STATE_DISCONNECTED, 0.0, 0.0, expected=now, restarts=True)
            self._put(node_id, node, now + max(min(seconds, RESTART_TIMEOUT), UNKNOWN_GRACE * self.period))

    def announce_restart(self, session: Session, now: float) -> None:
        """End the session of a worker that is stopping gracefully, and wait for its restart."""
        node = self._nodes[session.node_id]
        self.missing -= _is_missing(node)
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
            self.missing -= _is_missing(node)
            self._doubted.pop(node_id, None)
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
        return node is not None and _is_overdue(node, now)

    def is_punctual(self, node_id: str, now: float) -> bool:
        """Whether the node is READY, and not overdue."""
        return self.state(node_id) == NodeState.NODE_STATE_READY and not self.is_overdue(node_id, now)

    def absent(self, now: float) -> list[str]:
        """Return the nodes that are neither punctual nor DOWN."""
        return [
            node_id
            for node_id, node in self._nodes.items()
            if node.state != NodeState.NODE_STATE_DOWN
            if node.state != NodeState.NODE_STATE_READY or _is_overdue(node, now)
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
        node = self._nodes.get(node_id) or _Node(NodeState.NODE_STATE_DOWN, 0.0, 0.0)
        opened = node.opened = node.opened if node.opened is not None else deque()
        while opened and opened[0] <= now - WINDOW:
            opened.popleft()
        if len(opened) >= SESSIONS_PER_WINDOW:
            raise ResourceExhausted(
                f"node {node_id} opened {len(opened)} sessions within {WINDOW:g} s, no more are allowed: "
                f"try again in {opened[0] + WINDOW - now:.1f} s"
            )
        opened.append(now)
        if node.restarts:
            node.restarted_at = now
        if _is_missing(node):
            self._came = now
        self._doubted_returned |= bool(self._doubted)
        if self._doubted.pop(node_id, None) is not None and session_id and not node.second_chance:
            self._expect_doubted(now)
        node.expected = node.quiet = -math.inf
        node.turn, node.second_chance = None, False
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
        if node is not None and node.state != NodeState.NODE_STATE_DOWN and now - began > _MAX_TRANSIT_TIME:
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
            limit = max(node.heard, node.quiet, node.expected) + LATE_DAEMON_TIMEOUT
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
        if node.heard > now - seconds + _MAX_TRANSIT_TIME:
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
        if self._doubted_returned and now >= self._checked_doubted_at + _COUNT_EVERY:
            self._end_suspicion(now)
        while self._alarms and self._alarms[0][0] <= now:
            at, node_id = heapq.heappop(self._alarms)
            node = self._nodes.get(node_id)
            if node is None or node.alarm != at or node.state == NodeState.NODE_STATE_DOWN:
                continue
            until = now + _MAX_TRANSIT_TIME if node_id in self._waiting else self._until(node_id, node, now)
            if until > now:
                self._set_alarm(node_id, node, until)
                continue
            self._lost.append(now)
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
            # A heartbeat that was read after the pause, and before this call, has set a new deadline already.
            unheard = min(seconds, now - node.heard)
            node.deadline = max(node.deadline + unheard, earliest)
            node.due += unheard
            node.alive_until += unheard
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

    def _lose(self, node_id: str, node: _Node, now: float) -> None:
        """Mark an unreachable node DOWN, and decide when its tasks may be replaced."""
        reason = "it did not return after its daemon stopped" if node.restarts else "its heartbeats failed to come"
        is_new = node.expected > -math.inf
        replace_after = -math.inf
        seen_to_fail = is_new and node_id in self._unreachable()
        if is_new:
            replace_after = node.expected + (UNKNOWN_GRACE * self.asked_period if seen_to_fail else LEADER_FOUND_WITHIN)
        if not node.restarts and not seen_to_fail and self._is_majority_unreachable(now):
            if node.turn is None:
                node.turn = self._suspicion.next_turn(now, len(self._nodes))
            self._doubted[node_id] = node
            replace_after = max(replace_after, node.turn)
            reason = "it is unreachable, like most nodes: the leader may be cut off itself"
        else:
            self._doubted.pop(node_id, None)
            node.turn = None
        if is_new and self._told_by > now:
            replace_after, reason = max(replace_after, self._told_by), _NOT_TOLD
        counts = not (is_new or node.restarts or node.turn is not None)
        node.loss, node.deadline = Loss(max(node.heard, node.quiet, node.expected), replace_after, counts), now
        self._down(node_id, node, reason)

    def _is_majority_unreachable(self, now: float) -> bool:
        """Whether most nodes are unreachable.

        Overdue nodes count too, so that the first node to time out is treated like the last.
        """
        if now >= self._counted + _COUNT_EVERY:
            unreachable = answering = 0
            for node_id, node in self._nodes.items():
                if node_id == self._own_node_id or node.restarts:
                    continue
                if node.state == NodeState.NODE_STATE_DOWN:
                    unreachable += node.loss is not None and node.deadline > now - AT_ONCE
                elif _is_missing(node) or _is_overdue(node, now):
                    unreachable += 1
                else:
                    answering += 1
            self._counted, self._was_majority_unreachable = now, is_most(unreachable, answering)
        return self._was_majority_unreachable

    def _expect_doubted(self, now: float) -> None:
        """Handle a worker that reconnected without a restart. Nodes that became unreachable with it may follow shortly.

        Mark those nodes UNKNOWN, as a new leader does, before the returned worker stops routing to their tasks. Each
        node gets this second chance once.
        """
        for node_id, node in self._doubted.items():
            if node.state == NodeState.NODE_STATE_DOWN and not node.second_chance:
                node.second_chance, node.expected = True, now
                self._put(node_id, node, now + UNKNOWN_GRACE * self.period)
                self._move(node_id, node, NodeState.NODE_STATE_UNKNOWN, "no contact since other nodes reconnected")

    def _end_suspicion(self, now: float) -> None:
        """Stop staggering task replacement if most nodes are reachable again."""
        self._doubted_returned, self._checked_doubted_at = False, now
        if is_most(len(self._doubted), self.ready - (self.state(self._own_node_id) == NodeState.NODE_STATE_READY)):
            return
        self._suspicion.end()
        doubted, self._doubted = self._doubted, {}
        latest = max(now + LEADER_FOUND_WITHIN, self._told_by)
        for node_id, node in doubted.items():
            node.turn = None
            if node.loss is not None and node.loss.replace_after > latest:
                node.loss = node.loss._replace(replace_after=latest)
                self._changed(node_id, node.state, "its heartbeats failed to come")

    def _until(self, node_id: str, node: _Node, now: float) -> float:
        """Return when to check the node again. It has expired unless that time is in the future."""
        until = max(node.deadline, node.alive_until)
        if until > now:
            return until
        for_delay = until + allowing_for(0.0, self.delay.at(now))
        for_distance = node.deadline + RECONNECT_ROUND_TRIPS * self._round_trips.get(node_id, 0.0)
        # The delay fades, so the node is checked again soon.
        until = min(max(for_delay, for_distance), now + _MAX_TRANSIT_TIME)
        if node.state != NodeState.NODE_STATE_READY and self._is_mass_return(now):
            until = max(until, min(self._came + GRACE * self.asked_period, node.deadline + MAX_RETURN))
        while self._lost and self._lost[0] <= now - 1:
            self._lost.popleft()
        return max(until, self._lost[0] + 1) if len(self._lost) >= self._many() else until

    def _is_mass_return(self, now: float) -> bool:
        """Whether many nodes were missing, and some of them are still reconnecting."""
        if self.missing >= self._many():
            self._returning = True
        elif now > self._came + GRACE * self.asked_period:
            self._returning = False
        return self._returning

    def _many(self) -> float:
        return max(MANY, MANY_PART * len(self._nodes))

    def next_alarm(self) -> float | None:
        """When to call `expire` next. Alarms that heartbeats have outdated are moved or dropped first."""
        while self._alarms:
            at, node_id = self._alarms[0]
            node = self._nodes.get(node_id)
            if node is None or node.alarm != at or node.state == NodeState.NODE_STATE_DOWN:
                heapq.heappop(self._alarms)
            elif node.deadline > at:
                heapq.heappop(self._alarms)
                self._set_alarm(node_id, node, node.deadline)
            else:
                return at
        return None

    def _down(self, node_id: str, node: _Node, reason: str) -> None:
        node.session = None
        self._move(node_id, node, NodeState.NODE_STATE_DOWN, reason)

    def _move(self, node_id: str, node: _Node, state: State, reason: str) -> None:
        if node.state != state:
            self.missing -= _is_missing(node)
            node.state, node.restarts = state, False
            self.missing += _is_missing(node)
            if state != NodeState.NODE_STATE_DOWN:
                node.loss = None
            self._changed(node_id, state, reason)

    def _put(self, node_id: str, node: _Node, deadline: float) -> None:
        """Set the node's deadline. A later deadline needs no heap update, because an early alarm is rescheduled."""
        self._nodes[node_id] = node
        node.deadline = deadline
        if not node.alarm or node.state == NodeState.NODE_STATE_DOWN or deadline < node.alarm:
            self._set_alarm(node_id, node, deadline)

    def _set_alarm(self, node_id: str, node: _Node, at: float) -> None:
        node.alarm = at
        if at < math.inf:
            heapq.heappush(self._alarms, (at, node_id))


def _is_missing(node: _Node) -> bool:
    return node.state in _MISSING and not node.restarts


def _is_overdue(node: _Node, now: float) -> bool:
    return now > node.due + _MAX_TRANSIT_TIME or node.quiet > -math.inf


def _resumes(session: Session | None, session_id: str) -> bool:
    return session is not None and bool(session_id) and session.id == session_id
