"""Networks of the swarm keep clear of the nodes' own."""

from ipaddress import ip_network

import pytest

from flota.manager.allocator.addresses import Exhausted
from flota.manager.allocator.networks import Networks
from flota.specs.networks.subnets import Pools
from flota.v1.objects_pb2 import Network


def test_the_last_subnet_of_a_pool_stays_with_a_bridge_that_cannot_move() -> None:
    networks, pool = Networks(), ip_network("10.200.0.0/23")
    networks.choose_from(Pools((pool,)), (), [ip_network("10.200.1.0/24"), ip_network("10.0.0.0/8")])
    assert networks.allocate(Network(id="first")).ipam[0].subnet == "10.200.0.0/24"
    with pytest.raises(Exhausted, match="no free subnet"):
        networks.allocate(Network(id="second"))
