"""Firewall findings of `flota doctor`: one line per problem, with the command that fixes it."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from flota.admin.doctor.firewall import firewall
from flota.admin.doctor.machine import Machine

UFW = """-P INPUT DROP
-P FORWARD DROP
-N ufw-user-input
-A FORWARD -j ufw-before-forward
-A FORWARD -j FLOTA-FORWARD
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 7954 -j ACCEPT
-A ufw-user-input -p udp -m multiport --dports 51820:51821 -j ACCEPT
"""
FORWARD = {"family": "inet", "table": "filter", "name": "forward", "hook": "forward", "policy": "drop"}


def rule(interface: str) -> dict[str, object]:
    match = {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": interface}
    return {"family": "inet", "table": "filter", "chain": "forward", "expr": [{"match": match}, {"accept": None}]}


def made_up(state: Path, answers: dict[str, str]) -> Machine:
    """Return a fake swarm member on which only the programs in `answers` are installed."""

    def run(command: Sequence[str]) -> tuple[int, str]:
        return (0, answers[command[0]]) if command[0] in answers else (127, "")

    return Machine(root=state, state=state, in_swarm=True, run=run)


def advised(machine: Machine) -> list[str]:
    return [found.advice for found in firewall(machine) if found.verdict != "ok"]


@pytest.mark.parametrize(("is_manager", "expected"), [(False, []), (True, ["ufw allow 2377/tcp"])])
def test_ports_blocked_by_ufw_are_reported(tmp_path: Path, is_manager: bool, expected: list[str]) -> None:
    if is_manager:
        (tmp_path / "raft").mkdir()
    ufw = made_up(tmp_path, {"iptables": UFW, "iptables-nft": UFW})
    assert advised(ufw) == [
        *expected,
        "ufw allow proto tcp from NODES_SUBNET to any port 7946",
        "ufw allow proto tcp from NODES_SUBNET to any port 7954:7961",
        "ufw allow proto udp from NODES_SUBNET to any port 4789",
    ]


def test_ports_are_opened_only_to_the_other_nodes(tmp_path: Path) -> None:
    machine = made_up(tmp_path, {"iptables": UFW})
    machine.peers = ["10.1.0.2"]
    assert advised(machine)[-1] == "ufw allow proto udp from 10.1.0.2 to any port 4789"
    machine.peers = []
    assert advised(machine) == []


def test_custom_swarm_ports_are_checked(tmp_path: Path) -> None:
    (tmp_path / "raft").mkdir()
    (tmp_path / "node.json").write_text(json.dumps({"listenAddress": "0.0.0.0:2378", "dataPathPort": 4790}))
    assert advised(made_up(tmp_path, {"iptables": UFW})) == [
        "ufw allow 2378/tcp",
        "ufw allow proto tcp from NODES_SUBNET to any port 7946",
        "ufw allow proto tcp from NODES_SUBNET to any port 7954:7961",
        "ufw allow proto udp from NODES_SUBNET to any port 4790",
    ]


def test_a_custom_forward_chain_is_reported_until_it_accepts_flota_interfaces(tmp_path: Path) -> None:

    def listing(*interfaces: str) -> dict[str, str]:
        return {"nft": json.dumps({"nftables": [{"chain": FORWARD}, *({"rule": rule(name)} for name in interfaces)]})}

    [advice] = advised(made_up(tmp_path, listing("docker0")))
    assert advice.startswith('nft \'insert rule inet filter forward iifname "fl-*" accept; ')
    assert advised(made_up(tmp_path, listing("docker0", "fl-*"))) == []


def test_dockers_forward_drop_policy_is_reported_without_flotas_chain(tmp_path: Path) -> None:
    docker = made_up(tmp_path, {"iptables-nft": "-P FORWARD DROP\n-N DOCKER\n"})
    assert advised(docker) == ["iptables-nft -I FORWARD -i fl-+ -j ACCEPT; iptables-nft -I FORWARD -o fl-+ -j ACCEPT"]


@pytest.mark.parametrize(("interface", "zone"), [("eth1", "internal"), ("eth0", "public")])
def test_firewalld_ports_are_checked_in_the_zone_of_the_nodes_interface(
    tmp_path: Path, interface: str, zone: str
) -> None:
    """An interface without a zone belongs to the default zone."""

    def run(command: Sequence[str]) -> tuple[int, str]:
        match command[1:]:
            case ["--get-zone-of-interface=eth1"]:
                return 0, "internal\n"
            case ["--get-default-zone"]:
                return 0, "public\n"
            case ["--state"]:
                return 0, "running\n"
            case [_, "--list-rich-rules"]:
                return 0, 'rule family="ipv4" source address="10.1.0.2" port port="7946" protocol="tcp" accept'
            case [place, query]:
                return int((place, query) != (f"--zone={zone}", "--query-port=51820/udp")), ""
        return 1, "no zone"

    (tmp_path / "node.json").write_text(json.dumps({"advertiseInterface": interface}))
    opened = [advice.partition(" && ")[0] for advice in advised(Machine(tmp_path, tmp_path, True, run))]
    assert opened == [
        f"firewall-cmd --zone={zone} --add-rich-rule='rule family=ipv4 source address=NODES_SUBNET "
        f'port port="{port}" protocol="{protocol}" accept\''
        for port, protocol in (("7954-7961", "tcp"), ("4789", "udp"), ("51821", "udp"))
    ]


def test_the_trusted_firewalld_zone_has_no_findings(tmp_path: Path) -> None:
    """The trusted zone accepts all ports, although it lists none."""
    zones = {"--state": "running", "--get-default-zone": "trusted\n"}
    trusting = Machine(
        tmp_path, tmp_path, True, lambda command: (int(command[1] not in zones), zones.get(command[1], ""))
    )
    assert advised(trusting) == []


@pytest.mark.parametrize(
    ("address", "manager", "needs_port"),
    [
        ("203.0.113.1", "203.0.113.9", True),
        ("192.168.1.10", "203.0.113.9", False),
        ("192.168.1.10", "192.168.1.9", True),
    ],
)
def test_rules_that_block_wireguard_tunnels_are_reported(
    tmp_path: Path, address: str, manager: str, needs_port: bool
) -> None:
    record = {"dataPathAddress": address, "managers": [{"address": f"{manager}:2377"}]}
    (tmp_path / "node.json").write_text(json.dumps(record))
    chain = FORWARD | {"name": "input", "hook": "input"}
    machine = made_up(tmp_path, {"iptables": UFW, "nft": json.dumps({"nftables": [{"chain": chain}]})})
    before = advised(machine)
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net/dev").write_text("fl-wg_012345678: 0 0\n")
    by_hand, *ports = (advice for advice in advised(machine) if advice not in before)
    assert by_hand.startswith("nft 'insert rule inet filter input iifname \"fl-wg_*\" accept'")
    assert ports == ["ufw allow proto udp from NODES_SUBNET to any port 51822"] * needs_port


@pytest.mark.parametrize(("peer", "source"), [("203.0.113.2", "203.0.113.2"), ("192.168.1.10", "NODES_SUBNET")])
def test_the_tunnel_port_is_opened_to_a_nodes_address_only_if_it_is_public(
    tmp_path: Path, peer: str, source: str
) -> None:
    (tmp_path / "raft").mkdir()
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net/dev").write_text("fl-wg_012345678: 0 0\n")
    machine = made_up(tmp_path, {"iptables": UFW})
    machine.peers = [peer]
    assert advised(machine)[-1] == f"ufw allow proto udp from {source} to any port 51822"


def test_ufws_rules_for_ipv6_count_between_ipv6_nodes(tmp_path: Path) -> None:
    (tmp_path / "node.json").write_text(json.dumps({"dataPathAddress": "2001:db8::1"}))
    listings = {"iptables": UFW, "ip6tables": UFW.replace("ufw-", "ufw6-")}
    machine = made_up(tmp_path, listings)
    machine.peers = ["2001:db8::2"]
    advice = "ufw allow proto udp from 2001:db8::2 to any port 4789"
    assert advice in advised(machine)
    listings["ip6tables"] += "-A ufw6-user-input -s 2001:db8::2/128 -p udp -m udp --dport 4789 -j ACCEPT\n"
    assert advice not in advised(machine)
