"""Checks whether the machine's firewalls block traffic of networks or of other nodes. One line per problem.

While flota runs, it adds its own rules to iptables, ufw and firewalld (overlay/firewall/foreign_firewalls.py). It
leaves hand-written nftables rules alone, and the administrator decides which ports other nodes may use.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from flota.admin.doctor.machine import Machine
from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.node_ports import MANAGER_PORT, VXLAN_PORT
from flota.specs.networks.node_reach import is_private
from flota.specs.networks.own_ports import ENCRYPTED, MANAGERS, TUNNELS, OwnPorts, ports_between
from flota.v1.types_pb2 import NodeTunnels

_AREA = "firewall"
_IMPACT = "published ports do not answer, tasks cannot reach other networks"
_OUR_CHAIN = "FLOTA-FORWARD"
_TUNNEL_DEVICES = "fl-wg_"
# With more nodes, the advice has a placeholder instead of a command for each.
_MAX_SOURCES = 4
_PLACEHOLDER = "NODES_SUBNET"
_DROP_VERDICTS = {"drop", "reject"}
# Tables managed by other programs, which have better commands than nft.
_MANAGED = {("ip", "filter"), ("ip6", "filter"), ("inet", "firewalld"), ("ip", "firewalld"), ("ip6", "firewalld")}


def firewall(machine: Machine) -> Iterator[CheckResult]:
    """Run all firewall checks."""
    found = [*_forwarding(machine), *_custom_nftables(machine), *_ufw(machine), *_firewalld(machine)]
    yield from found or [ok(_AREA, "no rules block networks or other nodes")]


def _forwarding(machine: Machine) -> Iterator[CheckResult]:
    """Check the iptables FORWARD chain, for the nft and legacy backends and both IP versions."""
    for program in ("iptables-nft", "ip6tables-nft", "iptables-legacy", "ip6tables-legacy"):
        if program.endswith("legacy") and "filter" not in machine.read(
            f"/proc/net/{program.removesuffix('tables-legacy')}_tables_names"
        ):
            # Listing would create the table.
            continue
        status, listing = machine.run([program, "-S"])
        if status or "-P FORWARD DROP" not in listing.splitlines():
            continue
        by = "ufw" if "-before-forward" in listing else "Docker" if "DOCKER" in listing else program
        if f"-A FORWARD -j {_OUR_CHAIN}" in listing.splitlines() or re.search(r"^-A FORWARD -o fl-\+", listing, re.M):
            yield ok(_AREA, f"{by} drops forwarded packets ({program}), but for flota's networks")
        elif machine.in_swarm:
            yield failure(
                _AREA,
                f"{by} drops forwarded packets ({program}): {_IMPACT}",
                f"{program} -I FORWARD -i fl-+ -j ACCEPT; {program} -I FORWARD -o fl-+ -j ACCEPT",
            )


def _nft_objects(machine: Machine, kind: str, *what: str) -> list[dict[str, Any]]:
    """The objects of one kind in `nft list WHAT`. Before nftables 1.1, listing a table with a flag may crash."""
    status, listing = machine.run(["nft", "-j", "list", *what])
    if not status:
        with suppress(ValueError):
            return [item[kind] for item in json.loads(listing).get("nftables", []) if kind in item]
    return []


def _custom_nftables(machine: Machine) -> Iterator[CheckResult]:
    """Report hand-written nftables chains that drop forwarded or tunnel packets and have no rule for flota."""
    hooks = ("forward", "input") if _has_tunnels(machine) else ("forward",)
    for chain in _nft_objects(machine, "chain", "chains"):
        place = chain["family"], chain["table"]
        if chain.get("hook") not in hooks or place in _MANAGED or chain["table"].startswith("flota"):
            continue
        rules = [rule["expr"] for rule in _nft_objects(machine, "rule", "chain", *place, chain["name"])]
        # A final unconditional drop or reject works like a drop policy.
        last = {key for part in rules[-1] for key in part} if rules else set()
        drops = chain.get("policy") == "drop" or bool(
            last & _DROP_VERDICTS and last <= _DROP_VERDICTS | {"counter", "log"}
        )
        if not drops or '"fl-' in json.dumps(rules):
            continue
        where = f"{chain['family']} {chain['table']} {chain['name']}"
        if chain["hook"] == "input":
            yield warning(
                _AREA,
                f"chain {where} may drop what other nodes send through their tunnels",
                _nft(f'insert rule {where} iifname "{_TUNNEL_DEVICES}*" accept'),
            )
        else:
            yield failure(
                _AREA,
                f"chain {where} drops forwarded packets: {_IMPACT}",
                _nft(f'insert rule {where} iifname "fl-*" accept; insert rule {where} oifname "fl-*" accept'),
            )


def _nft(script: str) -> str:
    return f"nft {shell_words(script)} (and the same in /etc/nftables.conf)"


def _ufw(machine: Machine) -> Iterator[CheckResult]:
    """Report the ports that other nodes need and ufw blocks."""
    program, chain = ("ip6tables", "ufw6-user-input") if _ip_version(machine) == 6 else ("iptables", "ufw-user-input")
    status, listing = machine.run([program, "-S"])
    if status or f"-N {chain}" not in listing or "-P INPUT ACCEPT" in listing:
        return
    allowed = re.findall(rf"^-A {chain} (.*)-j ACCEPT$", listing, re.MULTILINE)
    for own, sources in _needed(machine):
        ports, protocol = own.numbers, own.protocol
        if not all(any(_lets_in(rule, port, protocol) for rule in allowed) for port in ports):
            shown = f"{_span(ports, ':')}/{protocol}"
            rules = [["proto", protocol, "from", source, "to", "any", "port", _span(ports, ":")] for source in sources]
            advice = " && ".join(f"ufw allow {shell_words(*rule)}" for rule in rules or [[shown]])
            yield warning(_AREA, f"ufw keeps other nodes from {shown}, for {own.purpose}", advice)


def _span(ports: Sequence[int], separator: str) -> str:
    return f"{ports[0]}{separator}{ports[-1]}" if len(ports) > 1 else str(ports[0])


def _lets_in(rule: str, port: int, protocol: str) -> bool:
    """Whether an iptables rule accepts a port from any source."""
    kind, ports = re.search(r"-p (\w+)", rule), re.search(r"--dports? (\S+)", rule)
    ranges = [one.partition(":") for one in ports[1].split(",")] if ports else []
    return (kind is None or kind[1] == protocol) and (
        not ranges or any(int(first) <= port <= int(last or first) for first, _, last in ranges)
    )


def _firewalld(machine: Machine) -> Iterator[CheckResult]:
    """Report the ports that other nodes need and firewalld blocks, in the zone of the advertised interface."""
    if machine.run(["firewall-cmd", "--state"])[0]:
        return
    interface = _record(machine).get("advertiseInterface", "")
    status, zone = machine.run(["firewall-cmd", f"--get-zone-of-interface={interface}"])
    if not interface or status:
        _, zone = machine.run(["firewall-cmd", "--get-default-zone"])
    if zone.strip() == "trusted":
        return
    place = f"--zone={zone.strip()}"
    _, rich_rules = machine.run(["firewall-cmd", place, "--list-rich-rules"])
    for own, sources in _needed(machine):
        ports, protocol = own.numbers, own.protocol
        shown = f"{_span(ports, '-')}/{protocol}"
        accepting = f'port port="{_span(ports, "-")}" protocol="{protocol}" accept'
        if accepting in rich_rules or not machine.run(["firewall-cmd", place, f"--query-port={shown}"])[0]:
            continue
        rules = [f"rule family=ipv{_ip_version(machine)} source address={source} {accepting}" for source in sources]
        flag = "--add-rich-rule" if rules else "--add-port"
        advice = " && ".join(
            f"firewall-cmd {shell_words(*permanent, place)} {flag}={shell_words(opening)}"
            for opening in rules or [shown]
            for permanent in ([], ["--permanent"])
        )
        yield warning(_AREA, f"firewalld keeps other nodes from {shown}, for {own.purpose}", advice)


def _needed(machine: Machine) -> Iterator[tuple[OwnPorts, Sequence[str]]]:
    """Yield the ports that other nodes connect to, with their sources.

    Only the managers' port has no sources: users and joining machines connect to it too, and it authenticates them.
    Non-default ports come from the node's record. Workers do not need the manager port.
    """
    if machine.peers is not None and not machine.peers:
        return
    nodes = machine.peers if machine.peers and len(machine.peers) <= _MAX_SOURCES else [_PLACEHOLDER]
    record = _record(machine)
    listens = str(record.get("listenAddress", "")).rpartition(":")[2]
    is_manager = (machine.state / "raft").exists()
    if not machine.in_swarm or is_manager:
        yield MANAGERS._replace(numbers=[int(listens or MANAGER_PORT)]), ()
    address = node_address(str(record.get("dataPathAddress", "")))
    managers = (
        node_address(one.get("address", "").rpartition(":")[0].strip("[]")) for one in record.get("managers", ())
    )
    peers = machine.peers or [*managers] or [""]
    is_private_site = all(one and is_private(one) for one in (address, *peers))
    policy, vxlan_port = _tunnel_policy(machine), int(record.get("dataPathPort", VXLAN_PORT))
    needed: list[OwnPorts] = []
    for ends in ((address, peer) for peer in peers):
        is_near = all(not end or is_private(end) for end in ends)
        needed += [own for own in ports_between(policy, ends, is_near, vxlan_port) if own not in needed]
    for own in needed:
        if own is ENCRYPTED:
            yield from ((own._replace(numbers=[port]), nodes) for port in own.numbers)
        elif own is not TUNNELS:
            yield own, nodes
    # A worker behind NAT needs no open port: it initiates its tunnels.
    if TUNNELS in needed and (is_manager or is_private_site or not address or not is_private(address)):
        if is_private_site or (machine.peers and not any(map(is_private, machine.peers))):
            yield TUNNELS, nodes
        else:
            yield TUNNELS._replace(purpose=f"{TUNNELS.purpose} (behind NAT, from the router's address)"), [_PLACEHOLDER]


def _tunnel_policy(machine: Machine) -> NodeTunnels.ValueType:
    """The swarm's setting. A worker goes by its devices, and a machine outside a swarm by the default of new swarms."""
    if machine.node_tunnels is not None:
        return machine.node_tunnels
    is_on = _has_tunnels(machine) or not machine.in_swarm
    return NodeTunnels.NODE_TUNNELS_ALWAYS if is_on else NodeTunnels.NODE_TUNNELS_OFF


def _ip_version(machine: Machine) -> int:
    """The IP version of the traffic between nodes."""
    return 6 if ":" in str(_record(machine).get("dataPathAddress", "")) else 4


def _has_tunnels(machine: Machine) -> bool:
    return _TUNNEL_DEVICES in machine.read("/proc/net/dev")


def _record(machine: Machine) -> dict[str, Any]:
    """The daemon's record of its node; empty outside a swarm."""
    with suppress(OSError, ValueError):
        record = json.loads((machine.state / "node.json").read_text())
        if isinstance(record, dict):
            return record
    return {}
