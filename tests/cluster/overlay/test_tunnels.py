"""Tunnels between nodes, without managers: two nodes that have no open port, and their relay, which has no network."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.v1.dispatcher_pb2 import AssignmentChange, WanNode
from flota.v1.node_reach import tunnel_address_of
from flota.v1.objects_pb2 import NodeReach, Task
from tests.cluster.overlay.machines import Machines, Node, network, peer, task, update
from tests.cluster.overlay.test_encryption import crypted
from tests.cluster.waiting import wait_until

PLAIN, SECRET = network(1, "plain"), crypted(2)
A = task("a", "a", 1, (PLAIN, "10.90.1.2/24"), (SECRET, "10.90.2.2/24"))
B = task("b", "b", 1, (PLAIN, "10.90.1.3/24"), (SECRET, "10.90.2.3/24"))
CLOSED = "iptables-nft -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT; iptables-nft -P INPUT DROP"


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
    """A on the first node, B on the second; the third is the relay. Gives what they were told of each other."""
    here, there, relay = machines.nodes
    relay.crash()
    relay.start(linger=60)
    relay.call("adopt", tasks=[])
    told = [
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
    nodes = [AssignmentChange(wan_node=one) for one in told]
    peers = [peer(one, node, place) for one, node in ((A, here), (B, there)) for place in (PLAIN, SECRET)]
    relay.apply(*nodes, complete=True)
    for node, one in ((here, A), (there, B)):
        node.apply(*nodes, *map(update, (PLAIN, SECRET, *peers)), complete=True)
        node.attach(one)
    return nodes


def passes(node: Node, sender: Task, address: str, mtu: int) -> None:
    wait_until(lambda: node.pings(sender, f"-s {mtu - 28} {address}"), f"an answer of {address}")


def answer_to_connection(node: Node, address: str, port: int) -> str:
    script = f"import socket; socket.create_connection(('{address}', {port}), 1)"
    return node.sh(f'{sys.executable} -S -c "{script}" 2>&1', check=False).splitlines()[-1]


@pytest.mark.needs("iptables")
def test_through_a_firewall_and_a_relay_whose_worker_has_stopped(machines: Machines) -> None:
    here, there, relay = machines.nodes
    relay.sh("echo 0 >/proc/sys/net/ipv4/ip_forward")
    there.sh(CLOSED)
    connect(machines, are_open=False)
    passes(here, A, "10.90.1.3", 1370)
    assert "refused" in answer_to_connection(here, tunnel_address_of(there.node_id), 7946)

    relay.stop()
    passes(here, A, "10.90.1.3", 1370)
    assert "timed out" in answer_to_connection(here, tunnel_address_of(relay.node_id), 22)

    there.detach(B)
    there.stop()
    assert "fl-wg_" not in there.sh("ip link")
    assert "FLOTA" not in there.sh("iptables-nft -S")


@pytest.mark.slow
@pytest.mark.parametrize("machines", [6], indirect=True)
def test_public_addresses_of_ipv6(machines: Machines) -> None:
    connect(machines, are_open=True)
    here, there, _ = machines.nodes
    there.sh("nft 'add table inet clear; add chain inet clear in { type filter hook input priority 0; }'")
    there.sh("nft 'add rule inet clear in iifname eth0 udp dport 4789 drop'")
    passes(here, A, "10.90.1.3", 1350)
    passes(here, A, "10.90.2.3", 1258)


def test_a_link_that_is_down_for_a_moment_does_not_move_the_node(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 1)
    try:
        [node] = machines.nodes
        node.sh("ip route add default via 192.0.2.254")
        assert reach_of(node, "198.51.100.1:2377").leads_to_managers
        node.sh("ip route delete default")
        assert reach_of(node, "198.51.100.1:2377").leads_to_managers
    finally:
        machines.close()
