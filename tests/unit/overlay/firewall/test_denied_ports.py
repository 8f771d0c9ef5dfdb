"""The ports that a firewall denies, as the node reports them."""

from flota.overlay.firewall.denied_ports import denied_ports
from flota.overlay.firewall.foreign_firewalls import FirewallExceptions
from flota.overlay.ingress.exempt_ports import Exempt, closed_and_bypassed
from flota.specs.networks.node_ports import TCP
from tests.unit.overlay.testbed import in_testbed

UFW = """-P INPUT DROP
-P FORWARD DROP
-N ufw-user-input
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -j ufw-not-local
-A INPUT -j ufw-user-input
-A INPUT -m limit --limit 3/min -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
-A FORWARD -j ufw-user-forward
-A FORWARD -j FLOTA-FORWARD
-A FLOTA-FORWARD -o fl-+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT
"""
DROP = "-P INPUT DROP\n"
# Maps ufw's rules to whether an exempt port 5432/tcp bypasses them.
UFW_RULES = {
    # The first rule for the port decides, or else the policy.
    "input -p tcp -m tcp --dport 22 -j ACCEPT": True,
    "input -p udp -m udp --dport 5432 -j ACCEPT": True,
    "input -p tcp -m multiport --dports 80,5000:5432 -j ACCEPT": False,
    'input -p tcp --dport 5432 -m comment --comment "no -j ACCEPT" -j DROP; input -j ACCEPT': True,
    "input -p tcp ! --dport 5432 -j DROP; input -j ACCEPT": False,
    # A port that only some clients may use is closed for the others.
    "input -s 10.0.0.0/8 -j ACCEPT": True,
    "input -i wg0 -j ACCEPT": True,
    "input -i lan+ -j ACCEPT": False,
    "input -s 203.0.113.9/32 -j DROP; input -j ACCEPT": False,
    # A rule that only sometimes drops leaves the port open.
    "input -m recent --update --seconds 30 -j REJECT; input -j ACCEPT": False,
    # Rules for forwarded packets cover a published port.
    "forward -p tcp -m tcp --dport 5432 -j DROP": False,
    # `ufw route allow` does not open the port once its exemption has ended.
    "forward -p tcp -m tcp --dport 5432 -j ACCEPT": True,
    "forward -i br0 -o br0 -j ACCEPT": True,
}
NFTABLES_RULES = {
    # The first rule for the port decides, or else the policy.
    "policy accept": False,
    "tcp dport 5432 counter reject": True,
    "policy drop; iif lo accept; ct state vmap { established : accept, invalid : drop }; ct status dnat accept": True,
    "policy drop; udp dport 5432 accept; icmp type echo-request accept; tcp dport != 5432 accept": True,
    "policy drop; tcp dport { 22, 5000-6000 } accept": False,
    # Sets and other chains are followed.
    "policy drop; tcp dport @databases accept": False,
    "tcp dport @databases drop": True,
    "policy drop; jump web; accept": False,
    "policy drop; goto web; accept": True,
    # A port that only some clients may use is closed for the others.
    "policy drop; ip saddr 10.0.0.0/8 accept; ip6 saddr fe80::/10 accept": True,
    # A rule that only sometimes drops leaves the port open.
    "limit rate over 10/second drop": False,
}


def reports(*listings, is_enforced):
    denials = denied_ports(dict(zip(["iptables-nft", "ip6tables-nft"], listings, strict=False)), "lan0")
    exempt = Exempt()
    if not is_enforced:
        for protocol in ("tcp", "udp", "sctp"):
            exempt.put((protocol, 1), 65535, "")
    closed, bypassing = closed_and_bypassed(denials, exempt)
    assert not (bypassing if is_enforced else closed)
    return [one for one in closed + bypassing if one.protocol == TCP and one.first <= 5432 <= one.last]


def bypassed(*listings):
    return [one.firewall for one in reports(*listings, is_enforced=False)]


@in_testbed
async def test_a_report_says_where_to_open_the_port_and_whether_some_clients_pass(testbed):
    node = await testbed.machine()
    for rule, admits_some in (("--dport 22", False), ("-s 10.0.0.0/8", True), ("-s 10.0.0.0/8 --dport 22", False)):
        [found] = reports(f"{UFW}-A ufw-user-input -p tcp {rule} -j ACCEPT\n", is_enforced=True)
        assert (found.place, found.admits_some) == ("", admits_some)
    [found] = reports(f"{UFW}-A ufw-user-input -p tcp --dport 5000:6000 -j DROP\n", is_enforced=True)
    assert (found.firewall, found.place) == ("ufw", "ufw-user-input")
    hook = "type filter hook input priority 0; policy drop"
    node.nft(f"table inet own {{ chain in {{ {hook}; ip saddr 10.0.0.0/8 accept; }}; }}")
    assert [(one.place, one.admits_some) for one in reports(is_enforced=True)] == [("inet own in", True)]
    for zones in ("filter_INPUT_ZONES", "filter_INPUT_POLICIES"):
        rules = "iifname eth9 goto filter_IN_public; jump filter_IN_policy_a; iifname lan0 goto filter_IN_dmz"
        empty = "".join(f"chain filter_IN_{name} {{ }}; " for name in ("public", "dmz", "policy_a"))
        chains = f"{empty}chain {zones} {{ {rules}; }}; chain filter_INPUT {{ {hook}; jump {zones}; }}"
        node.nft(f"flush ruleset; table inet firewalld {{ {chains}; }}")
        assert [(one.firewall, one.place) for one in reports(is_enforced=True)] == [("firewalld", "dmz")]


@in_testbed
async def test_a_port_that_one_ip_version_reaches_is_denied_only_to_the_other(testbed):
    node = await testbed.machine()

    def versions(*listings):
        return [(one.place, one.only_ip_version) for one in reports(*listings, is_enforced=True)]

    assert versions(DROP) == [("iptables-nft", 4)]
    assert versions("", DROP) == [("ip6tables-nft", 6)]
    assert versions(DROP, DROP) == [("ip6tables-nft", 0), ("iptables-nft", 0)]
    assert versions(UFW, UFW.replace("ufw-", "ufw6-")) == [("", 0)]
    for rule, version in (("ip6 nexthdr icmpv6", 0), ("ip6 nexthdr tcp", 4), ("ip protocol tcp", 6)):
        chain = f"chain in {{ type filter hook input priority 0; policy drop; {rule} accept; }}"
        node.nft(f"flush ruleset; table inet own {{ {chain}; }}")
        assert versions() == [("inet own in", version)], rule
    # A node without an IPv6 address has no such clients.
    node.ip("address flush dev lan0 scope global to ::/0")
    assert versions() == []
    assert versions(DROP) == [("iptables-nft", 0)]


@in_testbed
async def test_a_port_that_is_open_on_another_interface_admits_some_clients(testbed):
    node = await testbed.machine()
    for number, name in enumerate(("vpn0", "docker0")):
        node.ip(f"link add {name} type bridge; address add 203.0.113.{number + 1}/32 dev {name}")
    for name, admits_some in (("vpn0", True), ("docker0", False), ("lo", False), ("missing0", False)):
        [found] = reports(f"{DROP}-A INPUT -i {name} -j ACCEPT\n", is_enforced=True)
        assert found.admits_some == admits_some, name


@in_testbed
async def test_ufw_is_bypassed_where_it_closes_a_port_for_input_only(testbed):
    await testbed.machine()
    for rules, expected in UFW_RULES.items():
        listing = UFW + "".join(f"-A ufw-user-{rule}\n" for rule in rules.split("; "))
        assert bypassed(listing) == ["ufw"] * expected, rules


@in_testbed
async def test_nftables_is_bypassed_where_it_closes_a_port_for_input_only(testbed):
    node = await testbed.machine()
    shared = "set databases { type inet_service; elements = { 3306, 5432 }; }; chain web { tcp dport 80 accept; }"
    for rules, expected in NFTABLES_RULES.items():
        node.nft(f"table inet own {{ {shared}; chain input {{ type filter hook input priority 0; {rules}; }}; }}")
        assert bypassed() == ["nftables"] * expected, rules
        node.nft("table inet own { chain forward { type filter hook forward priority 0; tcp dport 5432 drop; }; }")
        assert bypassed() == []
        node.nft("delete table inet own")


@in_testbed
async def test_only_the_addresses_of_the_evaluated_interface_are_reported(testbed):
    node = await testbed.machine()
    assert list(denied_ports({"iptables": UFW}, "lan0")[0].common.addresses) == [node.address]
    assert not denied_ports({"iptables": UFW}, "")[0].common.addresses


@in_testbed
async def test_a_new_address_is_reported_although_no_rule_has_changed(testbed):
    node = await testbed.machine()
    node.nft("table inet own { chain input { type filter hook input priority 0; tcp dport 5432 drop; }; }")
    exceptions = FirewallExceptions(lambda: 0)
    exceptions.is_wanted = True
    exceptions.repair()
    node.ip("address add 203.0.113.1/32 dev lan0")
    exceptions.repair_legacy()
    assert set(exceptions.denials[0].common.addresses) == {node.address, "203.0.113.1"}
