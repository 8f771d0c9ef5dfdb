"""The table `inet flota` in the node's namespace, as text for libnftables.load. Each chain has one function. Pure.

`fl-*` matches the uplinks of networks (addresses.uplink_name), and the tunnels between nodes. Every packet passes the
filter chains, so their rules are ordered to let the usual packets leave early.
"""

from typing import NamedTuple

from flota.overlay.addresses import UPLINK_RANGE, UPLINK_RANGE_IPV6
from flota.overlay.desired.tunnel_keys import PORTS
from flota.overlay.firewall.rules import ACCEPT_OWN_TRAFFIC, HELD, SELECTED, TRANSFER_PORTS, WAN_PREFIX
from flota.specs.networks.node_ports import LOCAL_MANAGER_HOST
from flota.specs.networks.node_reach import PROBE_RANGE, TUNNEL_RANGES

_WAN = f'"{WAN_PREFIX}*"'
# Docker's NAT chains have the priority -100. Of two chains with the same priority, the one that was added last wins.
_BEFORE_DOCKER = -101
# `local` and `local6` hold the ports that are published on a single node address. Some clouds assign machine addresses
# within the tunnels' range: `lookalikes` holds such addresses of other nodes.
_SETS_AND_MAPS = """
    map published { type inet_proto . inet_service : ipv4_addr; }
    map local { type inet_proto . inet_service . ipv4_addr : ipv4_addr . inet_service; }
    map local6 { type inet_proto . inet_service . ipv6_addr : ipv6_addr . inet_service; }
    map published6 { type inet_proto . inet_service : ipv6_addr; }
    map nodes { type ipv4_addr : verdict; }
    map nodes6 { type ipv6_addr : verdict; }
    map before_docker { type nf_proto : verdict; }
    set identifiers { typeof @th,96,24; }
    set peers { type ipv4_addr; }
    set peers6 { type ipv6_addr; }
    set lookalikes { type ipv4_addr; }
"""


class _Chain(NamedTuple):
    name: str
    # None for a chain that is filled elsewhere, and keeps its rules.
    rules: str | None
    # Empty for a chain that only other chains lead to.
    hook: str = ""


def node_rules(port: int, listening: str = "") -> str:
    """Return commands that create the table, or replace its rules. Sets and maps keep their elements.

    `port` is VXLAN's. `listening` is the address on which the node serves images and volumes, or "" for all addresses.
    """
    chains = [
        _Chain("input", _input(port), "filter hook input priority filter"),
        _Chain("from_wan", _from_wan(port)),
        _Chain("from_flota", _from_flota(port)),
        _Chain("to_flota", _to_flota()),
        _Chain("from_nodes", _from_nodes(port)),
        _Chain("ranges", None),
        _Chain("to_ports", _to_ports()),
        _Chain("leaks", _leaks(port), "filter hook output priority filter"),
        _Chain("prerouting", _prerouting(listening), "nat hook prerouting priority dstnat"),
        _Chain("output", _output(), "nat hook output priority -100"),
        _Chain("ports_prerouting", _ports_prerouting(), f"nat hook prerouting priority {_BEFORE_DOCKER}"),
        _Chain("ports_output", _ports_output(), f"nat hook output priority {_BEFORE_DOCKER}"),
        _Chain("forward", _forward(port), "filter hook forward priority filter"),
        _Chain("postrouting", _postrouting(listening), "nat hook postrouting priority srcnat"),
    ]
    declarations = flushes = bodies = ""
    for name, rules, hook in chains:
        declarations += f"chain {name} {{ type {hook}; policy accept; }}\n" if hook else f"chain {name} {{ }}\n"
        if rules is not None:
            flushes += f"flush chain inet flota {name}\n"
            bodies += f"chain {name} {{{rules}}}\n"
    return f"table inet flota {{{_SETS_AND_MAPS}{declarations}}}\n{flushes}table inet flota {{\n{bodies}}}\n"


def _tunnelled(port: int) -> str:
    """Return the match for the networks' packets, which the tunnels carry."""
    return f"udp dport {{ {port}, {PORTS[0]}, {PORTS[1]} }}"


def _input(port: int) -> str:
    """Accept VXLAN frames for flota's networks only from `peers`, and from tunnel addresses only through the tunnels.

    VXLAN itself accepts any sender. The network is matched by `identifiers`, at byte 12 of the UDP packet, because
    other software such as Docker Swarm may use the same port.
    """
    return f"""
        iifname "fl-*" goto from_flota
        th dport != {port} accept
        ip saddr {TUNNEL_RANGES[4]} ip saddr != @lookalikes udp dport {port} drop
        ip saddr @peers accept
        ip6 saddr {TUNNEL_RANGES[6]} udp dport {port} drop
        ip6 saddr @peers6 accept
        udp dport {port} @th,96,24 @identifiers drop
    """


def _from_wan(port: int) -> str:
    """The tunnels between nodes carry networks, images and volumes, and expose no other port of the node."""
    return f"""
        {_tunnelled(port)} accept
        tcp dport {TRANSFER_PORTS} accept
        meta l4proto {{ icmp, icmpv6 }} accept
        ct state established,related accept
        drop
    """


def _from_flota(port: int) -> str:
    """Tasks must not send to this node's VXLAN port."""
    return f"""
        iifname {_WAN} goto from_wan
        udp dport {port} drop
    """


def _to_flota() -> str:
    """Networks never reach each other through the node, but a task may use a published port."""
    return f"""
        oifname {_WAN} drop
        ct status dnat accept
        iifname != "fl-*" ct state established,related accept
        drop
    """


def _from_nodes(port: int) -> str:
    """No published port gets flota's own traffic. The maps `nodes` and `nodes6` lead here."""
    return f"""
        {ACCEPT_OWN_TRAFFIC}
        udp dport {port} accept
    """


def _to_ports() -> str:
    """Translate the published ports. Those on a single address come first."""
    return """
        ip saddr vmap @nodes
        ip6 saddr vmap @nodes6
        meta nfproto ipv4 dnat ip to meta l4proto . th dport . ip daddr map @local
        meta nfproto ipv4 dnat ip to meta l4proto . th dport map @published
        meta nfproto ipv6 dnat ip6 to meta l4proto . th dport . ip6 daddr map @local6
        meta nfproto ipv6 dnat ip6 to meta l4proto . th dport map @published6
        goto ranges
    """


def _leaks(port: int) -> str:
    """Traffic for the tunnels never leaves through another interface."""
    return f"""
        ip daddr {TUNNEL_RANGES[4]} ip daddr != @lookalikes {_tunnelled(port)} oifname != {_WAN} drop
        ip6 daddr {TUNNEL_RANGES[6]} {_tunnelled(port)} oifname != {_WAN} drop
    """


def _prerouting(listening: str) -> str:
    """Lead from the tunnels to the servers of images and volumes, and from elsewhere to the published ports.

    The chain has the priority of iptables, so an administrator's later NAT rules come first. Packets from outside for
    127.0.0.0/8 are not translated, so the kernel discards them.
    """
    family = "ip6" if ":" in listening else "ip"
    to_servers = f"iifname {_WAN} tcp dport {TRANSFER_PORTS} fib daddr type local dnat {family} to {listening}"
    return f"""
        ip daddr 127.0.0.0/8 accept
        {to_servers if listening else ""}
        iifname != {_WAN} fib daddr type local goto to_ports
    """


def _output() -> str:
    """Lead the node's own programs to the published ports, except on the address of its manager."""
    return f"""
        ip daddr {LOCAL_MANAGER_HOST} accept
        fib daddr type local goto to_ports
    """


def _ports_prerouting() -> str:
    """Hold back the packets that admission.py has selected, and translate published ports before Docker does.

    Docker's rules would come before those of `prerouting`. `rules.PRECEDE_DOCKER` fills the map `before_docker`.
    """
    return f"""
        meta priority {SELECTED} meta nfproto ipv4 meta priority set {HELD} dnat ip to ip daddr
        meta priority {SELECTED} meta nfproto ipv6 meta priority set {HELD} dnat ip6 to ip6 daddr
        ip daddr 127.0.0.0/8 accept
        iifname != {_WAN} fib daddr type local meta nfproto vmap @before_docker
    """


def _ports_output() -> str:
    """Like `output`, but before Docker's rules."""
    return f"""
        ip daddr {LOCAL_MANAGER_HOST} accept
        fib daddr type local meta nfproto vmap @before_docker
    """


def _forward(port: int) -> str:
    """Forward from the tunnels only into the tunnels, and keep tasks from sending to the VXLAN port of any host.

    After masquerading, a task's frames would look like this node's. A reply to a client that is not a node may pass.
    """
    return f"""
        iifname {_WAN} oifname {_WAN} accept
        iifname {_WAN} drop
        oifname "fl-*" goto to_flota
        meta l4proto != udp accept
        iifname "fl-*" udp dport {port} ct direction reply ip daddr != @peers accept
        iifname "fl-*" udp dport {port} ct direction reply ip6 daddr != @peers6 accept
        iifname "fl-*" udp dport {port} drop
    """


def _postrouting(listening: str) -> str:
    """Masquerade VXLAN into the tunnels, also from a node address in their range, and the packets of networks.

    Packets from 127.0.0.1 or from another network's uplink get the uplink's address, because replies to any other
    address could not return.
    """
    is_ipv4 = listening and ":" not in listening
    from_lookalike = f"oifname {_WAN} ip saddr {listening} masquerade" if is_ipv4 else ""
    return f"""
        {from_lookalike}
        oifname {_WAN} ip saddr != {{ {TUNNEL_RANGES[4]}, {PROBE_RANGE} }} masquerade
        ip saddr {{ 127.0.0.0/8, {UPLINK_RANGE} }} oifname "fl-*" masquerade
        ip saddr {UPLINK_RANGE} masquerade
        ip6 saddr {{ ::1, {UPLINK_RANGE_IPV6} }} oifname "fl-*" masquerade
        ip6 saddr {UPLINK_RANGE_IPV6} masquerade
    """
