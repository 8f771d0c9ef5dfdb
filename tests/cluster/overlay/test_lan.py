"""Macvlan networks: tasks in the machines' LAN, connecting a running task, and cleanup. Needs root.

tests/vm/guest/lan.py covers VLANs and ipvlan, which not every kernel has.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Network
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import Annotations, Driver, IpamConfig, PortConfig
from tests.cluster.overlay.clusters import Running
from tests.cluster.overlay.machines import Machines, network, peer, run, task, update
from tests.cluster.overlay.programs import SERVER

OVERLAY = network(1, "app")


def lan(name: str, subnet: str, driver: str = "macvlan", parent: str = "eth0", **options: str) -> Network:
    """Return a LAN network. Its gateway is the bridge between the machines, which is also the external client."""
    spec = NetworkSpec(annotations=Annotations(name=name), driver=Driver(name=driver), ipv6_enabled=True)
    spec.driver.options.update({"parent": parent} | options)
    ipam = [IpamConfig(subnet=f"{subnet}.0/24", gateway=f"{subnet}.254")]
    if subnet == "192.0.2":
        ipam.append(IpamConfig(subnet="2001:db8::/64", gateway="2001:db8::fe"))
    return Network(id=name.ljust(25, "0"), spec=spec, ipam=ipam)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    made = Machines(tmp_path, 2)
    try:
        yield made
    finally:
        made.close()


def outside_reaches(machines: Machines, address: str) -> bool:
    found = run("ip", "netns", "exec", machines.wire, "sh", "-c", f"busybox ping -c1 -W2 {address} && echo yes || true")
    return "yes" in found


DEVICES = "tail -n +3 /proc/net/dev | cut -d: -f1"


def test_tasks_are_reachable_in_the_lan_and_are_cleaned_up(machines: Machines) -> None:
    here, there = machines.nodes
    house = lan("house", "192.0.2")
    machines.apply(update(house), update(OVERLAY), complete=True)
    before = here.sh(DEVICES)
    first = task("first", "web", 1, (house, "192.0.2.70/24", "2001:db8::70/64"))
    second = task("second", "web", 2, (house, "192.0.2.71/24", "2001:db8::71/64"))
    here.attach(first)
    there.attach(second)
    for address in ("192.0.2.70", "2001:db8::70", "192.0.2.71", "2001:db8::71"):
        assert outside_reaches(machines, address), address
    assert here.pings(first, "192.0.2.71")
    assert here.pings(first, "2001:db8::71")

    # Another task can reuse the address at once, on either machine.
    here.detach(first)
    assert here.sh(DEVICES) == before
    assert not list((here.run_directory / "netns").iterdir())
    for node, name in ((there, "third"), (here, "fourth")):
        successor = task(name, "web", 1, (house, "192.0.2.70/24", "2001:db8::70/64"))
        node.attach(successor)
        assert outside_reaches(machines, "192.0.2.70"), name
        node.detach(successor)


def test_a_published_port_answers_machines_of_the_lan(machines: Machines) -> None:
    """The task sees the client's LAN address, and must not reply directly with the wrong source address."""
    here, there = machines.nodes
    ingress, house = network(0, "ingress", ingress=True, ipv6_enabled=True), lan("house", "192.0.2")
    port = PortConfig(protocol=PortConfig.PROTOCOL_TCP, target_port=80, published_port=8080)
    nodes = [
        NetworkPeer(network_id=ingress.id, task_id=one.node_id, node_id=one.node_id, vtep=one.address)
        for one in machines.nodes
    ]
    web = NetworkService(network_id=ingress.id, service_id="svcweb", service_name="web", ports=[port])
    machines.apply(*map(update, (ingress, house, web, *nodes)), complete=True)
    one = task(
        "one", "web", 1,
        (house, "192.0.2.70/24", "2001:db8::70/64"), (ingress, "10.90.0.11/24", "fd00:90:0::11/64"),
    )  # fmt: skip
    here.attach(one)
    running = Running(machines)
    try:
        running.serve(one, here, SERVER.format(name="web.1", port=80))
        machines.apply(update(peer(one, here, ingress)))
        for node in (here, there):
            for address, client in ((node.address, "192.0.2.254"), (node.ipv6_address, "2001:db8::fe")):
                assert set(running.asked(address, 2)) == {f"web.1 {client}"}, address
        assert set(running.asked("192.0.2.70", 2, port=80)) == {"web.1 192.0.2.254"}
    finally:
        running.close()


def test_tasks_in_the_lan_outlive_the_process_and_are_removed_by_the_next(machines: Machines) -> None:
    [here, _] = machines.nodes
    house = lan("house", "192.0.2")
    machines.apply(update(house), complete=True)
    kept, gone = (task(name, name, 1, (house, f"192.0.2.{at}/24")) for name, at in (("kept", 70), ("gone", 71)))
    here.attach(kept, gone)
    for end in (here.crash, here.stop):
        end()
        assert outside_reaches(machines, "192.0.2.70")
        here.start()
        here.call("adopt", tasks=[kept.id])
        assert outside_reaches(machines, "192.0.2.70")
        assert not outside_reaches(machines, "192.0.2.71")
        assert here.resolve(kept, "kept") != ["timeout"], "its names are served again"
    # Detach before the managers have sent the networks.
    here.detach(kept)
    assert not list((here.run_directory / "netns").iterdir())
    here.apply(update(house), complete=True)
    here.attach(kept)
    assert outside_reaches(machines, "192.0.2.70")
