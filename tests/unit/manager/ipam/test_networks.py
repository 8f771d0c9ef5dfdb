"""The choice of subnets when a network is created, grows or is renumbered."""

from ipaddress import ip_network

import pytest

from flota.manager.allocator.retired_subnets import with_retired_in_use
from flota.manager.ipam.addresses import Taken
from flota.manager.ipam.networks import Full, Networks
from flota.manager.store import LocalProposer, Store
from flota.specs.networks.subnets import Pools
from flota.v1.objects_pb2 import Network, Service


def requesting(*subnets, id="app", **spec):
    return Network(id=id, spec={"ipam": [{"subnet": subnet} for subnet in subnets], **spec})


def subnets_of(configs):
    return [config.subnet for config in configs]


@pytest.mark.parametrize(
    ("routes", "bridges", "expected"),
    [
        (["10.8.0.0/16"], [], "10.9.0.0/24"),
        (["10.0.0.0/8", "10.8.0.0/24"], [], "10.8.1.0/24"),
        ([], ["10.8.0.0/24"], "10.8.1.0/24"),
        ([], ["10.8.0.0/15"], "10.8.0.0/24"),
    ],
)
def test_a_subnet_avoids_what_it_can(routes, bridges, expected):
    networks = Networks()
    pools = Pools((ip_network("10.8.0.0/16"), ip_network("10.9.0.0/16")), 24)
    networks.choose_from(pools, map(ip_network, routes), map(ip_network, bridges))
    assert subnets_of(networks.allocate(requesting()).ipam) == [expected]


def test_a_requested_gateway_and_ipv6_subnet_are_kept():
    network = requesting("10.9.0.0/24", "fd00:1::/64", ipv6_enabled=True)
    network.spec.ipam[0].gateway = "10.9.0.254"
    assert [config.gateway for config in Networks().allocate(network).ipam] == ["10.9.0.254", "fd00:1::1"]


def test_an_automatic_ipv6_subnet_avoids_a_requested_one():
    automatic = requesting(ipv6_enabled=True)
    preferred = Networks().allocate(automatic).ipam[1].subnet
    networks = Networks()
    networks.allocate(requesting(preferred, id="other"))
    assert networks.allocate(automatic).ipam[1].subnet != preferred


def test_a_network_stops_growing_at_the_largest_size():
    networks = Networks(["10.8.0.0/14"], 17)
    grown = networks.grow(networks.allocate(requesting()))
    networks.restore(grown)
    assert networks.grow(grown) is None


def test_a_network_grows_by_less_if_it_cannot_double():
    networks = Networks(["10.9.0.0/23"], 24)
    assert networks.grow(networks.allocate(requesting("10.8.0.0/21"))).ipam[1].subnet == "10.9.0.0/23"


def test_a_taken_address_is_not_mistaken_for_a_full_network():
    networks = Networks()
    networks.allocate(requesting("10.9.0.0/30"))
    assert networks.give("app", ["10.9.0.2"]) == ["10.9.0.2/30"]
    with pytest.raises(Taken):
        networks.give("app", ["10.9.0.2"])
    with pytest.raises(Full):
        networks.give("app")


@pytest.mark.parametrize("requested", [[], ["10.7.0.0/24"]])
def test_renumbering_replaces_only_ipv4_subnets_and_reserves_the_former_ones(requested):
    networks = Networks(["10.9.0.0/16"])
    moved = networks.renumber(networks.allocate(requesting("10.8.0.0/24", "fd00:1::/64")), *requested)
    assert subnets_of(moved.ipam) == [*(requested or ["10.9.0.0/24"]), "fd00:1::/64"]
    assert subnets_of(moved.spec.ipam) == [*requested, "fd00:1::/64"]
    assert moved.retired.subnets == ["10.8.0.0/24"]
    moved.renumbering = 1
    networks.restore(moved)
    with pytest.raises(Taken, match="overlaps"):
        networks.allocate(requesting("10.8.0.0/25", id="other"))


async def test_retired_subnets_stay_while_tasks_have_or_can_get_their_addresses():
    store = Store()
    LocalProposer(store)
    web = Service(id="web", spec={"task": {"networks": [{"target": "app"}]}})
    web.endpoint.virtual_ips.add(network_id="other", address="10.8.0.9/24")
    await store.update(lambda tx: tx.create(web))
    former = {"subnets": ["10.8.0.0/24"], "virtual_ips": {"10.8.0.2": "web", "10.8.0.4": "removed"}}

    def in_use(address, is_final):
        network = Network(id="app", retired=former)
        return with_retired_in_use(network, [address], store, is_final=is_final).retired.in_use

    assert in_use("10.8.0.7/24", is_final=True) == ["10.8.0.2/32", "10.8.0.7/32"]
    assert in_use("10.9.0.7/24", is_final=False) == ["10.8.0.2/32"]
    assert in_use("10.9.0.7/24", is_final=True) == []


def test_the_next_leader_does_not_reuse_a_vxlan_id():
    stored, networks = Networks().allocate(requesting()), Networks()
    networks.restore(stored)
    assert networks.allocate(requesting(id="other")).vni != stored.vni
