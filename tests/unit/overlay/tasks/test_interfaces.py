"""Which of a task's interfaces get its default routes."""

import pytest

from flota.overlay.desired.underlay import Underlay
from flota.overlay.tasks import interfaces
from flota.specs.networks.network_options import MTU_OPTION
from tests.unit.overlay.testbed import APP, BACK, INGRESS, INTERNAL, changed, network, task

NARROW_INGRESS = network(9, "ingress", ingress=True, driver={"options": {MTU_OPTION: "1200"}})
LAN = network(7, "lan", ipv6=False, driver={"name": "ipvlan", "options": {"parent": "lan0"}})


def plan(*places):
    return interfaces.plan(
        task("web5", *places), {place.id: place for place in places}, Underlay(-1, "192.0.2.1", 4789, 1500)
    )


@pytest.mark.parametrize(
    ("places", "gateways", "reached"),
    [
        ([APP, INGRESS], [(), ("10.0.9.1", "fd00:9::1")], {4, 6}),
        ([APP, NARROW_INGRESS], [("fd00:1::1",), ("10.0.9.1",)], {4, 6}),
        ([INTERNAL, BACK, APP], [(), ("10.0.2.1",), ("fd00:1::1",)], {4, 6}),
        ([LAN, APP], [("10.0.7.1",), ("fd00:1::1",)], {6}),
        ([INTERNAL], [()], set()),
    ],
)
def test_each_ip_version_leaves_by_the_ingress_network_or_else_the_first_that_can(places, gateways, reached):
    plans = plan(*places)
    assert ([planned.gateways for planned in plans], interfaces.reached_from_outside(plans)) == (gateways, reached)


def test_a_subnet_without_a_gateway_gives_no_default_route():
    networks = {"back": changed(BACK, ipam=[{"subnet": "10.0.2.0/24"}])}
    assert not interfaces.has_uplink(
        interfaces.plan(task("web5", BACK), networks, Underlay(-1, "192.0.2.1", 4789, 1500))
    )


def test_an_ipvlan_interface_works_on_layer_two_as_a_bridge():
    assert dict(plan(LAN)[0].lan.options) == {"IFLA_IPVLAN_MODE": 0, "IFLA_IPVLAN_FLAGS": 0}


@pytest.mark.parametrize("capabilities", [[], ["CAP_NET_ADMIN"]])
def test_a_record_has_what_the_next_worker_needs_and_no_variables(capabilities):
    needed = {"dns": {"nameservers": ["10.0.1.9"]}, "capability_add": capabilities}
    record = interfaces.memory(task("web5", APP, env=["PASSWORD=x"], **needed), [])
    assert record.spec == task("web5", **needed).spec
