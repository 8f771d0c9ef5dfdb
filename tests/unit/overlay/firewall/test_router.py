"""Traffic that is not flota's flows as it does without flota, in the real kernel."""

import json
from contextlib import suppress
from pathlib import Path

import pytest

from flota.overlay.firewall import router
from tests.unit.overlay import namespaces
from tests.unit.overlay.testbed import Host, in_testbed, until

FAR = {4: "198.51.100.2", 6: "2001:db8:1::2"}
SWITCHES = {4: "ipv4.ip_forward", 6: "ipv6.conf.all.forwarding"}
IFF_RUNNING = 0x40


@pytest.fixture(autouse=True)
def sysctl_file(monkeypatch, tmp_path):
    monkeypatch.setattr(router, "_ROOT", tmp_path)
    (tmp_path / "etc/sysctl.d").mkdir(parents=True)
    return tmp_path / "etc/sysctl.d/90-local.conf"


async def plug_in(testbed, node, name, subnet, number=2, options=""):
    host = Host(testbed, name, namespaces.create(testbed.stack))
    host.sysctl("ipv6.conf.default.accept_dad", 0)
    node.ip(f"link add {name} up {options} type veth peer name eth0 netns {host.path}")
    host.ip(f"link set eth0 up; address add {subnet}.{number}/24 dev eth0; route add default via {subnet}.1")
    await until(lambda: node.links()[name].flags & host.links()["eth0"].flags & IFF_RUNNING)
    host.listen()
    return host


async def with_vpn(testbed):
    node = await testbed.machine()
    far = await plug_in(testbed, node, "vpn", "198.51.100")
    node.ip("address add 198.51.100.1/24 dev vpn; address add 2001:db8:1::1/64 dev vpn")
    far.ip(f"address add {FAR[6]}/64 dev eth0; route add ::/0 via 2001:db8:1::1")
    testbed.outside.ip(f"route add {FAR[4]} via {node.address}; route add {FAR[6]} via 2001:db8::1")
    return node


def started(node):
    made = router.Router(node.directory)
    made.forward(4)
    made.forward(6)
    made.repair(node.links())
    return made


def settings():
    files = Path("/proc/sys/net").glob("ipv?/conf/*/*")
    return {str(file): file.read_text() for file in files if file.name != "stable_secret"}


@in_testbed
async def test_a_bridge_switches_frames_but_does_not_route_between_its_subnets(testbed):
    node = await testbed.machine()
    node.ip("link add br0 up type bridge; address add 198.51.100.1/24 dev br0; address add 203.0.113.1/24 dev br0")
    with suppress(FileNotFoundError):
        node.sysctl("bridge.bridge-nf-call-iptables", 1)
    guest = await plug_in(testbed, node, "first", "198.51.100", 2, "master br0")
    await plug_in(testbed, node, "second", "198.51.100", 3, "master br0")
    await plug_in(testbed, node, "third", "203.0.113", 2, "master br0")
    await until(lambda: node.links()["br0"].flags & IFF_RUNNING)
    started(node)
    assert guest.reaches("198.51.100.3") == "second"
    assert guest.is_dropped("203.0.113.2")


@in_testbed
async def test_interfaces_that_forwarded_keep_forwarding_and_all_settings_return(testbed):
    node = await with_vpn(testbed)
    for name in ("lan0", "vpn"):
        node.sysctl(f"ipv4.conf.{name}.forwarding", 1)
    before = settings()
    started(node)
    assert testbed.outside.reaches(FAR[4]) == "vpn"
    assert testbed.outside.is_dropped(FAR[6])
    node.ip("link add later type bridge")
    router.Router(node.directory).end()
    assert node.sysctl("ipv4.conf.later.forwarding") == "0"
    node.ip("link delete later")
    assert (settings(), node.nft("list tables")) == (before, "")


@pytest.mark.parametrize(
    ("version", "lines"),
    [
        # A write of the kernel's switch counts.
        (4, ""),
        (6, ""),
        # So do new lines in sysctl.d, also if applying them changes no value.
        (4, "net.ipv4.conf.lan0.forwarding = 1\nnet.ipv4.conf.vpn.forwarding = 1"),
        (6, "net.ipv6.conf.all.forwarding = 1"),
    ],
)
@in_testbed
async def test_forwarding_that_is_configured_later_works_and_outlasts_flota(testbed, sysctl_file, version, lines):
    node = await with_vpn(testbed)
    running = started(node)
    assert testbed.outside.is_dropped(FAR[version])
    if lines:
        sysctl_file.write_text(lines)
    else:
        node.sysctl(SWITCHES[version], 1)
    running.repair(node.links())
    assert testbed.outside.reaches(FAR[version]) == "vpn"
    assert testbed.outside.is_dropped(FAR[6 if version == 4 else 4])
    running.end()
    assert (testbed.outside.reaches(FAR[version]), node.nft("list tables")) == ("vpn", "")


@in_testbed
async def test_forwarding_that_release_0_6_0_enabled_is_not_taken_for_the_administrators(testbed):
    node = await with_vpn(testbed)
    for switch in SWITCHES.values():
        node.sysctl(switch, 1)
    node.directory.mkdir(exist_ok=True)
    links = list(node.links())
    (node.directory / "forwarding").write_text(json.dumps({"versions": [4, 6], "outside": links, "before": links}))
    running = started(node)
    assert all(map(testbed.outside.is_dropped, FAR.values()))
    running.end()
    assert [node.sysctl(switch) for switch in SWITCHES.values()] == ["0", "0"]


@pytest.mark.parametrize("appears_later", [False, True])
@in_testbed
async def test_an_interface_routes_until_the_administrator_turns_its_forwarding_off(testbed, appears_later):
    node = await testbed.machine()
    node.sysctl("ipv4.conf.lan0.forwarding", 1)
    if appears_later:
        started(node)
    await plug_in(testbed, node, "vpn", "198.51.100")
    node.ip("address add 198.51.100.1/24 dev vpn")
    testbed.outside.ip(f"route add {FAR[4]} via {node.address}")
    if not appears_later:
        node.sysctl("ipv4.conf.vpn.forwarding", 1)
    running = started(node)
    assert testbed.outside.reaches(FAR[4]) == "vpn"
    node.sysctl("ipv4.conf.vpn.forwarding", 0)
    running.repair(node.links())
    assert testbed.outside.is_dropped(FAR[4])
    router.Router(node.directory).end()
    assert [node.sysctl(f"ipv4.conf.{name}.forwarding") for name in ("lan0", "vpn")] == ["1", "0"]
