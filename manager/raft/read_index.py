"""Linearizable reads and leader leases, both based on heartbeat responses (dissertation, 6.4).

Theory of operation. Heartbeats are sent in numbered rounds, and each response names its round. Once a quorum has
answered a round, this member was certainly the leader when that round was sent. The reason is that a later leader's
electing quorum shares a member with this quorum, and that member answers no heartbeats of an older term after voting
(3.8). It follows that:

* A read that was requested before a round was sent may be served at the commit index of the time of the request. It
  must wait until a quorum has answered the round and the state machine has applied that index (6.4, steps 1 to 4). All
  waiting reads share the rounds. Any member may serve a read, by asking the leader for the index.
* A leader must first commit an entry of its own term, or its commit index may be too old (6.4, step 1). Earlier reads
  wait for that commit.
* With leases (6.4.1), a member that answered a heartbeat votes for no other member for election_ticks (4.2.3). The
  leader can thus serve reads locally for the shorter lease_ticks after the round was *sent*. A restarted member cannot
  know what it had answered, so it also withholds its vote for election_ticks. A leadership transfer (3.10) overrides
  that promise, so the leader has no lease for the rest of its term. After a membership change, the leader has no lease
  until the next round is answered, because the quorums must overlap.

Only leases assume that clocks run at about the same rate. A follower withholds its vote for at least election_ticks - 1
of its own ticks (the first may come at once), and a lease lasts lease_ticks of the leader's ticks. A follower's clock
may thus be faster than the leader's by the factor (election_ticks - 1) / lease_ticks before a read can be stale. The
leader's clock must keep running while the leader is suspended.
"""

from collections import deque
from dataclasses import dataclass

from flota.manager.raft.quorum import committed_index
from flota.v1.raft_pb2 import ConfState, RaftMessage


@dataclass(frozen=True)
class WaitingRead:
    """A read that waits for the answers to the heartbeats of `round`."""

    round: int
    index: int
    requester: int
    context: bytes


class ReadIndex:
    """Rounds of heartbeats in one term, and the reads that wait for them; see the module's docstring."""

    def __init__(self) -> None:
        # The number of the newest round. It keeps increasing across terms.
        self.round = 0
        self.reset()

    def reset(self) -> None:
        """Clear everything except the round number, for a new term."""
        # The send time of each round that no quorum has answered yet, and the newest round that each member answered.
        self._sent: deque[tuple[int, float]] = deque()
        self._answered: dict[int, int] = {}
        self._waiting: deque[WaitingRead] = deque()
        # Read requests that arrived before an entry of this term was committed.
        self.early: list[RaftMessage] = []
        # The send time of the newest round that a quorum has answered. None if no round can support a lease.
        self.confirmed_at: float | None = None
        # Set once a transferee was asked to campaign, because members then vote for it despite the lease.
        self.lease_over = False

    def begin_round(self, clock: float) -> bytes:
        """Begin a round of heartbeats; returns the context that they carry."""
        self.round += 1
        self._sent.append((self.round, clock))
        return self.round.to_bytes(8)

    def wait(self, index: int, requester: int, context: bytes) -> None:
        """Queue a read, to be served at `index` once a quorum has answered the newest round."""
        self._waiting.append(WaitingRead(self.round, index, requester, context))

    def answered(self, id: int, context: bytes) -> None:
        """A member answered the heartbeat that carried `context`."""
        self._answered[id] = max(self._answered.get(id, 0), int.from_bytes(context))

    def respondents(self, round: int) -> set[int]:
        """Members that answered this round of this term, or a later one."""
        return {id for id, newest in self._answered.items() if newest >= round}

    def confirmed(self, conf: ConfState, own_id: int) -> list[WaitingRead]:
        """Return the reads that may be served, because a quorum (counting this member) answered their heartbeat."""
        newest = committed_index(conf, lambda id: self.round if id == own_id else self._answered.get(id, 0))
        while self._sent and self._sent[0][0] <= newest:
            self.confirmed_at = self._sent.popleft()[1]
        reads = []
        while self._waiting and self._waiting[0].round <= newest:
            reads.append(self._waiting.popleft())
        return reads

    def has_lease(self, clock: float, lease_ticks: float) -> bool:
        """Whether no other member can lead at this moment, if clocks run about equally fast (6.4.1)."""
        if not lease_ticks or self.lease_over or self.confirmed_at is None:
            return False
        return clock < self.confirmed_at + lease_ticks
