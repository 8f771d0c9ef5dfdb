"""The firewall rules that `flota node add` derives from the nodes' connectivity checks."""

import pytest

from flota.admin.provisioning import firewall_rules
from flota.admin.provisioning.firewall_rules import Host, Opening
from flota.admin.provisioning.network_test import closed_ports
from flota.specs.networks.node_reach import tunnel_address_of
from flota.v1.checks_pb2 import CheckedPort, NetworkReport
from flota.v1.objects_pb2 import Node


def closed(
    *, tunnelled=False, plain=(1450, 1450), encrypted=(1366, 1366), unanswered=(), source=""
) -> set[tuple[str, int, str]]:
    addresses = {"a": "192.0.2.1", "b": "192.0.2.2"} if tunnelled else {"a": "10.0.0.1", "b": "10.0.0.2"}
    nodes = {name: Node(id=name) for name in addresses}
    reports = []
    for number, (here, there) in enumerate(("ab", "ba")):
        nodes[here].description.hostname, nodes[here].description.data_path_address = here, addresses[here]
        report = NetworkReport(node_id=here)
        report.ways.add(node_id=there, address=tunnel_address_of(there) if tunnelled else addresses[there])
        report.trials.add(node_id=there, passes=plain[number])
        report.trials.add(node_id=there, passes=encrypted[number], encrypted=True)
        reports.append(report)
    reports[0].ways[0].source = source
    for port in (2377, 7946, 7961):
        answer = CheckedPort.ANSWER_NONE if port in unanswered else CheckedPort.ANSWER_REFUSED
        reports[0].ports.add(node_id="b", port=port, answer=answer)
    reports[0].ports.add(node_id="b", port=8080, service="web")
    return {(one.host.name, one.port, one.source) for one in closed_ports(reports, nodes, 4790)}


def test_closed_ports_are_derived_from_failed_checks() -> None:
    assert closed() == closed(encrypted=(0, 1366)) == set()
    assert closed(plain=(0, 0)) == {
        (host, port, source) for host, source in (("a", "10.0.0.2"), ("b", "10.0.0.1")) for port in (4790, 51820, 51821)
    }
    assert {port for _, port, _ in closed(encrypted=(0, 0))} == {51820, 51821}
    assert closed(unanswered=(2377, 7946)) == {("b", 2377, ""), ("b", 7946, "10.0.0.1")}
    assert {port for _, port, _ in closed(unanswered=[7961])} == set(range(7954, 7962))


def test_ports_are_also_opened_to_the_address_that_a_node_sends_from() -> None:
    faults = {"plain": (0, 0), "unanswered": (2377, 7946)}
    added = {("b", port, "10.0.0.9") for port in (7946, 51820, 51821)}
    assert closed(source="10.0.0.9", **faults) == closed(**faults) | added
    assert closed(source="no address", **faults) == closed(**faults)


def test_nodes_with_a_tunnel_need_only_the_ports_of_wireguard() -> None:
    assert closed(tunnelled=True, unanswered=(7946, 7961)) == set()
    assert closed(tunnelled=True, plain=(0, 0)) == {("a", 51822, ""), ("b", 51822, "")}
    assert {port for _, port, _ in closed(tunnelled=True, encrypted=(0, 0))} == {51820, 51821}


@pytest.mark.parametrize(
    ("firewall", "commands"),
    [
        (
            "ufw",
            [
                "ufw allow proto udp from 2001:db8::2 to any port 4789,51820:51821",
                "ufw allow proto udp from any to any port 51822",
            ],
        ),
        (
            "nft inet filter input",
            [
                "nft 'insert rule inet filter input ip6 saddr 2001:db8::2 udp dport { 4789, 51820-51821 } accept'",
                "nft 'insert rule inet filter input udp dport { 51822 } accept'",
                """nft 'insert rule inet filter input iifname "fl-wg_*" accept'""",
            ],
        ),
        ("iptables", ["iptables -I INPUT -p udp -m multiport --dports 51822 -j ACCEPT"]),
        (
            "firewalld public",
            [
                *(
                    f"firewall-cmd --permanent --zone=public --add-rich-rule='rule {rule} protocol=udp accept'"
                    for rule in (
                        "family=ipv6 source address=2001:db8::2 port port=4789",
                        "family=ipv6 source address=2001:db8::2 port port=51820-51821",
                        "port port=51822",
                    )
                ),
                "firewall-cmd --reload",
            ],
        ),
    ],
)
def test_instructions_use_the_syntax_of_each_firewall(firewall: str, commands: list[str]) -> None:
    host = Host("a", "2001:db8::1")
    openings = [Opening(host, "udp", port, "2001:db8::2") for port in (4789, 51820, 51821)]
    openings += [firewall_rules.tunnel(host), firewall_rules.manager(Host("b", ""), 2377)]
    title, *lines = map(str.strip, firewall_rules.instructions(host, openings, [firewall]))
    assert title == "On a, allow:"
    assert lines[:2] == ["# UDP 4789, 51820-51821 from 2001:db8::2", "# UDP 51822 from any address"]
    assert [line for line in lines if not line.startswith("#")] == commands
