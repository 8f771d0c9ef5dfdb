"""The node's own rules and settings beside those of other programs, in the real kernel."""

import asyncio
import re
from types import SimpleNamespace

import pytest

from flota.base import conditions
from flota.overlay.firewall import foreign_firewalls, nat_hooks, router
from flota.overlay.firewall.dropping_chains import dropping_chains
from flota.overlay.firewall.node_table import node_rules
from flota.overlay.firewall.rules import PRECEDE_DOCKER
from flota.overlay.kernel import libnftables
from flota.specs.networks.node_reach import tunnel_address_of
from tests.unit.overlay.testbed import (
    INTERNAL,
    REFUSED,
    in_testbed,
    task,
    until,
)


def elements(node, name, table="flota"):
    listed = node.nft(f"list set inet {table} {name}").partition("elements = {")[2]
    return set(re.findall(r"[\w.:]+", listed))


@in_testbed
async def test_vxlan_is_admitted_from_current_and_recent_peers_only(testbed):
    node = await testbed.node(INTERNAL)
    vteps = "240.0.0.7", "192.0.2.9", "240.0.0.8", tunnel_address_of("n3")
    peers = [
        node.peers(task(f"far1{n}", INTERNAL), node_id=f"n{n}" if n == 3 else "far", vtep=vtep)[0]
        for n, vtep in enumerate(vteps)
    ]
    await testbed.assign(peers[1])
    await node.overlay.attach(task("web5", INTERNAL))
    assert (elements(node, "peers"), elements(node, "identifiers")) == ({vteps[1]}, {hex(INTERNAL.vni)})
    assert "checksums" not in node.nft("list chains")
    await testbed.assign(peers[0])
    await testbed.assign(*peers[2:])
    assert (elements(node, "peers"), elements(node, "lookalikes")) == (set(vteps), {"240.0.0.7", "240.0.0.8"})
    assert "checksums" in node.nft("list chains")
    await node.stop()
    await node.start("web5")
    await asyncio.sleep(1)
    assert elements(node, "lookalikes") == {"240.0.0.7", "240.0.0.8"}
    await testbed.remove(*peers[1:])
    await node.sync()
    assert elements(node, "lookalikes") == {"240.0.0.7"}
    await asyncio.sleep(25)
    assert elements(node, "peers") == {"240.0.0.7"}


@in_testbed
async def test_forwarding_never_joins_the_machines_networks_and_ends_unless_another_program_needs_it(
    testbed, monkeypatch, tmp_path
):
    node = await testbed.machine()
    monkeypatch.setattr(router, "_INTERFACES", tmp_path)
    for file, text in {"card/device": "", "bond/uevent": "DEVTYPE=bond", "docker0/uevent": "DEVTYPE=bridge"}.items():
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(text)
    node.ip("link add card type veth peer name unused")
    node.sysctl("ipv6.conf.unused.accept_ra", 0)
    first = router.Router(node.directory)
    first.forward(4)
    assert (elements(node, "outside", "flota-gate"), node.sysctl("ipv6.conf.lan0.accept_ra")) == ({"lan0", "card"}, "1")
    node.ip("link add docker0 type bridge; link add fl-app type bridge")
    first.forward(6)
    assert [node.sysctl(f"ipv6.conf.{name}.accept_ra") for name in ("lan0", "default", "unused", "all")] == [
        "2",
        "2",
        "0",
        "1",
    ]
    node.ip("link add bond type bridge")
    first.repair(node.links())
    assert elements(node, "outside", "flota-gate") == {"lan0", "card", "bond"}
    node.ip("address add 2001:db8:1::1/64 dev docker0")
    router.Router(node.directory).end()
    assert node.sysctl("ipv6.conf.all.forwarding") == "1"
    node.ip("link delete docker0")
    first.end()
    first.repair(node.links())
    first.repair_rules()
    assert (
        node.sysctl("ipv4.conf.lan0.forwarding"),
        node.sysctl("ipv6.conf.all.forwarding"),
        node.nft("list tables"),
    ) == (
        "0",
        "0",
        "",
    )

    node.sysctl("ipv4.ip_forward", 1)
    second = router.Router(node.directory)
    second.forward(4)
    second.repair(node.links())
    second.repair_rules()
    assert node.nft("list tables") == ""
    second.end()
    assert node.sysctl("ipv4.ip_forward") == "1"


# Maps the rules of a forward chain to whether they block all clients from reaching tasks.
CHAINS = {
    "policy drop": True,
    "policy drop; ct state established,related accept; iifname docker0 accept; oifname docker0 accept": True,
    "policy drop; ip protocol icmp accept; jump nothing": True,
    "policy drop; icmp type echo-request accept; iifname != eth0 accept": True,
    "policy drop; ct state vmap { established : accept, invalid : drop }": True,
    "policy drop; iifname { eth1, eth2 } accept; goto nothing; accept": True,
    "iifname eth0 ct state new counter reject": True,
    'oifname "fl-*" drop': True,
    "jump nothing; drop": True,
    "goto nothing; drop": False,
    "ct state invalid drop; ip saddr 192.0.2.1 drop; limit rate over 100/second drop": False,
    'policy drop; oifname "fl-*" accept': False,
    'policy drop; oifname "fl-app" accept': False,
    "policy drop; iifname @names accept": False,
    "policy drop; iifname vmap @verdicts": False,
    "policy drop; meta protocol ip accept": False,
    "policy drop; ct status dnat accept": False,
    "policy drop; iifname { eth0, eth1 } tcp dport 8080 accept": False,
    "policy drop; iifname != wg0 accept": False,
    "policy drop; jump everything": False,
    "policy drop; jump nothing; accept": False,
    "policy drop; iifname vmap { eth0 : jump everything }": False,
    "tcp dport 8080 return; drop": False,
}


@in_testbed
async def test_only_a_firewall_that_admits_no_client_is_found(testbed):
    chains = [f"chain c{n} {{ type filter hook forward priority 0; {rules}; }}" for n, rules in enumerate(CHAINS)]
    shared = "set names { type ifname; }; map verdicts { type ifname : verdict; }; chain nothing { }"
    libnftables.load(f"table inet mine {{ {shared}; chain everything {{ accept; }}; {'; '.join(chains)}; }}")
    found = set(dropping_chains(libnftables.listed("table inet mine"), "eth0"))
    assert {rules: f"inet mine c{n}" in found for n, rules in enumerate(CHAINS)} == CHAINS


@in_testbed
async def test_known_firewalls_get_exceptions_while_there_are_networks_and_others_are_reported(testbed, monkeypatch):
    listing, changes, error = "-P FORWARD DROP\n-P INPUT DROP\n-P OUTPUT ACCEPT\n", [], "locked"

    def run(command, input, timeout):
        if command[1] == "-S":
            return SimpleNamespace(code=0, output=listing)
        changes.append(f"{' '.join(command)} {input}")
        return SimpleNamespace(code=len(error), output="", last_error=error)

    monkeypatch.setattr(foreign_firewalls.blocking_programs, "run", run)
    node = await testbed.node(INTERNAL)
    for chain in ("ip filter FORWARD", "inet firewalld filter_FORWARD_ZONES", "ip6 six forward", "inet mine forward"):
        node.nft(f"add table {chain.rpartition(' ')[0]}; add chain {chain} {{ type filter hook forward priority 0; }}")
        node.nft(f"add rule {chain} iifname lan0 drop")
    web = await node.run(task("web5", INTERNAL))
    await asyncio.sleep(17)
    assert re.match("iptables-nft-restore .*-I FORWARD 1 -j FLOTA-FORWARD", changes[0], re.DOTALL)
    assert set(changes) == {changes[0], "firewall-cmd --zone=trusted --add-interface=fl-+ "}
    node.nft("add table inet trigger")
    await asyncio.sleep(1)
    failing = {f"its firewall exceptions with {program}" for program in ("iptables-nft-restore", "firewall-cmd")}
    assert {condition.subject for condition in conditions.listed()} == {"inet mine forward", *failing}
    error = ""
    node.nft("delete table inet mine")
    await asyncio.sleep(1)
    assert not conditions.listed()

    listing += "-N FLOTA-FORWARD\n-A FORWARD -j FLOTA-FORWARD\n"
    node.nft('add rule inet firewalld filter_FORWARD_ZONES iifname "fl-*" accept')
    changes.clear()
    await asyncio.sleep(1)
    assert "firewall-cmd" not in str(changes)
    node.ip("link add fl-wg_test type bridge")
    node.nft("delete table inet trigger")
    await asyncio.sleep(1)
    assert "-A FLOTA-INPUT -i fl-wg_+ -p udp -m udp --dport 4789" in changes[-1]
    node.ip("link delete fl-wg_test")
    await node.detach(web)
    assert "-X FLOTA-FORWARD" in changes[-2]
    assert "--remove-interface" in changes[-1]
    testbed.failures.clear()


@in_testbed
async def test_connections_stay_translated_after_a_flush_of_the_ruleset(testbed):
    node = await testbed.machine()
    node.listen()
    owner = nat_hooks.hold(has_ipv6=True)
    node.nft("table inet t { chain c { type nat hook output priority 0; tcp dport 1 redirect to :80; }; }")
    connections = [node.connect(address, 1) for address in ("127.0.0.1", "::1")]
    node.nft("flush ruleset")
    for connection in connections:
        connection.client.send(b"x")
        assert connection.accepted.recv(1) == b"x"
    owner.close()


@in_testbed
async def test_published_ports_are_translated_before_those_of_a_docker_that_starts_later(testbed):
    node = await testbed.machine()
    node.listen()
    node.ip("address add 198.51.100.1/32 dev lo")
    for loaded in (node_rules(4789) + PRECEDE_DOCKER, node_rules(4789)):
        node.nft(loaded)
    node.nft("add element inet flota local { tcp . 8080 . 198.51.100.1 : 198.51.100.1 . 80 }")
    docker = "type nat hook output priority -100; tcp dport 8080 redirect to :1; tcp dport 8081 redirect to :80"
    node.nft(f"table ip docker {{ chain output {{ {docker}; }}; }}")
    assert node.connect("198.51.100.1", 8080).accepted
    assert node.connect("198.51.100.1", 8081).accepted


@pytest.mark.parametrize(
    ("tool", "trace"),
    [("ip", "link add docker0 type bridge"), ("nft", "table ip nat { chain DOCKER { }; }")],
    ids=["bridge", "chain"],
)
@in_testbed
async def test_a_later_redirect_wins_over_a_published_port_unless_docker_is_there(testbed, tool, trace):
    node = await testbed.node(INTERNAL)
    await node.overlay.attach(task("web5", INTERNAL))
    node.listen(81)
    node.ip("address add 198.51.100.1/32 dev lo")
    node.nft("add element inet flota local { tcp . 8080 . 198.51.100.1 : 198.51.100.1 . 80 }")
    node.nft("table ip own { chain output { type nat hook output priority -100; tcp dport 8080 redirect to :81; }; }")
    await asyncio.sleep(15)
    assert node.reaches("198.51.100.1", 8080) == node.name
    getattr(node, tool)(trace)
    await until(lambda: "to_ports" in node.nft("list map inet flota before_docker"), step=1)
    assert node.reaches("198.51.100.1", 8080) == REFUSED
    node.nft("flush ruleset")
    await until(lambda: "ipv4 : goto to_ports" in node.nft("list ruleset"), step=1)


@pytest.mark.parametrize("restarts_worker", [False, True])
@pytest.mark.parametrize(
    ("tool", "arrival", "removal"),
    [
        ("ip", "link add docker0 type bridge", "link delete docker0"),
        ("nft", "table ip nat { chain DOCKER { }; }", "delete table ip nat"),
    ],
    ids=["bridge", "chain"],
)
@in_testbed
async def test_a_redirect_wins_again_after_dockers_removal_but_not_during_its_restart(
    testbed, tool, arrival, removal, restarts_worker
):
    node = await testbed.node(INTERNAL)
    change = getattr(node, tool)
    change(arrival)
    await node.overlay.attach(task("web5", INTERNAL))
    node.listen(81)
    node.ip("address add 198.51.100.1/32 dev lo")
    node.nft("table ip own { chain output { type nat hook output priority -100; tcp dport 8080 redirect to :81; }; }")

    def is_redirected():
        node.nft("add element inet flota local { tcp . 8080 . 198.51.100.1 : 198.51.100.1 . 80 }")
        return node.reaches("198.51.100.1", 8080) == node.name

    async def stays_published(seconds):
        for _ in range(seconds // 5):
            await asyncio.sleep(5)
            assert not is_redirected()

    change(removal)
    await stays_published(40)
    change(arrival)
    await stays_published(80)
    change(removal)
    if restarts_worker:
        await node.stop()
        await node.start("web5")
    await stays_published(40)
    await until(is_redirected, step=5)
