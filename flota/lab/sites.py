"""The sites of a lab: nodes are on a simulated Internet, behind a 1:1 NAT, or behind a home router. Pure.

internet 203.0.113.0/24 ─┬─ public nodes
                         ├─ r1 ── 172.16.1.0/24    nat: each node has a public address that is not on its interface
                         └─ r2 ── 192.168.1.0/24   home: one public address, no open port; the same subnet for all
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from flota.lab.errors import LabError

PUBLIC, NAT, HOME = "public", "nat", "home"
MAX_SITES = 20
# The bridge of the simulated Internet. It uses documentation addresses (RFC 5737), and the host is not connected.
INTERNET = "internet"
_PUBLIC_PREFIX = "203.0.113."
# The last byte of a router's public address is this offset plus the site's number. Nodes use lower values.
_FIRST_ROUTER = 210


class Site(NamedTuple):
    """A group of nodes at one location. `number` counts from 1."""

    kind: str
    number: int
    nodes: tuple[str, ...]

    @property
    def router(self) -> str:
        """The name of the site's router; empty for public nodes."""
        return "" if self.kind == PUBLIC else f"r{self.number}"

    @property
    def bridge(self) -> str:
        """The bridge that the site's nodes are connected to."""
        return INTERNET if self.kind == PUBLIC else f"site{self.number}"

    @property
    def gateway(self) -> str:
        """The router's address inside the site; empty for public nodes."""
        return {PUBLIC: "", NAT: f"172.16.{self.number}.1", HOME: "192.168.1.1"}[self.kind]

    @property
    def router_addresses(self) -> tuple[str, str]:
        """The router's initial public address, and the one that `renumber` switches to."""
        last = _FIRST_ROUTER + self.number
        return f"{_PUBLIC_PREFIX}{last}", f"{_PUBLIC_PREFIX}{last + MAX_SITES}"

    def local_address(self, node: str) -> str:
        """Return the address on a node's interface."""
        if self.kind == HOME:
            return f"192.168.1.{10 + self.nodes.index(node)}"
        return f"172.16.{self.number}.{host_number(node)}" if self.kind == NAT else self.address(node)

    def address(self, node: str) -> str:
        """Return the address that a node advertises."""
        return self.local_address(node) if self.kind == HOME else f"{_PUBLIC_PREFIX}{host_number(node)}"


def host_number(node: str) -> int:
    """The last byte of a node's address: managers from 11, workers from 101."""
    return (10 if node.startswith("m") else 100) + int(node[1:])


def parse(texts: Sequence[str], nodes: Collection[str]) -> list[Site]:
    """Parse KIND=NODE[,NODE…] values. Nodes that none of them names are public. Raises LabError."""
    if len(texts) > MAX_SITES:
        raise LabError(f"{len(texts)} sites are too many: up to {MAX_SITES} are allowed")
    sites, left = [], list(nodes)
    for number, text in enumerate(texts, 1):
        kind, _, names = text.partition("=")
        if kind not in (PUBLIC, NAT, HOME) or not names:
            raise LabError(f"invalid site {text!r}: {PUBLIC}, {NAT} or {HOME}, then =NODE[,NODE...] is needed")
        for node in names.split(","):
            if node not in left:
                why = "is in another site" if node in nodes else f"is none of {', '.join(nodes)}"
                raise LabError(f"invalid site {text!r}: {node!r} {why}")
            if kind == HOME and node.startswith("m"):
                raise LabError(f"invalid site {text!r}: manager {node} needs an open port, so only workers are allowed")
            left.remove(node)
        sites.append(Site(kind, number, tuple(names.split(","))))
    return [*sites, Site(PUBLIC, 0, tuple(left))] if sites and left else sites


def ports_of(side: Collection[str], sites: Sequence[Site]) -> list[str]:
    """Return the switch ports of one side of a partition, including its routers. Raises LabError."""
    ports = list(side)
    for site in sites:
        if site.router and (shared := set(site.nodes) & set(side)):
            if len(shared) < len(site.nodes):
                raise LabError(f"a partition cannot split a site: name all of {','.join(site.nodes)}, or none")
            ports.append(site.router)
    return ports
