"""Nodes and other machines with addresses in 240.0.0.0/5, the range that tunnels also use internally."""

import pytest

from flota.specs.networks.node_reach import tunnel_address_of
from tests.cluster.overlay.machines import Machines, peer, run, update
from tests.cluster.overlay.tunnels import PLAIN, SECRET, A, B, connect, machines, passes
from tests.cluster.waiting import wait_until

__all__ = ["machines"]
pytestmark = pytest.mark.slow


def move_into_the_range(machines: Machines) -> None:
    for address in ("240.1.0.254/24", "241.2.3.4/32", "245.2.3.4/32"):
        run("ip", "-n", machines.wire, "address", "add", address, "dev", "bru")
    for number, node in enumerate(machines.nodes, 1):
        node.address = f"240.1.0.{number}"
        node.sh(f"ip -4 address flush dev eth0; ip address add {node.address}/24 dev eth0")
        node.sh("ip route add default via 240.1.0.254")
        node.call("enroll", node_id=node.node_id, address=node.address, port=4789)


def test_plain_vxlan_reaches_nodes_in_the_range_but_not_tunnel_addresses(machines: Machines) -> None:
    move_into_the_range(machines)
    here, there, _ = machines.nodes
    machines.apply(*map(update, (PLAIN, SECRET, peer(A, here, PLAIN), peer(B, there, PLAIN))), complete=True)
    here.attach(A)
    there.attach(B)
    assert here.pings(A, "10.90.1.3")

    # Announce the peer at its tunnel address, like a node behind NAT, while no tunnel device exists.
    hidden = peer(B, there, PLAIN)
    hidden.vtep = tunnel_address_of(there.node_id)
    here.apply(update(hidden))
    counting = "add chain inet seen out { type filter hook postrouting priority 0; }"
    here.sh(f"nft 'add table inet seen; {counting}; add rule inet seen out udp dport 4789 counter'")
    assert not here.pings(A, "10.90.1.3")
    assert "packets 0 " in here.sh("nft list table inet seen")


def test_tunnel_routes_do_not_hide_other_machines_in_the_range(machines: Machines) -> None:
    move_into_the_range(machines)
    told = connect(machines, are_open=True)
    here, there, _ = machines.nodes
    passes(here, A, "10.90.1.3", 1370)
    passes(here, A, "10.90.2.3", 1290)
    assert here.pings(A, "241.2.3.4")
    assert here.pings(A, "245.2.3.4")

    far = tunnel_address_of(there.node_id)
    here.sh(f"ip route delete {far}")
    passes(here, A, "10.90.1.3", 1370)

    here.crash()
    here.start()
    here.call("adopt", tasks=[A.id])
    here.apply(*(one for one in told if one.wan_node.id != there.node_id), complete=True)
    wait_until(lambda: far not in here.sh("ip route"), "no route to a node that has left")
