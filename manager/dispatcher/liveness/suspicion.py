"""When most nodes become unreachable at once, the leader is more likely cut off than all of them are dead. Pure.

It then waits a minute before the first replacement task, and gives up one node after the other. Kubernetes' node
controller slows down for the same reason.
"""

# Seconds before the first node is given up; between two nodes; and for all nodes together, at most.
FIRST_WAIT = 60.0
PACE = 10.0
_LONGEST = 600.0
# Nodes that are DOWN within so many seconds became unreachable at once.
AT_ONCE = 15.0


def is_most(unreachable: int, answering: int) -> bool:
    """Whether so many unreachable nodes speak against the leader. Its own node is not counted."""
    return unreachable >= 2 and unreachable > answering


class Suspicion:
    """The order in which nodes are given up while the leader suspects itself."""

    def __init__(self) -> None:
        self._next = 0.0

    def next_turn(self, now: float, nodes: int) -> float:
        """When the tasks of one more unreachable node, of so many in all, may get replacement tasks."""
        turn = max(self._next, now + FIRST_WAIT)
        self._next = turn + min(PACE, _LONGEST / nodes)
        return turn

    def end(self) -> None:
        """Most nodes answer again."""
        self._next = 0.0
