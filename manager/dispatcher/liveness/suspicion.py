"""Slows down task replacement when most nodes become unreachable at once. Pure.

In that case it is more likely that the leader is cut off than that all those nodes have failed. The leader waits a
minute before the first replacement task, and then replaces the tasks of one node at a time. Kubernetes' node controller
slows down for the same reason.
"""

# The first node's tasks are replaced after FIRST_WAIT seconds, and each further node's PACE seconds later. In a large
# swarm that interval shrinks, so that the intervals add up to at most _LONGEST seconds.
FIRST_WAIT = 60.0
PACE = 10.0
_LONGEST = 600.0
# Nodes that go DOWN within this many seconds of each other count as one event.
AT_ONCE = 15.0


def is_most(unreachable: int, answering: int) -> bool:
    """Whether so many nodes are unreachable that the leader may be cut off itself. Its own node is not counted."""
    return unreachable >= 2 and unreachable > answering


class Suspicion:
    """Staggers task replacement across unreachable nodes while the leader may itself be partitioned."""

    def __init__(self) -> None:
        self._next = 0.0

    def next_turn(self, now: float, nodes: int) -> float:
        """The earliest time for replacing the tasks of the next unreachable node. The rate depends on swarm size."""
        turn = max(self._next, now + FIRST_WAIT)
        self._next = turn + min(PACE, _LONGEST / nodes)
        return turn

    def end(self) -> None:
        """Reset the schedule, because most nodes are reachable again."""
        self._next = 0.0
