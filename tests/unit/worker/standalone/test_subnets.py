"""The subnets of node-local networks."""

from ipaddress import ip_network

import pytest

from flota.rpc.errors import InvalidArgument, ResourceExhausted
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import IpamConfig
from flota.worker.standalone.subnets import PREDEFINED, choose, for_predefined


def test_each_ip_version_gets_a_free_subnet() -> None:
    four, six = choose(NetworkSpec(ipv6_enabled=True), ["172.17.0.0/16", "fd00::/64"])
    assert (four.subnet, four.gateway) == ("172.18.0.0/16", "172.18.0.1")
    assert ip_network(six.subnet).overlaps(ip_network("fd00::/8"))
    assert ip_network(six.subnet).prefixlen == 64


@pytest.mark.parametrize(
    ("ipam", "words"),
    [
        ([IpamConfig(subnet="fd00:1::/64")], "--ipv6"),
        ([IpamConfig(subnet="10.1.0.0/24"), IpamConfig(subnet="10.2.0.0/24")], "one subnet of each"),
        ([IpamConfig(subnet="10.1.0.0/24", gateway="10.2.0.1")], "gateway"),
        ([IpamConfig(subnet="10.1.0.0/24", range="10.1.0.0/16")], "IP range"),
        ([IpamConfig(subnet="172.17.1.0/24")], "overlaps"),
        ([IpamConfig(gateway="10.2.0.1")], "needs a subnet"),
    ],
)
def test_invalid_ipam_configurations_are_refused(ipam: list[IpamConfig], words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        choose(NetworkSpec(ipam=ipam), ["172.17.0.0/16"])


def test_chosen_subnets_avoid_the_routes_of_the_node() -> None:
    assert choose(NetworkSpec(), ["172.17.0.0/16"], ["172.18.4.0/24"])[0].subnet == "172.19.0.0/16"
    assert choose(NetworkSpec(), [], ["172.16.0.0/12", "192.168.0.0/16"])[0].subnet == "10.255.0.0/20"
    assert for_predefined(PREDEFINED, [], ["10.0.0.0/8"]) == PREDEFINED
    assert for_predefined(PREDEFINED, ["172.18.0.0/16"], ["172.17.0.5"]).subnet == "172.19.0.0/16"


def test_subnets_come_from_the_managers_offer() -> None:
    offered = ["10.200.255.0/24", "10.200.254.0/24", "10.200.253.0/24"]
    moved = for_predefined(PREDEFINED, [PREDEFINED.subnet], [], offered)
    assert (moved.subnet, moved.gateway) == ("10.200.255.0/24", "10.200.255.1")
    assert for_predefined(moved, [moved.subnet], [], offered[::-1]) == moved
    assert choose(NetworkSpec(), [moved.subnet], ["10.200.254.7"], offered)[0].subnet == "10.200.253.0/24"
    with pytest.raises(ResourceExhausted, match="--subnet"):
        choose(NetworkSpec(), offered, [], offered)


def test_the_default_bridge_leaves_the_pool_if_the_pool_is_routed_or_full() -> None:
    offered, inside = ["10.200.255.0/24"], IpamConfig(subnet="10.200.255.0/24", gateway="10.200.255.1")
    assert for_predefined(PREDEFINED, [], ["10.200.0.0/16"], offered) == PREDEFINED
    assert for_predefined(inside, [inside.subnet], ["10.200.0.0/16"], offered) == PREDEFINED
    assert for_predefined(PREDEFINED, [PREDEFINED.subnet, *offered], [], offered) == PREDEFINED
