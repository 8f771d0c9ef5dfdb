"""Swarm subnets avoid the subnets of the nodes' local bridges."""

from ipaddress import ip_network

import pytest

from flota.manager.ipam.addresses import Exhausted
from flota.manager.ipam.networks import Networks
from flota.specs.networks.subnets import Pools
from flota.v1.objects_pb2 import Network


def test_a_bridges_subnet_is_not_allocated_even_if_the_pool_is_exhausted() -> None:
    networks, pool = Networks(), ip_network("10.200.0.0/23")
    networks.choose_from(Pools((pool,)), (), [ip_network("10.200.1.0/24"), ip_network("10.0.0.0/8")])
    assert networks.allocate(Network(id="first")).ipam[0].subnet == "10.200.0.0/24"
    with pytest.raises(Exhausted, match="no free subnet"):
        networks.allocate(Network(id="second"))


def test_a_growing_network_avoids_a_bridges_subnet() -> None:
    networks = Networks()
    networks.choose_from(Pools((ip_network("10.200.0.0/16"),)), (), [ip_network("10.200.3.0/24")])
    network = networks.allocate(Network(id="first"))
    for _ in range(2):
        networks.restore(network := networks.grow(network))
    assert [one.subnet for one in network.ipam] == ["10.200.0.0/24", "10.200.1.0/24", "10.200.4.0/23"]
