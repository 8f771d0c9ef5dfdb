"""Finds the ports that a firewall's chain closes for any client of one IP version. Pure.

The rules of iptables and nftables are evaluated for all ports at once, for the first packet of a client that no rule
names. A rule that might accept the packet counts as accepting it, so that unknown expressions cause no false warning.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from flota.overlay.firewall.dropping_chains import MAY_ACCEPT, NO_EFFECT, Json, matches, without_verdict_map
from flota.overlay.firewall.port_set import ALL_PORTS, NO_PORTS, PortSet, union

# The known parts of a packet, by the keys of nftables' meta and ct expressions. With the key `client`, the client may
# be one that a rule names.
type Packet = Mapping[str, str]
_VERDICTS = {"ACCEPT": "accept", "NFQUEUE": "accept", "DROP": "drop", "REJECT": "drop", "RETURN": "return"}
_OPTION = re.compile(r'(! )?(--?[a-z][\w-]*)((?: (?:"(?:\\.|[^"\\])*"|[^\s!"-]\S*))*)')


class Rule(NamedTuple):
    """A rule, as it applies to one packet."""

    # The ports for which it may match, and whether it does for certain.
    ports: PortSet
    is_certain: bool
    # accept, drop, reject, return, jump or goto; the last two have a target.
    verdict: str
    target: str = ""


type Chains = Callable[[str], Iterable[Rule]]


def closed_ports(chains: Chains, name: str, policy: str) -> PortSet:
    """Return the ports for which a chain with this policy certainly drops the packet."""

    @cache
    def evaluate(chain: str) -> tuple[PortSet, PortSet]:
        """Return the ports that the chain may accept, and those for which it may return."""
        accepted = returned = NO_PORTS
        left = ALL_PORTS
        for rule in chains(chain):
            if not (ports := rule.ports & left):
                continue
            if rule.is_certain:
                left -= ports
            if rule.verdict == "accept":
                accepted |= ports
            elif rule.verdict == "return":
                returned |= ports
            elif rule.target:
                accepted_there, returned_there = evaluate(rule.target)
                accepted |= ports & accepted_there
                if rule.verdict == "jump":
                    left |= ports & returned_there
                else:
                    returned |= ports & returned_there
        return accepted, returned | left

    accepted, returned = evaluate(name)
    return ALL_PORTS - (accepted | returned if policy == "accept" else accepted)


def iptables_chains(listing: str, packet: Packet) -> Chains:
    """Read the output of `iptables -S`. A target such as LOG acts like an empty chain."""
    lines: dict[str, list[str]] = {}
    for chain, line in re.findall(r"^-A (\S+) (.*)", listing, re.MULTILINE):
        lines.setdefault(chain, []).append(line)
    return lambda chain: filter(None, (_iptables_rule(line, packet) for line in lines.get(chain, ())))


def _iptables_rule(line: str, packet: Packet) -> Rule | None:
    ports = ALL_PORTS
    is_certain = True
    for negation, option, text in _OPTION.findall(line):
        value = text.strip()
        if option in ("-j", "-g"):
            if value in _VERDICTS:
                return Rule(ports, is_certain, _VERDICTS[value])
            return Rule(ports, is_certain, "jump" if option == "-j" else "goto", value)
        if option in ("--dport", "--dports", "--ports"):
            ends = (part.partition(":") for part in value.split(","))
            named = union(PortSet.span(int(first), int(last or first)) for first, _, last in ends)
            ports = ports - named if negation else ports & named
        elif (is_match := _option_matches(option, value, packet)) is None:
            is_certain = False
        elif is_match == bool(negation):
            return None
    return None


def _option_matches(option: str, value: str, packet: Packet) -> bool | None:
    """Whether the packet matches an option of iptables; None if that cannot be determined."""
    match option:
        case "-m" | "--comment":
            return True
        case "-s" | "--src-range":
            return None if "client" in packet and not value.startswith(("127.", "::1/")) else False
        case "-p":
            return value == packet["l4proto"]
        case "-i" | "-o":
            return fnmatchcase(packet["iifname" if option == "-i" else "oifname"], value.replace("+", "*"))
        case "--ctstate" | "--state":
            return not {packet["state"], packet["status"]}.isdisjoint(value.lower().split(","))
        case "--dst-type":
            return ("UNICAST" if packet["oifname"] else "LOCAL") in value.split(",")
        case "-d" if value.startswith(("127.", "224.", "239.", "::1/", "ff")):
            return False
    return None


def nftables_chains(listed: Callable[[str, str], Sequence[Json]], packet: Packet) -> Chains:
    """Read a table. `listed` returns the objects (libnftables-json(5)) of a `chain` or `set` with a given name."""

    def rules(chain: str) -> Iterator[Rule]:
        for item in listed("chain", chain):
            for statements in without_verdict_map(item["rule"]["expr"]) if "rule" in item else ():
                if rule := _nftables_rule(statements, packet, elements):
                    yield rule

    def elements(name: str) -> list[Any]:
        return [element for item in listed("set", name) for element in item.get("set", {}).get("elem", ())]

    return rules


def _nftables_rule(statements: Sequence[Json], packet: Packet, elements: Callable[[str], list[Any]]) -> Rule | None:
    ports = ALL_PORTS
    is_certain = True
    for kind, value in (pair for statement in statements for pair in statement.items()):
        if kind in MAY_ACCEPT:
            return Rule(ports, is_certain, "accept")
        if kind in ("drop", "reject", "return"):
            return Rule(ports, is_certain, kind)
        if kind in ("jump", "goto"):
            return Rule(ports, is_certain, kind, value["target"])
        if kind == "match" and (matching := _matching_ports(value, packet, elements)) is not None:
            ports &= matching
        elif kind not in NO_EFFECT:
            is_certain = False
    return None


def _matching_ports(match: Json, packet: Packet, elements: Callable[[str], list[Any]]) -> PortSet | None:
    """Return the ports for which the packet matches an expression; None if that cannot be determined."""
    payload = match["left"].get("payload", {})
    header, anywhere = ("ip", "0.0.0.0") if packet["nfproto"] == "ipv4" else ("ip6", "::")
    if payload.get("protocol", "th") not in ("ether", header, "th", packet["l4proto"]):
        return NO_PORTS
    if payload.get("field") == "saddr" and match["right"] != {"prefix": {"addr": anywhere, "len": 0}}:
        if "client" in packet:
            return None
        return ALL_PORTS if match["op"] == "!=" else NO_PORTS
    if payload.get("field") == "dport" and match["op"] in ("==", "!="):
        named = _named_ports(match["right"], elements)
        return ALL_PORTS - named if match["op"] == "!=" else named
    if payload.get("field") == "daddr" and packet.get("daddr") and match["op"] in ("==", "!="):
        is_named = _names_address(match["right"], packet["daddr"], elements)
        return ALL_PORTS if is_named == (match["op"] == "==") else NO_PORTS
    if match["left"].get("meta", {}).get("key") in ("skuid", "skgid"):
        # No program of the node owns a client's first packet, so even a negated match fails.
        return NO_PORTS if packet["oifname"] else None
    if (is_match := matches(match, packet)) is None:
        return None
    return ALL_PORTS if is_match else NO_PORTS


def _names_address(value: Any, address: str, elements: Callable[[str], list[Any]]) -> bool:
    """An unknown form names no address."""
    match value:
        case {"prefix": {"addr": first, "len": length}}:
            return ip_address(address) in ip_network((first, length), strict=False)
        case {"range": [first, last]}:
            return int(ip_address(first)) <= int(ip_address(address)) <= int(ip_address(last))
        case {"set": inner} | {"elem": {"val": inner}}:
            return _names_address(inner, address, elements)
        case str() if value.startswith("@"):
            return _names_address(elements(value[1:]), address, elements)
        case list():
            return any(_names_address(element, address, elements) for element in value)
    return bool(value == address)


def _named_ports(value: Any, elements: Callable[[str], list[Any]]) -> PortSet:
    """Raises ValueError for an unknown form."""
    match value:
        case int():
            return PortSet.span(value, value)
        case {"range": [int(first), int(last)]}:
            return PortSet.span(first, last)
        case {"set": inner} | {"elem": {"val": inner}}:
            return _named_ports(inner, elements)
        case str() if value.startswith("@"):
            return _named_ports(elements(value[1:]), elements)
        case list():
            return union(_named_ports(element, elements) for element in value)
    raise ValueError(f"unknown ports {value!r}")
