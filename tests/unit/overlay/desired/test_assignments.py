"""A model depends only on the current assignments, whatever changes led to them."""

from ipaddress import ip_interface
from random import Random

import pytest

from flota.overlay.desired.assignments import Model
from flota.overlay.desired.underlay import Underlay, gateways, network_mtu, other_subnets, unfragmented_mtu, versions
from flota.specs.networks.network_options import MTU_OPTION
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService, WanNode
from tests.unit.overlay.inputs import Here, a_change
from tests.unit.overlay.testbed import APP, BACK, INGRESS, changed, network, port, service

NAMES = [form.format(name) for name in ("web", "db") for form in ("{}", "tasks.{}", "{}.1", "{}.2", "{}-task")]


def random_item(random):
    pick, number = random.choice, random.randrange(3)
    name, address = pick(["web", "db"]), f"10.0.{number}.{pick('12')}/16"
    shared = {"network_id": "app", "service_name": name, "stack": pick("ab")}
    if pick([True, False]):
        own = {"virtual_ip": pick(["", f"1{address}"]), "ports": [port(1, target_port=pick([80, 81]))]}
        return f"s{number}", NetworkService(service_id=f"s{number}", name_claims={name: pick([1, 2])}, **own, **shared)
    own = {"slot": pick([0, 1, 2]), "hostname": pick(["", "web"]), **pick([{}, {"ready": True}, {"starting": True}])}
    return number, NetworkPeer(
        task_id=f"t{number}", service_id="s0", task_name=f"{name}-task", addresses=[address], **own, **shared
    )


def answers(model):
    table = model.names("app")
    found = [query(name) for name in NAMES for query in (table.lookup, table.host, table.service, table.claims)]
    owners = [
        table.reverse(f"{first}.0.{number}.{host}") for first in (10, 110) for number in range(3) for host in "12"
    ]
    return [None if answer is None else sorted(answer) for answer in found], owners


def test_names_and_affected_networks_follow_any_series_of_changes():
    random, model, items = Random(1), Model(), {"network": APP, "lasting": service("other", APP)}
    model.apply(map(a_change, items.values()), complete=True)
    for step in range(300):
        (key, item), before, revision = random_item(random), dict(items), model.revision
        change, items[key] = a_change(item), item
        if random.random() < 0.4:
            change.action = AssignmentChange.ACTION_REMOVE
            del items[key]
        full = list(map(a_change, items.values()))
        touched = model.apply([change], False) if step % 5 else model.apply(full, True)
        assert (touched, model.revision) == ((set(), revision) if items == before else ({"app"}, revision + 1))
        if step % 2:
            fresh = Model()
            fresh.apply(full, complete=True)
            assert answers(model) == answers(fresh)
    for touched in ({"app"}, set()):
        assert model.apply([AssignmentChange(network=APP, action="ACTION_REMOVE")], complete=True) == touched
    assert model.names("app") is None


def test_only_valid_nodes_are_kept_and_local_networks_are_not_passed_on():
    valid = WanNode(id="a", vtep="192.0.2.1", key={"public_key": b"k" * 32, "port": 51822, "generation": 1})
    model, both = Here(APP, BACK).model, [a_change(valid), a_change(APP)]
    model.local = {"back"}
    for invalid in ({"vtep": ""}, {"key": {}}, {"open_address": "; flush"}):
        assert [model.apply_nodes(changes, False) for changes in (both, both, [])] == [True, False, False]
        assert list(model.assignments()) == both
        assert (model.apply_nodes([a_change(changed(valid, **invalid))], False), model.wan_nodes) == (True, {})
    model.apply_nodes(both, False)
    assert (model.apply_nodes([], True), model.wan_nodes) == (True, {})


@pytest.mark.parametrize(
    ("driver", "address", "underlay_mtu", "expected"),
    [
        ({"name": "bridge"}, "192.0.2.1", 9000, (1500, 1500)),
        ({"name": "macvlan"}, "192.0.2.1", 9000, (1500, 1500)),
        ({"options": {MTU_OPTION: "576"}}, "192.0.2.1", 1500, (576, 576)),
        ({"options": {MTU_OPTION: "575"}}, "192.0.2.1", 1500, (1450, 1450)),
        ({"options": {MTU_OPTION: "1451"}}, "192.0.2.1", 1500, (1450, 1450)),
        ({}, "192.0.2.1", 1300, (1280, 1250)),
        ({}, "2001:db8::1", 1300, (1230, 1230)),
        ({"options": {"encrypted": ""}}, "2001:db8::1", 1360, (1280, 1210)),
    ],
)
def test_a_networks_mtu_fits_the_underlay_and_decides_on_ipv6(driver, address, underlay_mtu, expected):
    inputs = changed(network(1, "app", driver=driver), keeps_ipv6=True), Underlay(-1, address, 4789, underlay_mtu)
    assert (network_mtu(*inputs), unfragmented_mtu(*inputs), 6 in versions(*inputs)) == (*expected, expected[0] >= 1280)


KEY = {"public_key": b"k" * 32, "port": 51820, "generation": 2}


def test_a_peer_loses_only_its_invalid_values():
    valid = ["10.0.1.5/32", "10.0.1.6", "10.0.1.7/255.255.255.0"]
    invalid = ["10.0.1.5/33", "10.0.1.5/٣", "10.0.1.5/x"]
    model = Here(NetworkPeer(network_id="app", addresses=valid + invalid, tunnel_keys=[KEY, {}])).model
    assert list(model.peers("app")) == [NetworkPeer(network_id="app", addresses=valid, tunnel_keys=[KEY])]


def test_the_removal_of_a_node_keeps_the_others():
    model, nodes = Model(), [WanNode(id=name, vtep="192.0.2.1", key=KEY) for name in "ab"]
    model.apply_nodes(map(a_change, nodes), complete=True)
    model.apply_nodes([AssignmentChange(wan_node=nodes[0], action="ACTION_REMOVE")], complete=False)
    assert list(model.wan_nodes) == ["b"]


def test_the_ingress_network_has_no_names():
    assert Here(INGRESS, service("web", INGRESS, 100)).model.names("ingress") is None


@pytest.mark.parametrize(
    ("place", "underlay", "mtu"),
    [
        (APP, {"mtu": 1300}, 1250),
        (changed(APP, keeps_ipv6=True), {"mtu": 1300, "has_ipv6": False}, 1250),
        (BACK, {"mtu": 1500, "wan_mtu": 1400}, 1350),
        (BACK, {"mtu": 1400, "wan_mtu": 1500}, 1350),
        (network(1, "local", ipv6=False, driver={"name": "bridge"}), {"mtu": 1400}, 1400),
    ],
)
def test_a_network_that_need_not_keep_ipv6_has_the_mtu_of_its_narrowest_path(place, underlay, mtu):
    inputs = place, Underlay(-1, "192.0.2.1", 4789, **underlay)
    assert (network_mtu(*inputs), unfragmented_mtu(*inputs), versions(*inputs)) == (mtu, mtu, (4,))


@pytest.mark.parametrize(("address", "wildcard"), [("192.0.2.1", "0.0.0.0"), ("2001:db8::1", "::")])
def test_a_node_behind_nat_binds_the_wildcard_address(address, wildcard):
    assert Underlay(-1, address, 4789, 1500, is_translated=True).source == wildcard


def test_a_task_gets_routes_to_the_other_subnets_of_its_ip_versions():
    wide = changed(APP, ipam=[*APP.ipam, {"subnet": "10.0.2.0/24"}], retired={"in_use": ["10.9.0.0/28"]})
    assert other_subnets(wide, [ip_interface("10.0.1.5/24")]) == [
        ("10.0.2.0/24", "10.0.1.5"),
        ("10.9.0.0/28", "10.0.1.5"),
    ]
    assert other_subnets(wide, [ip_interface("fd00:1::5/64")]) == []
    assert list(map(str, gateways(wide))) == ["10.0.1.1/24", "fd00:1::1/64"]
