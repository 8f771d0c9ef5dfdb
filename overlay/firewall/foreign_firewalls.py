"""Exceptions for flota's networks in other firewalls of the node.

A packet that one table accepts can still be dropped by another. Docker and ufw drop forwarded packets by default, in
iptables' FORWARD chain (IPv4 and IPv6, nf_tables or legacy). firewalld drops packets from unknown interfaces. Only
where such a firewall exists, flota lets its networks' packets through: with its own chain in FORWARD, or with
firewalld's zone `trusted`.

An administrator's rules in DOCKER-USER and from `ufw route` come first, and Docker's rules still decide about traffic
to Docker's containers. `repair` restores exceptions that a firewall reload has removed. It never changes hand-written
nftables chains, but reports those that drop clients' connections.

While the node has tunnels to other nodes, a second chain in INPUT accepts tunnelled traffic to flota's own ports. An
administrator's rules for the other nodes' addresses do not match that traffic, and a machine behind a router has no
such rules.

A third chain in OUTPUT accepts the copies of admitted packets (admission.py), so that a rule against outgoing
connections to a port does not close the published port with that number.

Blocks, for seconds if firewalld is busy. Call it in the node's namespace, on a thread that nothing else waits for.
"""

import re
import socket
import threading
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.base.files import path_checks
from flota.base.processes import blocking_programs
from flota.overlay.addresses import UPLINK_PREFIX
from flota.overlay.desired.tunnel_keys import PORTS
from flota.overlay.errors import KernelRefused
from flota.overlay.firewall.admission import IPTABLES_COPIES
from flota.overlay.firewall.denied_ports import Denial, denied_ports, ipv4_addresses
from flota.overlay.firewall.dropping_chains import dropping_chains, is_unmanaged_forward_chain
from flota.overlay.firewall.rules import TRANSFER_PORTS, WAN_PREFIX
from flota.overlay.kernel import libnftables

_log = structlog.get_logger("overlay")
# Seconds for which a failed firewall command stays reported. Longer than the interval between rule checks
# (reconciliation/kernel_repair.py).
_REFUSAL_TTL = 150.0

CHAIN = "FLOTA-FORWARD"
_INPUT_CHAIN = "FLOTA-INPUT"
_OUTPUT_CHAIN = "FLOTA-OUTPUT"
# Chains for the administrator's own rules. flota's chain comes after them.
_THEIRS = ("DOCKER-USER", "ufw-before-forward", "ufw6-before-forward", "ufw-before-input", "ufw6-before-input")
# Matches Docker's bridges. Traffic to them is left to Docker's own chain.
_GUARDED = re.compile(r"^-A .*(?<!!) -o (\S+) .*-j DOCKER$", re.MULTILINE)
_LIMIT = 20.0
_ZONE = ("--zone=trusted", f"--{{}}-interface={UPLINK_PREFIX}+")


class Tables(NamedTuple):
    """One of the four iptables variants that may have a FORWARD chain, with its list and restore programs."""

    list: str
    restore: str
    # nf_tables variants set `family`. Legacy variants set `names`, the /proc file that lists their tables.
    family: str
    names: str


_PLACES = (
    Tables("iptables-nft", "iptables-nft-restore", "ip", ""),
    Tables("ip6tables-nft", "ip6tables-nft-restore", "ip6", ""),
    Tables("iptables-legacy", "iptables-legacy-restore", "", "ip_tables_names"),
    Tables("ip6tables-legacy", "ip6tables-legacy-restore", "", "ip6_tables_names"),
)


def rules_to_add(listing: str) -> str:
    """Return iptables-restore commands that let the networks' packets through. Pure.

    `listing` is the output of `iptables -S`. Returns "" if no firewall blocks the packets, or if the exception exists.
    """
    return _to_add(listing, "FORWARD", CHAIN, _rules(listing))


def rules_to_remove(listing: str) -> str:
    """Return the commands that remove flota's exceptions, or "" if there are none. Pure."""
    chains = {"FORWARD": CHAIN, "INPUT": _INPUT_CHAIN, "OUTPUT": _OUTPUT_CHAIN}
    return "".join(_to_remove(listing, hook, chain) for hook, chain in chains.items())


def copy_rules(listing: str) -> str:
    """Like `rules_to_add`, for the copies of admitted packets. Their exception precedes all other rules. Pure."""
    wanted = [f"-A {_OUTPUT_CHAIN} {IPTABLES_COPIES} -j ACCEPT"]
    return _to_add(listing, "OUTPUT", _OUTPUT_CHAIN, wanted, stays_first=True)


def tunnel_rules(listing: str, vxlan_port: int) -> str:
    """Return commands that accept traffic from tunnels between nodes, or that undo this if `vxlan_port` is 0. Pure."""
    if not vxlan_port:
        return _to_remove(listing, "INPUT", _INPUT_CHAIN)
    ports = (("udp", str(vxlan_port)), ("udp", f"{PORTS[0]}:{PORTS[1]}"), ("tcp", TRANSFER_PORTS.replace("-", ":")))
    wanted = [
        f"-A {_INPUT_CHAIN} -i {WAN_PREFIX}+ -p {kind} -m {kind} --dport {span} -j ACCEPT" for kind, span in ports
    ]
    return _to_add(listing, "INPUT", _INPUT_CHAIN, wanted)


def has_tunnels() -> bool:
    """Whether the calling thread's namespace has a device for tunnels between nodes."""
    return any(name.startswith(WAN_PREFIX) for _, name in socket.if_nameindex())


def _to_add(listing: str, hook: str, chain: str, wanted: list[str], *, stays_first: bool = False) -> str:
    lines, jump = listing.splitlines(), f"-A {hook} -j {chain}"
    existing = [line for line in lines if line.startswith(f"-A {hook} ")]
    others = [line for line in existing if line != jump]
    if f"-P {hook} ACCEPT" in lines and not others:
        return ""
    theirs = (f"-A {hook} -j {name}" for name in _THEIRS)
    before = max((others.index(line) + 1 for line in theirs if line in others), default=0)
    latest = before if stays_first else len(others)
    is_in_place = existing.count(jump) == 1 and before <= existing.index(jump) <= latest
    if is_in_place and [line for line in lines if line.startswith(f"-A {chain} ")] == wanted:
        return ""
    gone = [f"-D {hook} -j {chain}"] * existing.count(jump)
    return _restored([f":{chain} - [0:0]", *gone, *wanted, f"-I {hook} {before + 1} -j {chain}"])


def _to_remove(listing: str, hook: str, chain: str) -> str:
    lines = listing.splitlines()
    if f"-N {chain}" not in lines:
        return ""
    gone = [f"-D {hook} -j {chain}"] * lines.count(f"-A {hook} -j {chain}")
    return _restored([f":{chain} - [0:0]", *gone, f"-X {chain}"])


def _rules(listing: str) -> list[str]:
    """Return the rules of flota's chain, formatted as `iptables -S` prints them."""
    guarded = sorted(set(_GUARDED.findall(listing)))
    return [
        f"-A {CHAIN} -o {UPLINK_PREFIX}+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT",
        *(f"-A {CHAIN} -i {UPLINK_PREFIX}+ -o {name} -j RETURN" for name in guarded),
        f"-A {CHAIN} -i {UPLINK_PREFIX}+ -j ACCEPT",
    ]


def _restored(lines: list[str]) -> str:
    return "".join(f"{line}\n" for line in ("*filter", *lines, "COMMIT"))


class FirewallExceptions:
    """Adds and removes flota's exceptions in other firewalls. Owned by NodeNamespace. Thread-safe."""

    def __init__(self, vxlan_port: Callable[[], int]) -> None:
        self._vxlan_port = vxlan_port
        # Whether any network needs the exceptions.
        self.is_wanted = False
        # Replaced, never mutated, so that it can be read without the lock.
        self.denials: list[Denial] = []
        # The listings and the interface from which `denials` was computed.
        self._listings: dict[Tables, str] = {}
        self._interface = ""
        self._lock = threading.Lock()

    def repair(self) -> None:
        """Add missing exceptions. Failures are logged: `flota doctor` says what to do."""
        with self._lock:
            if self.is_wanted:
                self._repair()

    def _repair(self) -> None:
        listings = dict(_listings())
        for place, listing in listings.items():
            self._add(place, listing)
        if (existing := _firewalld()) is not None and UPLINK_PREFIX not in existing:
            self._change_firewalld("add")
        _report_dropping_chains()
        self._find_denials(listings)

    def repair_legacy(self) -> None:
        """Like `repair`, but only for the legacy tables, whose changes cause no kernel notification."""
        with self._lock:
            if not self.is_wanted:
                return
            listings = dict(self._listings)
            for place, listing in _listings(legacy=True):
                self._add(place, listing)
                listings[place] = listing
            is_renumbered = self.denials and list(self.denials[0].common.addresses) != ipv4_addresses(self._interface)
            if is_renumbered or listings != self._listings or _default_interface() != self._interface:
                self._find_denials(listings)

    def _find_denials(self, listings: dict[Tables, str]) -> None:
        self._listings = listings
        self._interface = _default_interface()
        try:
            self.denials = denied_ports({place.list: text for place, text in listings.items()}, self._interface)
        except (KernelRefused, ValueError) as error:
            # A chain may have been deleted meanwhile, which causes another check.
            _log.debug("cannot read the port rules of other firewalls", reason=str(error))

    def _add(self, place: Tables, listing: str) -> None:
        self._restore(place, rules_to_add(listing))
        self._restore(place, copy_rules(listing))
        self._restore(place, tunnel_rules(listing, self._vxlan_port() if has_tunnels() else 0))

    def end(self) -> None:
        """Remove all exceptions."""
        self.is_wanted = False
        with self._lock:
            conditions.retain(Code.FIREWALL_DROPS)
            for place, listing in _listings():
                self._restore(place, rules_to_remove(listing))
            if UPLINK_PREFIX in (_firewalld() or ""):
                self._change_firewalld("remove")

    def _restore(self, place: Tables, commands: str) -> None:
        if commands:
            self._run([place.restore, "--noflush", "--wait", "5"], commands)

    def _change_firewalld(self, what: str) -> None:
        self._run(["firewall-cmd", *(word.format(what) for word in _ZONE)])

    def _run(self, command: list[str], commands: str = "") -> None:
        _, error = run(command, commands)
        subject = f"its firewall exceptions with {command[0]}"
        if error:
            _log.warning("another firewall may block networks' traffic", program=command[0], reason=error)
            conditions.report(Code.NETWORK_NOT_APPLIED, subject, error, ttl=_REFUSAL_TTL)
        else:
            conditions.clear(Code.NETWORK_NOT_APPLIED, subject)


def _report_dropping_chains() -> None:
    found: list[str] = []
    try:
        chains = [item["chain"] for item in libnftables.listed("chains") if is_unmanaged_forward_chain(item)]
        for table in {f"{one['family']} {one['table']}" for one in chains}:
            found += dropping_chains(libnftables.listed(f"table {table}"), _default_interface())
    except (KernelRefused, ValueError) as error:
        # The table may have been deleted meanwhile, which causes another check.
        _log.debug("cannot read the rules of other firewalls", reason=str(error))
        return
    conditions.retain(Code.FIREWALL_DROPS, found)
    for chain in found:
        conditions.report(Code.FIREWALL_DROPS, chain, "routes and published ports do not answer")


def _default_interface() -> str:
    """The interface of the first IPv4 route, which is the default route if there is one; empty without routes."""
    with open("/proc/thread-self/net/route", errors="replace") as routes:
        names = (line.partition("\t")[0] for line in islice(routes, 1, None))
        return next((name for name in names if not name.startswith(UPLINK_PREFIX)), "")


def _listings(*, legacy: bool = False) -> Iterator[tuple[Tables, str]]:
    """Yield each existing filter table with its listing. Listing a missing table would create it."""
    tables = "" if legacy else libnftables.load("list tables")
    for place in _PLACES:
        if place.names:
            names = Path("/proc/thread-self/net") / place.names
            has_table = path_checks.exists(names) and "filter" in names.read_text().split()
        else:
            has_table = f"table {place.family} filter\n" in tables
        if has_table:
            listing, error = run([place.list, "-S"])
            if not error:
                yield place, listing


def _firewalld() -> str | None:
    """Return firewalld's chain of known interfaces, or None unless firewalld runs with the nftables backend."""
    try:
        return libnftables.load("list chain inet firewalld filter_FORWARD_ZONES")
    except KernelRefused:
        return None


def run(command: list[str], stdin: str = "") -> tuple[str, str]:
    """Return a program's output, and its last error line if it failed."""
    try:
        done = blocking_programs.run(command, input=stdin, timeout=_LIMIT)
    except OSError as error:
        return "", str(error)
    return ("", done.last_error) if done.code else (done.output, "")
