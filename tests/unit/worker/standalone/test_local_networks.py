"""Node-local networks of any driver, and the addresses that their containers get."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from flota.overlay.desired.underlay import Underlay
from flota.overlay.tasks.interfaces import plan, reached_from_outside
from flota.rpc.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from flota.v1.objects_pb2 import Network, Task
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import IpamConfig
from flota.worker.standalone.addresses import choose
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.network_attachments import NetworkAttachments
from tests.unit.worker.overlay import Overlay

SUBNET = IpamConfig(
    subnet="192.168.1.0/24", gateway="192.168.1.1", range="192.168.1.64/30", reserved={"printer": "192.168.1.65"}
)
SUBNET_IPV6 = IpamConfig(subnet="2001:db8::/64")


async def _nobody(*_: object) -> str:
    raise AssertionError("no manager is asked")


@pytest.fixture
def networks(tmp_path: Path) -> Bridges:
    made = Bridges(tmp_path, Overlay(), NetworkAttachments(_nobody, lambda task_id, status: None))
    made.start()
    return made


def lan(driver: str = "macvlan", *ipam: IpamConfig, **options: str) -> NetworkSpec:
    spec = NetworkSpec(ipam=ipam or [SUBNET], ipv6_enabled=len(ipam) > 1)
    spec.annotations.name, spec.driver.name = "lan", driver
    spec.driver.options.update({"parent": "eth0"} | options)
    return spec


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
async def test_a_node_can_have_a_local_macvlan_or_ipvlan_network(
    networks: Bridges, driver: str, tmp_path: Path
) -> None:
    made = await networks.create(lan(driver, SUBNET, SUBNET_IPV6))
    assert made.local
    assert [one.gateway for one in made.ipam] == ["192.168.1.1", "2001:db8::1"]
    assert list(choose(made, (), set())) == ["192.168.1.64/24", "2001:db8::2/64"]
    assert made in networks.all()
    task = Task(id="c1")
    task.networks.add(network_id=made.id, addresses=choose(made, (), set()))
    [interface] = plan(task, {made.id: made}, Underlay(0, "192.0.2.1", 4789, 1500))
    assert interface.gateways == ("192.168.1.1", "2001:db8::1")
    assert reached_from_outside([interface]) == frozenset(), "its node does not reach it, so it publishes no ports"


async def test_invalid_or_overlapping_macvlan_networks_are_refused(networks: Bridges) -> None:
    with pytest.raises(InvalidArgument, match="a macvlan network needs the option parent"):
        await networks.create(NetworkSpec(driver={"name": "macvlan"}, annotations={"name": "lan"}, ipam=[SUBNET]))
    with pytest.raises(InvalidArgument, match="invalid network option macvlan_mode 'passthru'"):
        await networks.create(lan(macvlan_mode="passthru"))
    await networks.create(lan())
    other = lan()
    other.annotations.name = "other"
    with pytest.raises(InvalidArgument, match="it overlaps another network of this node"):
        await networks.create(other)


def test_an_address_is_assigned_only_once() -> None:
    made = Network(ipam=[SUBNET, SUBNET_IPV6])
    made.spec.annotations.name = "lan"
    taken = {ip_address("192.168.1.64"), ip_address("2001:db8::1")}
    assert list(choose(made, (), taken)) == ["192.168.1.66/24", "2001:db8::2/64"], "not the printer's"
    assert list(choose(made, ["192.168.1.9", "2001:db8::9"], taken)) == ["192.168.1.9/24", "2001:db8::9/64"]
    for address in ("192.168.1.64", "192.168.1.65", "192.168.1.1"):
        with pytest.raises(FailedPrecondition, match=r"^Address already in use$"):
            list(choose(made, [address], taken))
    said = r"^Invalid address 10\.0\.0\.1: It does not belong to any of this network's subnets \(192\.168\.1\.0/24 2001"
    with pytest.raises(InvalidArgument, match=said):
        list(choose(made, ["10.0.0.1"], taken))
    taken |= {ip_address(f"192.168.1.{number}") for number in (66, 67)}
    with pytest.raises(ResourceExhausted, match=r"^no available IPv4 addresses on this network: lan$"):
        list(choose(made, (), taken))


async def test_the_name_of_a_bridge_network_is_limited(networks: Bridges) -> None:
    with pytest.raises(InvalidArgument, match="at most 255 characters"):
        await networks.create(NetworkSpec(driver={"name": "bridge"}, annotations={"name": "n" * 256}))
    await networks.create(NetworkSpec(driver={"name": "bridge"}, annotations={"name": "n" * 255}, ipam=[SUBNET]))
