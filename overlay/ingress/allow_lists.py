"""The nftables rules that limit published ports to the clients of their `allow` lists. Pure.

The rules run in the node's namespace before NAT, which is the only place where the node's own programs can be
distinguished from its tasks. The table exists only while some port has an allow list.
"""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

from flota.overlay.addresses import version_of
from flota.overlay.firewall.rules import ALLOW_LISTS, UPLINK_PREFIX, remove_table
from flota.overlay.ingress.rules import NodePort

TABLE = ALLOW_LISTS
AllowLists = Mapping[NodePort, tuple[str, ...]]


def rules(lists: AllowLists) -> str:
    """Return commands that replace the table. Every packet is checked, so a new list also cuts open connections."""
    if not lists:
        return remove_table(TABLE)
    groups: dict[tuple[str, str, tuple[str, ...]], list[int]] = {}
    for port, allowed in lists.items():
        groups.setdefault((port[0], port[2] if len(port) == 3 else "", allowed), []).append(port[1])
    chains, jumps = [], []
    for index, ((protocol, at, allowed), numbers) in enumerate(sorted(groups.items())):
        chains.append(f"chain list{index} {{ {'; '.join([*_accepts(allowed), 'drop'])}; }}")
        to = f"{'ip' if version_of(at) == 4 else 'ip6'} daddr {at}" if at else ""
        jumps.append(f"{to} {protocol} dport {{ {_listed(sorted(numbers))} }} fib daddr type local goto list{index}")
    lines = [
        f"table inet {TABLE} {{",
        *chains,
        "chain prerouting {",
        "type filter hook prerouting priority dstnat - 10; policy accept;",
        "ct direction reply accept",
        'iifname "lo" accept',
        *jumps,
        "}",
        "}",
    ]
    return remove_table(TABLE) + "".join(f"{line}\n" for line in lines)


def _accepts(allowed: Iterable[str]) -> Iterable[str]:
    networks = [ip_network(one) for one in allowed]
    ipv4 = _listed(collapse_addresses(one for one in networks if isinstance(one, IPv4Network)))
    ipv6 = _listed(collapse_addresses(one for one in networks if isinstance(one, IPv6Network)))
    for family, listed in (("ip", ipv4), ("ip6", ipv6)):
        if listed:
            yield f"{family} saddr {{ {listed} }} accept"
            # Other nodes see this node's tasks under the node's address, so treat local tasks the same way.
            yield f'iifname "{UPLINK_PREFIX}*" {family} daddr {{ {listed} }} accept'


def _listed(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))
