"""A node whose join was interrupted is removed. Slow nodes and nodes that have ever connected are kept."""

import asyncio
from contextlib import suppress

from flota.manager.clocks.clock import timestamp
from flota.manager.controllers.unjoined_nodes import UNJOINED_AFTER, UnjoinedNodeReaper, unjoined
from flota.manager.raft.interface import MembershipRefused, MemberStatus
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.types_pb2 import NodeState
from tests.simulation import virtual_time

UNKNOWN, READY, DOWN = NodeState.NODE_STATE_UNKNOWN, NodeState.NODE_STATE_READY, NodeState.NODE_STATE_DOWN


def node(id: str, created: float = 0.0, state: NodeState.ValueType = UNKNOWN, hostname: str = "") -> Node:
    made = Node(id=id)
    made.meta.created_at.CopyFrom(timestamp(created))
    made.status.state = state
    made.description.hostname = hostname
    return made


def member(node_id: str, reachable: bool) -> MemberStatus:
    return MemberStatus(raft_id=1, node_id=node_id, address="", voter=True, leader=False, reachable=reachable)


def test_a_node_is_unjoined_if_it_never_connected_within_the_timeout() -> None:
    now = 1000.0
    nodes = [
        node("ghost"),
        node("ghost-that-is-down", state=DOWN),
        node("slow", created=now - UNJOINED_AFTER),
        node("here", state=READY),
        node("was-here", state=DOWN, hostname="w1"),
    ]
    assert [one.id for one in unjoined(nodes, now)] == ["ghost", "ghost-that-is-down"]


class Group:
    def __init__(self) -> None:
        self.asked: list[str] = []

    async def remove_member(self, node_id: str) -> None:
        self.asked.append(node_id)
        if len(self.asked) == 1:
            raise MembershipRefused("the rest would have no quorum")

    async def transfer_leadership(self) -> None:
        raise AssertionError


class Now:
    def now(self) -> float:
        return asyncio.get_running_loop().time()


async def hunted(within: float) -> tuple[set[str], float, list[str], set[str]]:
    """Run the reaper. Return the remaining nodes, the time of the first removal, the Raft removal requests, and the
    revoked node ids.
    """
    store, group = Store(Now()), Group()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c")))
    for name in ("ghost", "silent", "alive"):
        await store.update(lambda tx, name=name: tx.create(node(name)))  # type: ignore[misc]
    members = [member("alive", True), member("silent", False)]
    hunting = asyncio.create_task(UnjoinedNodeReaper(store, group, Now(), lambda: members).run())
    with store.watch("node") as changes, suppress(TimeoutError):
        async with asyncio.timeout(within):
            await changes.next()
    gone_at = Now().now()
    await asyncio.sleep(within)
    hunting.cancel()
    await asyncio.gather(hunting, return_exceptions=True)
    assert store.cluster is not None
    return {one.id for one in store.nodes}, gone_at, group.asked, set(store.cluster.removed_nodes)


def test_an_unjoined_node_is_removed_unless_it_is_a_raft_member() -> None:
    left, at, asked, refused = virtual_time.run(hunted(3600))
    # The Raft removal is retried after the group refused it for lack of quorum.
    assert (left, asked, refused) == ({"alive", "silent"}, ["ghost", "ghost"], {"ghost"})
    assert UNJOINED_AFTER < at < UNJOINED_AFTER + 60
