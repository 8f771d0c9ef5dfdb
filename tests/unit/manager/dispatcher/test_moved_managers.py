"""After all managers changed address, nodes keep their tasks for long enough to learn the new addresses."""

import time

import pytest

from flota.v1.objects_pb2 import Node, NodeDescription
from flota.v1.types_pb2 import NodeRole
from tests.unit.manager.dispatcher.swarm import DOWN, MANAGER, DispatcherSwarm


@pytest.mark.parametrize(("moved", "waits"), [([True], True), ([True, True], True), ([False, True], False)])
async def test_task_replacement_is_delayed_if_all_managers_have_moved(swarm: DispatcherSwarm, moved, waits) -> None:
    now = int(time.time())
    for number, has_moved in enumerate(moved):
        await swarm.create(Node(id=f"n{number}", role=MANAGER))
        await swarm.agent(f"n{number}").connect(NodeDescription(moved_at=now if has_moved else 0))
    await swarm.change("c1", lambda cluster: cluster.spec.dispatcher.heartbeat_period.FromMilliseconds(20), "clusters")
    await swarm.create(Node(id="w1"))
    await swarm.until(lambda: swarm.state("w1") == DOWN)
    assert (swarm.store.nodes.get("w1").status.replace_after.seconds > now + 290) == waits


async def test_a_manager_that_advertises_a_hostname_has_an_ip_address_in_its_status(swarm: DispatcherSwarm) -> None:
    node = Node(id="n1", role=MANAGER)
    node.manager_status.address = "m1.example:2377"
    await swarm.create(node)
    await swarm.agent("n1").connect(NodeDescription(data_path_address="192.0.2.1"))
    assert swarm.store.nodes.get("n1").status.address == "192.0.2.1"


@pytest.mark.parametrize("removed", [True, False])
async def test_a_former_manager_that_has_not_moved_does_not_prevent_the_delay(
    swarm: DispatcherSwarm, removed: bool
) -> None:
    now = int(time.time())
    await swarm.create(Node(id="n0", role=MANAGER), Node(id="n1", role=MANAGER))
    await swarm.agent("n0").connect(NodeDescription())
    if removed:
        await swarm.remove("n0", "nodes")
    else:
        await swarm.change("n0", lambda node: setattr(node, "role", NodeRole.NODE_ROLE_WORKER), "nodes")
    await swarm.agent("n1").connect(NodeDescription(moved_at=now))
    await swarm.change("c1", lambda cluster: cluster.spec.dispatcher.heartbeat_period.FromMilliseconds(20), "clusters")
    await swarm.create(Node(id="w1"))
    await swarm.until(lambda: swarm.state("w1") == DOWN)
    assert swarm.store.nodes.get("w1").status.replace_after.seconds > now + 290
