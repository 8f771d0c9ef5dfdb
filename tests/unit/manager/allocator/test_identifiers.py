"""VXLAN ids: new ones avoid Docker's range, and existing networks keep theirs."""

from flota.manager.ipam.networks import Networks
from flota.v1.objects_pb2 import Network
from flota.v1.types_pb2 import IpamConfig

# Docker counts from 4096.
DOCKERS = range(4096, 1 << 20)


def test_new_vxlan_ids_are_unique_and_outside_dockers_range() -> None:
    networks = Networks()
    old = Network(id="old", vni=4097, ipam=[IpamConfig(subnet="10.0.1.0/24", gateway="10.0.1.1")])
    networks.restore(old)
    assert "old" in networks
    given = [networks.allocate(Network(id=f"n{number}")).vni for number in range(3)]
    assert len(set(given)) == 3
    assert not any(vni in DOCKERS for vni in given)
    networks.release("old")
    networks.release("n0")
    later = Networks()
    later.restore(Network(id="n1", vni=given[1], ipam=[IpamConfig(subnet="10.0.2.0/24", gateway="10.0.2.1")]))
    assert later.allocate(Network(id="n4")).vni != given[1]
