"""The node's own namespace: nftables rules, IP forwarding, exceptions in other firewalls, a route to ::1.

These are set up for the first network with an uplink, and removed after the last one. Other software may remove parts
of them: a reload of nftables (Debian's file begins with `flush ruleset`), systemd-networkd at start-up, Docker, or
firewalld. `repair` restores the missing parts. segment.py manages the networks' own links.

Blocking: call it on the overlay's kernel thread.
"""

from collections.abc import Mapping, Set
from functools import partial
from pathlib import Path

import structlog

from flota.overlay.desired.flows import lacks_masquerade
from flota.overlay.desired.underlay import Underlay
from flota.overlay.errors import KernelRefused
from flota.overlay.firewall import nat_hooks
from flota.overlay.firewall import rules as firewall
from flota.overlay.firewall.admission import Admission
from flota.overlay.firewall.docker_precedence import DockerPrecedence
from flota.overlay.firewall.foreign_firewalls import FirewallExceptions, has_tunnels
from flota.overlay.firewall.node_table import node_rules
from flota.overlay.firewall.router import Router
from flota.overlay.kernel import conntrack, libnftables, nf_tables
from flota.overlay.kernel.links import loopback_rule, loopback_rule_removal
from flota.overlay.kernel.netlink import Interface, RouteSocket
from flota.overlay.kernel.own_addresses import locality_test
from flota.specs.networks.node_reach import is_tunnel_address
from flota.specs.networks.packed_addresses import packed_address

_log = structlog.get_logger("overlay")


class NodeNamespace:
    """Sets up, repairs and removes flota's configuration in the node's namespace. Owned by Segments."""

    def __init__(self, run_directory: Path, underlay: Underlay) -> None:
        self.is_ready = False
        self._underlay = underlay
        self._router = Router(run_directory)
        self.firewall_exceptions = FirewallExceptions(lambda: underlay.port)
        self.admission = Admission()
        # The VXLAN identifiers of this node's networks, and the VTEPs that may send frames for them.
        self._known: tuple[Set[int], Set[str]] = (frozenset(), frozenset())
        self._lookalikes: Set[str] | None = None
        # The peers in the loaded rules that have a tunnel address.
        self._tunnelled: Set[str] = frozenset()
        # Whether there may be conntrack entries from before the rules were loaded.
        self._needs_sweep = False
        self._hooks: nf_tables.Connection | None = None
        # flota's rules as the kernel lists them.
        self._listing = ""
        self._docker = DockerPrecedence()

    def make(self) -> None:
        """Set up everything; idempotent. Raises KernelRefused."""
        self._router.forward(4)
        self._hooks = self._hooks or nat_hooks.hold(has_ipv6=self._underlay.has_ipv6)
        self._load()
        if self._underlay.has_ipv6:
            with RouteSocket() as node:
                node.send([loopback_rule()])
        self.is_ready = self.firewall_exceptions.is_wanted = self.admission.is_wanted = True

    def forward_ipv6(self) -> None:
        """Enable IPv6 forwarding, for a network that has IPv6. Raises KernelRefused."""
        self._router.forward(6)

    def remove(self) -> None:
        """Undo `make`, unless the node has tunnels to other nodes. Idempotent. Raises KernelRefused."""
        if has_tunnels():
            # Keep the rules, which shield the node's ports from tunnel traffic. A relay node also needs forwarding.
            return
        self.is_ready = False
        self.close()
        nat_hooks.remove()
        libnftables.load(firewall.remove_table() + firewall.remove_table(firewall.ALLOW_LISTS))
        if self._underlay.has_ipv6:
            with RouteSocket() as node:
                node.send([loopback_rule_removal()])
        self.firewall_exceptions.end()
        self._router.end()
        self.admission.end()

    def close(self) -> None:
        """Release what cannot outlive this process. The rules stay."""
        if self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    def admit(self, identifiers: Set[int], peers: Set[str]) -> None:
        """Accept VXLAN frames with these identifiers only from `peers`. Raises KernelRefused."""
        lookalikes = self._underlay.lookalikes
        if (self._known, self._lookalikes) != ((identifiers, peers), lookalikes):
            self._known, self._lookalikes = (identifiers, peers), lookalikes
            if self.is_ready:
                self._load_peers()

    def repair(self, node: RouteSocket, links: Mapping[str, Interface]) -> None:
        """Restore missing settings and routing rules. Very cheap. Raises KernelRefused.

        `node` is a socket in the node's namespace, and `links` are that namespace's interfaces.
        """
        self._router.repair(links)
        if self._underlay.has_ipv6:
            node.send([loopback_rule()])
        self._end_stale_flows()
        self._docker.repair(links)

    def repair_rules(self) -> bool:
        """Restore flota's nftables rules after any ruleset change. Raises KernelRefused.

        Returns whether the rules were reloaded, which leaves their maps empty.
        """
        self._router.repair_rules()
        if _listed() == self._listing:
            self._docker.check_rules()
            return False
        _log.warning("flota's nftables rules were changed or removed by another program: restoring them")
        libnftables.load(firewall.remove_table())
        self._needs_sweep = True
        self._load()
        return True

    def _load(self) -> None:
        listening = "" if self._underlay.is_translated else self._underlay.address
        self._tunnelled = frozenset()
        rules = node_rules(self._underlay.port, listening) + self._docker.rules()
        self._load_peers(rules)

    def _load_peers(self, rules: str = "") -> None:
        """Load `rules`, and in the same transaction everything that depends on the peers."""
        port, (identifiers, peers) = self._underlay.port, self._known
        tunnelled = set(filter(is_tunnel_address, peers))
        rules += firewall.known_peers(identifiers, peers) + firewall.lookalikes(self._lookalikes)
        libnftables.load(rules + (firewall.checksum_removal(port) if tunnelled else ""))
        self._listing = _listed()
        self._needs_sweep |= not tunnelled <= self._tunnelled
        self._tunnelled = tunnelled
        self._end_stale_flows()

    def _end_stale_flows(self) -> None:
        """Delete the conntrack entries of flows that began while the rules were missing.

        Such flows are not masqueraded, and traffic keeps their entries from expiring. A failure is only logged, because
        the caller must still fill the maps of reloaded rules. `repair` retries.
        """
        if not self._needs_sweep:
            return
        try:
            tunnelled = set(map(packed_address, self._tunnelled))
            conntrack.sweep(partial(lacks_masquerade, tunnelled, self._underlay.port, locality_test()))
        except (KernelRefused, OSError) as error:
            _log.warning("cannot delete stale conntrack entries", reason=str(error))
        else:
            self._needs_sweep = False


def _listed() -> str:
    """Return the listing of flota's table without the changing map elements, or "" if the table is missing."""
    try:
        return firewall.without_maps(libnftables.load("list table inet flota"))
    except KernelRefused:
        return ""
