"""Removes nodes whose join never completed, for example because the machine lost power during the join.

A node describes itself when it opens its first session. A node that has not done so within twice the join timeout is
removed: its certificate is revoked, and it leaves the Raft group if it was a learner. A voter is never removed. Its
machine records its identity before it becomes a voter (node/record.py), and resumes when it returns. Only an operator
can remove a voter (`flota node rm --force`).
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence

import structlog

from flota.manager.ca.service import refusing
from flota.manager.clocks.clock import Clock, seconds
from flota.manager.controllers.roles import Membership
from flota.manager.raft.interface import MemberStatus
from flota.manager.store import Store, Transaction
from flota.rpc.errors import FlotaError
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState

_log = structlog.get_logger("node")
# Seconds after which an unjoined node is removed. A join times out after 30 s, and undoes its changes within 10 s more.
UNJOINED_AFTER = 90.0
_EVERY = 15.0


def unjoined(nodes: Iterable[Node], now: float) -> list[Node]:
    """Nodes that never had a session, and will not get one. Pure."""
    return [
        node
        for node in nodes
        if not node.description.hostname
        and node.status.state in (NodeState.NODE_STATE_UNKNOWN, NodeState.NODE_STATE_DOWN)
        # A clock that was set back must not prolong the wait.
        and abs(now - seconds(node.meta.created_at)) > UNJOINED_AFTER
    ]


class UnjoinedNodeReaper:
    """The control loop that removes unjoined nodes. Runs on the leader."""

    name = "unjoined nodes"

    def __init__(
        self, store: Store, membership: Membership, clock: Clock, members: Callable[[], Sequence[MemberStatus]]
    ) -> None:
        self._store = store
        self._membership = membership
        self._clock = clock
        self._members = members

    async def run(self) -> None:
        """Runs until cancelled."""
        await asyncio.sleep(self._store.waits_restart_at + UNJOINED_AFTER - self._clock.now())
        while True:
            voters = {member.node_id for member in self._members() if member.voter}
            for node in unjoined(self._store.nodes, self._clock.now()):
                if node.id not in voters:
                    await self._remove(node.id)
            await asyncio.sleep(_EVERY)

    async def _remove(self, node_id: str) -> None:
        try:
            await self._membership.remove_member(node_id)
            await self._store.update(self._removal(node_id))
        except FlotaError as error:
            _log.warning("a node that never came cannot be removed yet", node_id=node_id, reason=str(error))
            return
        _log.info("removed a node that never came: its join was cut short", node_id=node_id)

    def _removal(self, node_id: str) -> Callable[[Transaction], None]:
        def change(tx: Transaction) -> None:
            node, cluster = tx.nodes.get(node_id), tx.cluster
            if node is None or not unjoined([node], self._clock.now()):
                return
            if cluster is not None:
                tx.update(refusing(cluster, node, self._clock.now()))
            tx.remove(node)

        return change
