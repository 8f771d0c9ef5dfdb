"""Where a network check sends packets."""

import pytest

from flota.manager.nodecalls.trials import may_probe, published_ports, trial_networks
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import NodeTunnels, PortConfig, TaskState

REQUIRED, OFF = NodeTunnels.NODE_TUNNELS_REQUIRED, NodeTunnels.NODE_TUNNELS_OFF


def node(own: str, seen: str) -> Node:
    made = Node(id=own)
    made.description.data_path_address, made.status.address = own, seen
    reach = made.description.reach
    reach.local_address, reach.leads_to_managers, reach.key.port = own, True, 51822
    return made


INSIDE, PUBLIC = node("10.0.0.2", "10.0.0.2"), node("203.0.113.2", "203.0.113.2")
HOME, UNDESCRIBED = node("192.168.1.10", "203.0.113.9"), Node(id="new")


@pytest.mark.parametrize(
    ("asker", "target", "tunnels", "probes"),
    [
        (INSIDE, HOME, REQUIRED, True),
        (INSIDE, HOME, OFF, False),
        (HOME, INSIDE, OFF, False),
        (HOME, PUBLIC, OFF, True),
        (INSIDE, UNDESCRIBED, REQUIRED, False),
    ],
)
def test_no_private_address_of_another_place_is_probed(asker, target, tunnels, probes) -> None:
    assert may_probe(asker, target, tunnels) == probes


async def test_ports_in_host_mode_are_tried_where_their_task_runs() -> None:
    store, task = Store(), Task(id="t", node_id="w1", desired_state=TaskState.TASK_STATE_RUNNING)
    LocalProposer(store)
    task.status.state = TaskState.TASK_STATE_RUNNING
    task.status.ports.ports.add(published_port=8080, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    task.status.ports.ports.add(published_port=81, publish_mode=PortConfig.PUBLISH_MODE_HOST, host_address="127.0.0.1")
    await store.update(lambda tx: tx.create(task))
    assert ([one.port for one in published_ports(store, "w1")], published_ports(store, "w2")) == ([8080], [])


def test_no_trial_tunnel_leads_to_a_worker_of_an_earlier_release() -> None:
    new, old = node("10.0.0.2", "10.0.0.2"), node("10.0.0.3", "10.0.0.3")
    new.description.renumbers_networks = True
    for one in (new, old):
        one.description.tunnel_keys.add(port=51820)
    assert [peer.node_id for peer in trial_networks([new, old]).peers if peer.tunnel_keys] == [new.id]
