"""A node's desired network state, computed from the model and the local tasks."""

import pytest

from flota.overlay.desired.published_ports import Target
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from flota.v1.objects_pb2 import Network
from flota.v1.types_pb2 import PortConfig
from tests.unit.overlay.inputs import Here, a_network, a_peer, a_task


def test_the_networks_of_local_tasks_and_the_ingress_network_are_in_use() -> None:
    here = Here(a_network("app"), a_network("other"), a_network("mesh", ingress=True))
    assert here.wanted.in_use() == {"mesh"}
    here.tasks["t1"] = a_task("t1", app="10.0.1.5/24")
    assert here.wanted.in_use() == {"app", "mesh"}
    del here.tasks["t1"]
    here.model.apply([AssignmentChange(action=AssignmentChange.ACTION_REMOVE, network=Network(id="mesh"))], False)
    assert here.wanted.in_use() == set()


def test_forwarding_entries_point_to_remote_tasks_and_on_ingress_to_nodes() -> None:
    here = Here(
        a_network("app"), a_network("mesh", ingress=True),
        a_peer("app", "t1", 1, "10.0.1.5/24"), a_peer("app", "t2", 2, "10.0.1.6/24"),
        a_peer("mesh", "t2", 2, "10.0.0.6/24"), a_peer("mesh", "n3", 3),
    )  # fmt: skip
    app = here.wanted.forwarding("app")
    assert app.neighbours == {"10.0.1.6": "02:42:0a:00:01:06"}
    assert app.endpoints == {"02:42:0a:00:01:06": "192.0.2.2", "02:66:c0:00:02:02": "192.0.2.2"}
    assert not app.entries
    mesh = here.wanted.forwarding("mesh")
    assert mesh.neighbours["10.0.0.6"] == "02:66:c0:00:02:02", "its node, which routes"
    assert mesh.entries == {"02:66:c0:00:02:02", "02:66:c0:00:02:03"}, "also a node without a task"
    assert here.wanted.forwarding("unknown").neighbours == {}


def test_forwarding_entries_are_cached_until_a_change() -> None:
    here = Here(a_network("app"), a_peer("app", "t2", 2, "10.0.1.6/24"))
    before = here.wanted.forwarding("app")
    assert here.wanted.forwarding("app") is before
    here.told(a_peer("app", "t3", 3, "10.0.1.7/24"))
    assert here.wanted.forwarding("app").neighbours.keys() == {"10.0.1.6", "10.0.1.7"}


@pytest.mark.parametrize("ipv6", [True, False])
def test_neighbours_use_the_ip_versions_that_network_and_kernel_support(ipv6: bool) -> None:
    peer = a_peer("mesh", "t2", 2, "10.0.0.6/24")
    peer.addresses.append("fd00::6/64")
    here = Here(a_network("mesh", ingress=True, ipv6=True), peer, ipv6=ipv6)
    found = {":" in address for address in here.wanted.forwarding("mesh").neighbours}
    assert found == ({False, True} if ipv6 else {False})


def test_an_encrypted_network_forwards_nothing_until_the_peers_key_is_known() -> None:
    here = Here(a_network("app", encrypted=True), a_peer("app", "t2", 2, "10.0.1.6/24"))
    assert not here.wanted.forwarding("app").endpoints
    with_key = a_peer("app", "t2", 2, "10.0.1.6/24")
    with_key.tunnel_keys.add(public_key=b"k" * 32, generation=1, port=51821)
    here.told(with_key)
    [end] = set(here.wanted.forwarding("app").endpoints.values())
    assert end.startswith("fd7a:f107:"), "within the tunnel"


def test_virtual_ips_of_several_networks_map_to_their_ready_tasks() -> None:
    here = Here(
        a_network("a"), a_network("b"),
        NetworkService(network_id="a", service_id="web", virtual_ip="10.0.1.2/24"),
        NetworkService(network_id="b", service_id="web", virtual_ip="10.0.2.2/24"),
        a_peer("a", "t1", 1, "10.0.1.5/24"), a_peer("a", "t2", 2, "10.0.1.6/24", ready=False),
        a_peer("b", "t3", 2, "10.0.2.7/24"),
    )  # fmt: skip
    balances = here.wanted.balances(["a", "b"])
    assert here.wanted.balance_of("t1", ["a"], balances) == {"10.0.1.2": ("10.0.1.5",)}
    assert here.wanted.balance_of("t1", ["a", "b"], balances) == {"10.0.1.2": ("10.0.1.5",), "10.0.2.2": ("10.0.2.7",)}


def test_only_the_ingress_network_publishes_ports() -> None:
    ports = [PortConfig(target_port=80, published_port=8080)]
    services = [NetworkService(network_id=on, service_id="web", ports=ports) for on in ("app", "mesh")]
    here = Here(a_network("app"), a_network("mesh", ingress=True), *services, a_peer("mesh", "t2", 2, "10.0.0.6/24"))
    assert here.wanted.mesh() == {"mesh": {("tcp", 8080): Target(("10.0.0.6",), 80)}}


def test_living_has_the_addresses_of_local_tasks_and_of_peers_on_their_networks() -> None:
    here = Here(
        a_network("app"), a_network("other"),
        a_peer("app", "t2", 2, "10.0.1.6/24", "fd00::6/64", ready=False), a_peer("other", "t3", 3, "10.0.2.7/24"),
    )  # fmt: skip
    here.tasks["t1"] = a_task("t1", app="10.0.1.5/24")
    assert here.wanted.living("app").keys() == {"10.0.1.5", "10.0.1.6", "fd00::6"}, "stopping ones too"


def test_a_peers_invalid_addresses_and_keys_are_dropped() -> None:
    bad = a_peer("app", "bad", 2, "10.0.1.9/24", "nonsense")
    bad.vtep = "fe80::1%1]:51820\nAllowedIPs = ::/0"
    bad.tunnel_keys.add(public_key=b"short", port=1)
    here = Here(a_network("app"), bad, a_peer("app", "good", 3, "10.0.1.8/24"))
    assert list(here.wanted.forwarding("app").neighbours) == ["10.0.1.8"]
    (known,) = (peer for peer in here.model.peers("app") if peer.task_id == "bad")
    assert (known.vtep, list(known.addresses), list(known.tunnel_keys)) == ("", ["10.0.1.9/24"], [])
    # The invalid peer can still be removed.
    here.model.apply([AssignmentChange(action=AssignmentChange.ACTION_REMOVE, peer=bad)], complete=False)
    assert [peer.task_id for peer in here.model.peers("app")] == ["good"]


def test_a_full_assignment_keeps_the_peers_of_local_networks() -> None:
    container = a_peer("bridge", "c1", 1, "172.18.0.2/16")
    model = Here(a_network("bridge"), container, a_network("app"), a_peer("app", "t2", 2, "10.0.1.6/24")).model
    model.local = {"bridge"}
    assert model.apply([], complete=True) == {"app"}
    assert list(model.peers("bridge")) == [container]
