"""Which ports nodes must open to each other, and the commands that open them in a machine's own firewall. Pure."""

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.node_reach import TUNNEL_DEVICES, TUNNEL_PORT


class Host(NamedTuple):
    """A node, or a machine that is being added as one."""

    name: str
    # Empty if unknown.
    address: str
    # The SSH destination; empty if unknown.
    destination: str = ""


class Opening(NamedTuple):
    """A port that a machine must accept; from any address if `source` is empty."""

    host: Host
    protocol: str
    port: int
    source: str = ""


def tunnel(host: Host) -> Opening:
    """Open the tunnel port to any source: WireGuard authenticates peers, and their addresses change behind NAT."""
    return Opening(host, "udp", TUNNEL_PORT)


def manager(host: Host, port: int) -> Opening:
    """Open the manager port to any source: mutual TLS protects it, and NAT changes the nodes' source addresses."""
    return Opening(host, "tcp", port)


def between(one: Host, other: Host, protocol: str, ports: Iterable[int]) -> Iterator[Opening]:
    """Open the ports on each of the two hosts to the other."""
    for port in ports:
        yield Opening(one, protocol, port, other.address)
        yield Opening(other, protocol, port, one.address)


def instructions(host: Host, openings: Collection[Opening], firewalls: Sequence[str] | None) -> Iterator[str]:
    """Yield the instructions for opening a host's ports. `firewalls` is its firewalls.sh output, or None if unknown."""
    rules = _rules(one for one in openings if one.host == host)
    yield f"On {host.name}{f' ({host.destination})' if host.destination else ''}, allow:"
    for rule in rules:
        yield f"    # {rule.protocol.upper()} {rule.listed('-', ', ')} from {', '.join(rule.sources) or 'any address'}"
    if firewalls is None:
        yield "    # if it has ufw:"
    elif not firewalls:
        yield "    # it has no firewall of its own: if its provider has one, allow them there"
    for firewall in ["ufw"] if firewalls is None else firewalls:
        yield from (f"    {command}" for command in _commands(firewall, rules))


class _Rule(NamedTuple):
    protocol: str
    ports: tuple[int, ...]
    sources: tuple[str, ...]

    def spans(self, dash: str) -> list[str]:
        """Return the ports as text, with consecutive ports merged into ranges."""
        runs = [[*run] for _, run in itertools.groupby(self.ports, lambda port: port - self.ports.index(port))]
        return [f"{run[0]}{dash}{run[-1]}" if run[1:] else str(run[0]) for run in runs]

    def listed(self, dash: str, comma: str) -> str:
        return comma.join(self.spans(dash))


def _rules(openings: Iterable[Opening]) -> list[_Rule]:
    """Group the openings into one rule per protocol and set of sources."""
    sources: dict[tuple[str, int], set[str]] = {}
    for one in openings:
        sources.setdefault((one.protocol, one.port), set()).add(one.source)
    ports: dict[tuple[str, tuple[str, ...]], list[int]] = {}
    for (protocol, port), addresses in sorted(sources.items()):
        ports.setdefault((protocol, () if "" in addresses else tuple(sorted(addresses))), []).append(port)
    return [_Rule(protocol, tuple(numbers), addresses) for (protocol, addresses), numbers in ports.items()]


def _commands(firewall: str, rules: Sequence[_Rule]) -> Iterator[str]:
    kind, _, place = firewall.partition(" ")
    for rule, source in ((one, source) for one in rules for source in one.sources or [""]):
        protocol, is_six, ports = rule.protocol, ":" in source, rule.listed(":", ",")
        if kind == "ufw":
            yield f"ufw allow proto {shell_words(protocol, 'from', source or 'any', 'to', 'any', 'port', ports)}"
        elif kind == "nft":
            sender = f"{'ip6' if is_six else 'ip'} saddr {source} " if source else ""
            if not source or place.split()[0] != ("ip" if is_six else "ip6"):
                yield _nft(place, f"{sender}{protocol} dport {{ {rule.listed('-', ', ')} }}")
        elif kind == "firewalld":
            sender = f"family=ipv{6 if is_six else 4} source address={source} " if source else ""
            for span in rule.spans("-"):
                rich = f"rule {sender}port port={span} protocol={protocol} accept"
                yield f"firewall-cmd --permanent --zone={shell_words(place)} --add-rich-rule={shell_words(rich)}"
        elif kind in ("iptables", "ip6tables") and (not source or is_six == (kind == "ip6tables")):
            match = [*(["-s", source] if source else []), "-p", protocol, "-m", "multiport", "--dports", ports]
            yield shell_words(kind, "-I", "INPUT", *match, "-j", "ACCEPT")
    # For the other firewalls, flota adds the rule for its tunnel interfaces itself.
    if kind == "nft" and any(TUNNEL_PORT in rule.ports for rule in rules):
        yield _nft(place, TUNNEL_DEVICES)
    if kind == "firewalld":
        yield "firewall-cmd --reload"
    elif kind != "ufw":
        yield f"# and the same in the file that loads the rules of {kind} at boot"


def _nft(chain: str, match: str) -> str:
    return f"nft {shell_words(f'insert rule {chain} {match} accept')}"
