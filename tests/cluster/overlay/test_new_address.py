"""A node gets another address, and its tasks stay attached."""

from pathlib import Path

from tests.cluster.overlay.encryption import crypted
from tests.cluster.overlay.machines import Machines, network, peer, task, update
from tests.cluster.waiting import wait_until


def test_networks_follow_a_running_and_a_restarted_node(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 2)
    try:
        here, there = machines.nodes
        plain, secret = network(1, "plain"), crypted(2)
        a = task("a", "a", 1, (plain, "10.90.1.2/24"), (secret, "10.90.2.2/24"))
        b = task("b", "b", 1, (plain, "10.90.1.3/24"), (secret, "10.90.2.3/24"))

        def tell() -> None:
            peers = [peer(one, node, place) for one, node in ((a, here), (b, there)) for place in (plain, secret)]
            machines.apply(*map(update, (plain, secret, *peers)), complete=True)

        def check(mtu: int) -> None:
            tell()
            assert here.pings(a, "10.90.1.3")
            assert here.pings(a, "10.90.1.1"), "the gateway has a new MAC"
            wait_until(lambda: here.pings(a, "10.90.2.3"), "an answer on the encrypted network")
            assert f"mtu {mtu} " in here.inside(a, "ip link show eth0")

        def readdress(address: str, mtu: int) -> None:
            here.address = address
            here.sh(f"ip -4 address flush dev eth0; ip address add {address}/24 dev eth0; ip link set eth0 mtu {mtu}")

        tell()
        here.attach(a)
        there.attach(b)
        check(1450)

        readdress("192.0.2.50", 1400)
        here.call("enroll", node_id=here.node_id, address=here.address, port=4789)
        check(1350)

        here.stop()
        readdress("192.0.2.60", 1500)
        here.start()
        here.call("adopt", tasks=[a.id])
        check(1450)
    finally:
        machines.close()
