"""Tunnels between nodes, without managers: two nodes with no open port, and a relay that is on no overlay network."""

import sys
from pathlib import Path

import pytest

from flota.specs.networks.node_reach import tunnel_address_of
from tests.cluster.overlay.machines import Machines, Node
from tests.cluster.overlay.tunnels import A, B, connect, machines, passes, reach_of
from tests.cluster.waiting import wait_until

__all__ = ["machines"]

CLOSED = "iptables-nft -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT; iptables-nft -P INPUT DROP"
# Enough flows to use every source port of VXLAN.
MANY_FLOWS = """
import socket
s = socket.socket(type=socket.SOCK_DGRAM)
for port in range(1, 3000): s.sendto(b"", ("10.90.1.2", port))
"""
REFUSALS = """
import errno, socket
socket.setdefaulttimeout(10)
print(all(socket.socket().connect_ex(("10.90.1.2", 9)) == errno.ECONNREFUSED for _ in range(20)))
"""


def answer_to_connection(node: Node, address: str, port: int) -> str:
    script = f"import socket; socket.create_connection(('{address}', {port}), 1)"
    return node.sh(f'{sys.executable} -S -c "{script}" 2>&1', check=False).splitlines()[-1]


@pytest.mark.needs("iptables")
def test_tunnels_work_through_a_firewall_and_a_relay_whose_worker_has_stopped(machines: Machines) -> None:
    here, there, relay = machines.nodes
    relay.sh("echo 0 >/proc/sys/net/ipv4/ip_forward")
    there.sh(CLOSED)
    nodes = connect(machines, are_open=False)
    passes(here, A, "10.90.1.3", 1370)
    assert "refused" in answer_to_connection(here, tunnel_address_of(there.node_id), 7946)

    relay.stop()
    passes(here, A, "10.90.1.3", 1370)
    assert "timed out" in answer_to_connection(here, tunnel_address_of(relay.node_id), 22)

    # The other firewall tracks the flows that begin while flota's rules are missing.
    there.crash()
    there.sh("nft delete table inet flota")
    there.python(B, MANY_FLOWS)
    there.start()
    there.call("adopt", tasks=[B.id])
    assert there.python(B, REFUSALS) == "True\n"

    there.apply(*nodes, complete=True)
    there.detach(B)
    there.stop()
    assert "fl-wg_" not in there.sh("ip link")
    assert "FLOTA" not in there.sh("iptables-nft -S")


def test_a_node_names_its_taken_port_and_connects_once_that_is_free(machines: Machines) -> None:
    here, there, _ = machines.nodes
    there.sh("ip link add other type vxlan id 1 dstport 51822; ip link set other up")
    connect(machines, are_open=True)
    wait_until(lambda: "another program uses UDP 51822" in str(there.call("conditions")), "the port is named")
    there.sh("ip link delete other")
    passes(here, A, "10.90.1.3", 1370)
    # Packets pass before the node has finished applying the change.
    wait_until(lambda: "51822" not in str(there.call("conditions")), "the report ends")


@pytest.mark.slow
@pytest.mark.parametrize("machines", [6], indirect=True)
def test_tunnels_work_between_public_ipv6_addresses(machines: Machines) -> None:
    connect(machines, are_open=True)
    here, there, _ = machines.nodes
    there.sh("nft 'add table inet clear; add chain inet clear in { type filter hook input priority 0; }'")
    there.sh("nft 'add rule inet clear in iifname eth0 udp dport 4789 drop'")
    passes(here, A, "10.90.1.3", 1350)
    passes(here, A, "10.90.2.3", 1258)


def test_a_briefly_missing_route_does_not_change_the_nodes_reachability(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 1)
    try:
        [node] = machines.nodes
        node.sh("ip route add default via 192.0.2.254")
        assert reach_of(node, "198.51.100.1:2377").leads_to_managers
        node.sh("ip route delete default")
        assert reach_of(node, "198.51.100.1:2377").leads_to_managers
    finally:
        machines.close()
