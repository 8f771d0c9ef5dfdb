"""Slows down task replacement when most nodes become unreachable at once. Pure.

In that case it is more likely that the leader is cut off than that all those nodes have failed. The leader waits a
minute before the first replacement task, and then replaces the tasks of one node at a time. Kubernetes' node controller
slows down for the same reason.
"""

import math
from collections.abc import Mapping

from flota.manager.dispatcher.liveness.node_timers import NodeTimers
from flota.v1.types_pb2 import NodeState

# The first node's tasks are replaced after FIRST_WAIT seconds, and each further node's PACE seconds later. In a large
# swarm that interval shrinks, so that the intervals add up to at most _LONGEST seconds.
FIRST_WAIT = 60.0
PACE = 10.0
_LONGEST = 600.0
# Nodes that go DOWN within this many seconds of each other count as one event.
_AT_ONCE = 15.0
# Seconds between two counts of the unreachable nodes.
_COUNT_EVERY = 0.25


def is_most(unreachable: int, answering: int) -> bool:
    """Whether so many nodes are unreachable that the leader may be cut off itself. Its own node is not counted."""
    return unreachable >= 2 and unreachable > answering


class ReplacementTurns:
    """Staggers task replacement across unreachable nodes while the leader may itself be partitioned."""

    def __init__(self) -> None:
        self._next = 0.0

    def next_turn(self, now: float, nodes: int) -> float:
        """The earliest time for replacing the tasks of the next unreachable node. The rate depends on swarm size."""
        turn = max(self._next, now + FIRST_WAIT)
        self._next = turn + min(PACE, _LONGEST / nodes)
        return turn


class Suspicion:
    """Tracks the *doubted* nodes: those that became unreachable together with most others."""

    def __init__(self, nodes: Mapping[str, NodeTimers], own_node_id: str) -> None:
        self._nodes, self._own_node_id = nodes, own_node_id
        self._doubted: dict[str, NodeTimers] = {}
        self._turns = ReplacementTurns()
        # Whether a node has returned since the last review of the suspicion, and the time of that review.
        self._has_returned, self._reviewed_at = False, -math.inf
        # The time and the result of the last count.
        self._counted, self._was_majority_unreachable = -math.inf, False

    def is_majority_unreachable(self, now: float) -> bool:
        """Whether most nodes are unreachable.

        Overdue nodes count too, so that the first node to time out is treated like the last.
        """
        if now >= self._counted + _COUNT_EVERY:
            unreachable = answering = 0
            for node_id, node in self._nodes.items():
                if node_id == self._own_node_id or node.restarts:
                    continue
                if node.state == NodeState.NODE_STATE_DOWN:
                    unreachable += node.loss is not None and node.deadline > now - _AT_ONCE
                elif node.is_missing or node.is_overdue(now):
                    unreachable += 1
                else:
                    answering += 1
            self._counted, self._was_majority_unreachable = now, is_most(unreachable, answering)
        return self._was_majority_unreachable

    def doubt(self, node_id: str, node: NodeTimers, now: float) -> float:
        """Doubt a node, and return the earliest time for replacing its tasks."""
        if node.turn is None:
            node.turn = self._turns.next_turn(now, len(self._nodes))
        self._doubted[node_id] = node
        return node.turn

    def clear(self, node_id: str) -> None:
        """Stop doubting a node, if it is doubted."""
        if (node := self._doubted.pop(node_id, None)) is not None:
            node.turn = None

    def returned(self, node_id: str, node: NodeTimers, kept_running: bool) -> dict[str, NodeTimers]:
        """Record a node's new session, and return the nodes that get a second chance to reconnect.

        If a doubted worker returns without a restart, the others may follow shortly. Each gets this chance once.
        """
        self._has_returned |= bool(self._doubted)
        may_follow = self._doubted.pop(node_id, None) is not None and kept_running and not node.second_chance
        node.turn, node.second_chance = None, False
        followers = {}
        for other_id, other in self._doubted.items() if may_follow else ():
            if other.state == NodeState.NODE_STATE_DOWN and not other.second_chance:
                other.second_chance, followers[other_id] = True, other
        return followers

    def review(self, now: float) -> dict[str, NodeTimers]:
        """End the suspicion if most nodes are reachable again. Return the nodes that are thereby no longer doubted."""
        if not self._has_returned or now < self._reviewed_at + _COUNT_EVERY:
            return {}
        self._has_returned, self._reviewed_at = False, now
        others = (node for node_id, node in self._nodes.items() if node_id != self._own_node_id)
        if is_most(len(self._doubted), sum(node.state == NodeState.NODE_STATE_READY for node in others)):
            return {}
        cleared, self._doubted, self._turns = self._doubted, {}, ReplacementTurns()
        for node in cleared.values():
            node.turn = None
        return cleared
