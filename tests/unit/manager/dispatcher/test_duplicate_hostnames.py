"""A machine rejoins under its former hostname, through a manager that forwards the machine's source address."""

import pytest

from flota.rpc.auth.callers import Caller
from flota.rpc.channels import node_channel
from flota.rpc.forward import CALLER_KEY
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.dispatcher_pb2 import SessionMessage, SessionRequest
from flota.v1.dispatcher_pb2_grpc import DispatcherStub
from flota.v1.objects_pb2 import Node, NodeDescription
from tests.unit.manager.dispatcher.swarm import DOWN, MANAGER, READY, WORKER, DispatcherSwarm

HERE, ELSEWHERE = "192.0.2.7", "192.0.2.8"


async def former(swarm: DispatcherSwarm, state=DOWN, role=WORKER) -> None:
    node = Node(id="w1", role=role, description=NodeDescription(hostname="db", data_path_address=HERE))
    node.status.state, node.status.address = state, HERE
    node.spec.annotations.labels["disk"] = "ssd"
    await swarm.create(node)


async def join(swarm: DispatcherSwarm, seen: str = HERE, own: str = HERE, then=None) -> SessionMessage:
    await swarm.create(Node(id="w2"))
    async with node_channel(swarm.identity("m2", MANAGER), swarm.address) as channel:
        call = DispatcherStub(channel).Session(
            SessionRequest(description=NodeDescription(hostname="db", data_path_address=own)),
            metadata=((CALLER_KEY, Caller(Kind.CALLER_WORKER, "w2", WORKER, seen).to_metadata()),),
            wait_for_ready=True,
        )
        first = await call.read()
        if then is not None:
            await then()
        return first


async def test_a_machine_rejoining_at_its_old_address_replaces_its_node_and_keeps_the_labels(
    swarm: DispatcherSwarm,
) -> None:
    await swarm.lose()
    await former(swarm)
    await swarm.lead()
    first = await join(swarm)
    assert (first.node.replaced_node_id, dict(first.node.spec.annotations.labels)) == ("w1", {"disk": "ssd"})
    assert not first.namesakes
    assert swarm.store.nodes.get("w1") is None
    assert "w1" in swarm.store.cluster.removed_nodes


@pytest.mark.parametrize(
    ("seen", "own", "state", "role"),
    [
        (ELSEWHERE, HERE, DOWN, WORKER),
        (HERE, ELSEWHERE, DOWN, WORKER),
        (HERE, HERE, READY, WORKER),
        (HERE, HERE, DOWN, MANAGER),
    ],
    ids=["seen elsewhere", "behind the same router", "the other may live", "the other is a manager"],
)
async def test_an_ambiguous_rejoin_only_gets_a_notice_of_the_duplicate_hostname(
    swarm: DispatcherSwarm, seen, own, state, role
) -> None:
    await swarm.lose()
    await former(swarm, state, role)
    await swarm.lead()
    first = await join(swarm, seen, own)
    assert [(peer.node_id, peer.address) for peer in first.namesakes] == [("w1", HERE)]
    assert not first.node.spec.annotations.labels
    assert swarm.store.nodes.get("w1") is not None


async def test_a_rejoined_machine_replaces_its_old_node_once_that_node_is_down(swarm: DispatcherSwarm) -> None:
    await former(swarm, READY)
    await swarm.until(lambda: swarm.state("w1") != READY)

    def lose(node: Node) -> None:
        node.status.state = DOWN
        node.status.silent_since.FromSeconds(1)

    async def found() -> None:
        await swarm.change("w1", lose, "nodes")
        await swarm.until(lambda: swarm.store.nodes.get("w1") is None)

    await join(swarm, then=found)
    assert swarm.store.nodes.get("w2").spec.annotations.labels == {"disk": "ssd"}
