"""Rules for outgoing packets see the copies of admitted packets, in the real kernel."""

import asyncio
import socket
import struct
import subprocess

import pytest

from flota.overlay.firewall.foreign_firewalls import copy_rules
from flota.specs.networks.firewalls import closed, tcp_port
from flota.v1.objects_pb2 import FirewallExemptions, Node
from tests.unit.overlay.testbed import INGRESS, OUTSIDE, OUTSIDE6, REFUSED, in_testbed, port, service, task

MAIL = service("mail", INGRESS, ports=[port(25), port(26), port(25, "udp")])
# The node's addresses, each with the outside's.
ADDRESSES = {"192.0.2.1": OUTSIDE, "2001:db8::1": OUTSIDE6}
# Longer than the pause between two checks of the node, and than that between two checks without a notification.
CHECK, PERIOD = 1, 11
# Maps the rules of an output chain to whether they close the published port 25 for IPv4.
OWN_RULES = {
    "tcp dport 25 drop": True,
    "policy drop; ct state established accept; tcp dport 443 accept": True,
    "meta skuid 100 accept; tcp dport 25 drop": True,
    "ip daddr { 198.51.100.7, 10.0.0.0/8, 192.0.2.5-192.0.2.9 } accept; tcp dport 25 drop": True,
    "ip daddr != 10.0.0.0/8 tcp dport 25 drop": True,
    "oif lo accept; tcp dport 25 drop": False,
    "oifname lan0 tcp dport 25 drop": False,
    "ct state new tcp dport 25 drop": False,
    "meta skuid != 100 tcp dport 25 drop": False,
    "ip daddr 192.0.2.0/24 accept; tcp dport 25 drop": False,
    "ip daddr 198.51.100.7 tcp dport 25 drop": False,
    "udp dport 25 drop": False,
}


def shell(node, command):
    with node.entered():
        return subprocess.check_output(["sh", "-ec", command], text=True)


async def serving(testbed, exempt=()):
    node = await testbed.node(INGRESS, MAIL)
    with node.current():
        node.overlay.set_firewall_exemptions(FirewallExemptions(ports=exempt))
    return node, await node.run(task("mail5", INGRESS))


def denials(node):
    """Return what the managers make of the node's report about port 25."""
    return list(
        closed(tcp_port(25), [Node(description={"hostname": "n1", "closed_ports": node.overlay.denied_ports[0]})])
    )


def filter_output(node, rules, hook="output"):
    chain = f"chain out {{ type filter hook {hook} priority 0; {rules}; }}"
    node.nft(f"table inet own {{}}; delete table inet own; table inet own {{ {chain}; }}")


@pytest.mark.needs("iptables")
@pytest.mark.parametrize("backend", ["nft", "legacy"])
@in_testbed
async def test_an_outgoing_rule_of_iptables_blocks_the_node_but_closes_no_published_port(testbed, backend):
    node, mail = await serving(testbed)
    outside, server = testbed.outside, mail.listen(kind=socket.SOCK_DGRAM)
    outside.listen(25)
    node.listen(27)

    def iptables(*commands):
        return shell(
            node, "; ".join(f"{name}-{backend} {one}" for name in ("iptables", "ip6tables") for one in commands)
        )

    iptables("-A INPUT -p tcp --dport 26 -j DROP", "-A OUTPUT -p udp --dport 25 -j DROP")
    for position in ("-A", "-I"):
        iptables(f"{position} OUTPUT -p tcp -m multiport --dports 25,27 -j REJECT --reject-with tcp-reset")
        await asyncio.sleep(PERIOD)
        for own, other in ADDRESSES.items():
            assert outside.reaches(own, 25) == "mail5"
            outside.dial(own, 25, socket.SOCK_DGRAM).send(b"admitted")
            assert server.recv(9) == b"admitted"
            assert outside.is_dropped(own, 26)
            assert (node.reaches(other, 25), node.reaches(own, 27)) == (REFUSED, REFUSED)
    assert not denials(node)
    # Otherwise each check would rewrite the chain, and cause another check.
    assert not any(copy_rules(shell(node, f"{name}-{backend} -S")) for name in ("iptables", "ip6tables"))

    # A container on the host's network may set a mark.
    marked = node.socket()
    marked.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("I", 0xF1000002))
    with pytest.raises(ConnectionRefusedError):
        marked.connect((node.address, 27))

    await node.detach(mail)
    with node.current():
        await node.overlay.leave()
    listing = iptables("-S")
    assert ("FLOTA" in listing, listing.count("REJECT")) == (False, 4)


@in_testbed
async def test_an_own_output_chain_is_reported_exactly_if_it_closes_the_port(testbed):
    node, _ = await serving(testbed)
    node.drop("tcp dport 26")
    for rules, is_closed in OWN_RULES.items():
        filter_output(node, rules)
        await asyncio.sleep(CHECK)
        is_reported = any(not denied.is_only_for_ipv6 for denied in denials(node))
        assert is_reported == is_closed, rules
        if is_closed:
            assert testbed.outside.is_dropped(node.address, 25), rules
        else:
            assert testbed.outside.reaches(node.address, 25) == "mail5", rules


@pytest.mark.needs("iptables")
@pytest.mark.parametrize("place", ["output", "postrouting", "raw"])
@in_testbed
async def test_the_printed_command_admits_clients_and_keeps_the_node_blocked(testbed, place):
    node, mail = await serving(testbed)
    testbed.outside.listen(25)
    node.drop("tcp dport 26")
    if place == "raw":
        shell(node, "iptables-nft -t raw -A OUTPUT -p tcp --dport 25 -j DROP")
    else:
        filter_output(node, "tcp dport 25 drop", place)
    await asyncio.sleep(CHECK)
    assert testbed.outside.is_dropped(node.address, 25)
    [denied] = denials(node)
    assert "by a rule for outgoing packets" in denied.closed_text
    shell(node, denied.remedy.partition("on n1: ")[2])
    await asyncio.sleep(CHECK)
    assert [testbed.outside.reaches(own, 25) for own in ADDRESSES] == ["mail5", "mail5"]
    assert (node.is_dropped(OUTSIDE, 25), denials(node)) == (True, [])
    assert mail.is_dropped(OUTSIDE, 25) if place == "postrouting" else mail.reaches(OUTSIDE, 25) == "outside"
    # iptables still understands its table.
    shell(node, "iptables-nft -t raw -S")


@in_testbed
async def test_a_port_without_copies_is_open_and_not_reported(testbed):
    node, _ = await serving(testbed, exempt=[{"first": 26, "last": 26}])
    filter_output(node, "tcp dport { 25, 26 } drop")
    await asyncio.sleep(CHECK)
    assert (testbed.outside.reaches(node.address, 25), node.overlay.denied_ports) == ("mail5", ([], []))

    node.drop("tcp dport 1")
    await asyncio.sleep(CHECK)
    assert testbed.outside.reaches(node.address, 26) == "mail5"
    assert [[(one.first, one.last) for one in found] for found in node.overlay.denied_ports] == [[(25, 25), (1, 1)], []]
