"""Where a network check sends packets."""

import pytest

from flota.manager.nodecalls.network_probes import as_seen_by, may_probe, trial_networks, without_passing_tasks
from flota.manager.nodecalls.port_probes import MAX_PORTS, asker_of, ports_of
from flota.manager.store import LocalProposer, Store
from flota.v1.checks_pb2 import CheckedPath
from flota.v1.objects_pb2 import Node, Service, Task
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
def test_a_private_address_at_another_site_is_probed_only_through_a_tunnel(asker, target, tunnels, probes) -> None:
    assert may_probe(asker, target, tunnels) == probes


async def test_ports_in_host_mode_are_tried_where_their_task_runs() -> None:
    store, task = Store(), Task(id="t", node_id="w1", desired_state=TaskState.TASK_STATE_RUNNING)
    LocalProposer(store)
    task.status.state = TaskState.TASK_STATE_RUNNING
    task.status.ports.ports.add(published_port=8080, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    task.status.ports.ports.add(published_port=81, publish_mode=PortConfig.PUBLISH_MODE_HOST, host_address="127.0.0.1")
    await store.update(lambda tx: tx.create(task))
    assert {one.port: one.untried for one in ports_of(store, Node(id="w1"))} == {
        8080: "",
        81: "for one address or interface",
    }
    assert not ports_of(store, Node(id="w2"))


def running(task_id: str, node_id: str, address: str = "10.0.1.9") -> Task:
    task = Task(id=task_id, node_id=node_id, service_id="web", desired_state=TaskState.TASK_STATE_RUNNING)
    task.status.state = TaskState.TASK_STATE_RUNNING
    task.networks.add(network_id="n", addresses=[f"{address}/24"])
    return task


async def stored(*things) -> Store:
    store = Store()
    LocalProposer(store)
    await store.update(lambda tx: [tx.create(one) for one in things])
    return store


async def test_every_port_is_probed_or_has_a_reason_for_being_skipped() -> None:
    web, idle = Service(id="web"), Service(id="idle")
    web.spec.annotations.name, idle.spec.annotations.name = "web", "idle"
    web.spec.routes.add(host="example.com")
    web.endpoint.ports.add(published_port=53, protocol=PortConfig.PROTOCOL_UDP)
    web.endpoint.ports.extend(PortConfig(published_port=1000 + number) for number in range(MAX_PORTS - 1))
    idle.endpoint.ports.add(published_port=81)
    ports = {one.port: one for one in ports_of(await stored(web, idle, running("t", "w1")), Node(id="w2"))}
    assert (ports[80].service, ports[443].service, len(ports)) == ("the front door", "the front door", MAX_PORTS + 3)
    assert {port: one.untried for port, one in ports.items() if one.untried} == {
        53: "UDP",
        81: "no task is ready",
        998 + MAX_PORTS: f"beyond the first {MAX_PORTS}",
    }


def test_ports_are_probed_by_a_node_that_can_reach_them() -> None:
    other = node("10.0.0.4", "10.0.0.4")
    group = [INSIDE, PUBLIC, other, HOME]
    assert [asker_of(one, group) for one in group] == [other, other, INSIDE, HOME]


async def test_a_path_whose_task_stopped_during_the_check_is_not_a_fault() -> None:
    going = running("going", "w2", "10.0.1.3")
    going.desired_state = TaskState.TASK_STATE_SHUTDOWN
    store = await stored(running("here", "w1"), running("there", "w2", "10.0.1.2"), going)
    fault, *passing = (
        CheckedPath(network_id="n", node_id="w2", address=f"10.0.1.{host}", task_id=asker)
        for asker, host in (("here", 2), ("here", 3), ("here", 4), ("going", 2), ("gone", 2))
    )
    assert without_passing_tasks([fault, *passing], store) == [fault]


def test_a_trial_network_sends_nothing_unencrypted_where_tunnels_are_required() -> None:
    bare = node("203.0.113.3", "203.0.113.3")
    bare.description.reach.ClearField("key")
    group = [PUBLIC, HOME, bare]
    trial = trial_networks(group, REQUIRED)
    assert [len(as_seen_by(one, trial, group, REQUIRED).peers) for one in group] == [2, 2, 1]


def test_no_trial_tunnel_leads_to_a_node_without_wireguard() -> None:
    able, unable = node("10.0.0.2", "10.0.0.2"), node("10.0.0.3", "10.0.0.3")
    able.description.tunnel_keys.add(port=51820)
    request = trial_networks([able, unable])
    plain, encrypted = (
        [peer.node_id for peer in request.peers if peer.network_id == one.id] for one in request.networks
    )
    assert (plain, encrypted) == ([able.id, unable.id], [able.id])
