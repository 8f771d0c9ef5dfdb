"""Machines that are connected by tunnels between nodes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.v1.dispatcher_pb2 import AssignmentChange, WanNode
from flota.v1.objects_pb2 import NodeReach, Task
from tests.cluster.overlay.encryption import crypted
from tests.cluster.overlay.machines import Machines, Node, network, peer, task, update
from tests.cluster.waiting import wait_until

PLAIN, SECRET = network(1, "plain"), crypted(2)
A = task("a", "a", 1, (PLAIN, "10.90.1.2/24"), (SECRET, "10.90.2.2/24"))
B = task("b", "b", 1, (PLAIN, "10.90.1.3/24"), (SECRET, "10.90.2.3/24"))


@pytest.fixture
def machines(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Machines]:
    made = Machines(tmp_path, 3, version=getattr(request, "param", 4))
    try:
        yield made
    finally:
        made.close()


def reach_of(node: Node, *managers: str) -> NodeReach:
    return NodeReach.FromString(bytes.fromhex(node.call("reach", managers=managers)["reach"]))


def connect(machines: Machines, *, are_open: bool) -> list[AssignmentChange]:
    """Attach A on the first node and B on the second, with the third as relay. Return the WanNode assignments."""
    here, there, relay = machines.nodes
    relay.crash()
    relay.start(linger=60)
    relay.call("adopt", tasks=[])
    wan_nodes = [
        WanNode(
            id=node.node_id,
            vtep=node.address,
            key=reach_of(node).key,
            open_address=node.address if are_open or node is relay else "",
            local_address=node.address,
            mtu=1500,
            relay=node is relay,
            required=True,
        )
        for node in machines.nodes
    ]
    nodes = [AssignmentChange(wan_node=one) for one in wan_nodes]
    peers = [peer(one, node, place) for one, node in ((A, here), (B, there)) for place in (PLAIN, SECRET)]
    relay.apply(*nodes, complete=True)
    for node, one in ((here, A), (there, B)):
        node.apply(*nodes, *map(update, (PLAIN, SECRET, *peers)), complete=True)
        node.attach(one)
    return nodes


def passes(node: Node, sender: Task, address: str, mtu: int) -> None:
    wait_until(lambda: node.pings(sender, f"-s {mtu - 28} {address}"), f"an answer of {address}")
