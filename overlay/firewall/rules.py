"""The nftables rules of the node and of networks, as text for libnftables.load.

flota's tables are `inet flota` in the node's namespace, `inet flota` in each network's namespace, and `ip flota` in
each task's namespace (load_balancing/messages.py). Other programs' rules are never touched. The rules here are static:
only sets and maps change, and desired/published_ports.py fills the maps. Loading the rules again is harmless.
"""

import re
from collections.abc import Iterable, Mapping, Set

from flota.overlay.addresses import UPLINK_RANGE, UPLINK_RANGE_IPV6, version_of
from flota.overlay.desired.marks import zone_of
from flota.overlay.desired.tunnel_keys import PORTS
from flota.specs.networks.node_ports import BETWEEN_NODES, IMAGE_PORT, LOCAL_MANAGER_HOST, TCP, UDP, VOLUME_PORTS
from flota.specs.networks.node_reach import PROBE_RANGE, TUNNEL_RANGES

# The name prefix of tunnel devices between nodes. It matches UPLINK_PREFIX, so the same firewall exceptions apply.
WAN_PREFIX = "fl-wg_"
# The TCP ports on which nodes transfer images and volumes to each other.
TRANSFER_PORTS = f"{IMAGE_PORT}-{VOLUME_PORTS[-1]}"
_OWN_TCP, _OWN_UDP = (", ".join(str(key[1]) for key in BETWEEN_NODES if key[0] == kind) for kind in (TCP, UDP))
# For packets from nodes. WireGuard's are matched by both ports, so a node can be a client of a published VPN server.
ACCEPT_OWN_TRAFFIC = f"tcp dport {{ {_OWN_TCP} }} accept; udp sport {{ {_OWN_UDP} }} udp dport {{ {_OWN_UDP} }} accept"
GATE = "flota-gate"
# The table of ingress/allow_lists.py.
ALLOW_LISTS = "flota-allow"
SEGMENT_SIZES = "table bridge flota-mss"
# Docker's NAT chains have the priority -100. Of two chains with the same priority, the one that was added last wins.
_BEFORE_DOCKER = -101
# The values of `meta priority` for the stages of a connection's first packet (admission.py).
SELECTED, HELD, ADMITTED = "f107:3", "f107:1", "f107:2"
PRECEDE_DOCKER = "add element inet flota before_docker { ipv4 : goto to_ports, ipv6 : goto to_ports }\n"
END_PRECEDING_DOCKER = "flush map inet flota before_docker\n"
_MAP = re.compile(r"^\t(map \w+|chain ranges) \{.*?^\t\}", re.MULTILINE | re.DOTALL)


def node_rules(port: int = 4789, listening: str = "") -> str:
    """Return the rules for the node's namespace.

    `fl-*` matches the uplinks (addresses.uplink_name). The maps `local` and `local6` hold ports that are published on a
    single node address. No published port gets flota's own traffic from the addresses in `nodes`. Packets from
    outside for 127.0.0.0/8 are not translated, so the kernel discards them.

    Published ports are translated with the priority of iptables, so an administrator's later NAT rules come first.
    Docker's would too. After `PRECEDE_DOCKER`, the chains `ports_*` therefore translate the ports earlier.

    `ports_prerouting` also holds back the packets that admission.py has selected.

    VXLAN (UDP `port`) accepts frames from any sender, so frames for flota's networks are accepted only from `peers`.
    The network is matched by `identifiers`, at byte 12 of the UDP packet, because other software such as Docker Swarm
    may use the same port. Tasks must not send to that port: after masquerading, their frames would look like this
    node's. The exception is a reply to a client that is not a node.

    Networks never reach each other through the node, but a task may use a published port. Packets from 127.0.0.1 or
    from another network's uplink get the uplink's address, because replies to any other address could not return.

    The tunnels between nodes carry networks, images and volumes, and expose no other port of the node. `listening` is
    the address on which the node serves images and volumes, or "" for all addresses. Traffic for the tunnels never
    leaves through another interface, and VXLAN from tunnel addresses never enters through another interface.

    VXLAN is masqueraded into the tunnels. Some clouds assign machine addresses within the tunnels' range. The set
    `lookalikes` holds such addresses of other nodes. If this node has such an address, it is masqueraded too.

    Every packet passes the filter chains, so their rules are ordered to let the usual packets leave early.
    """
    wan = f'"{WAN_PREFIX}*"'
    family = "ip6" if ":" in listening else "ip"
    to_servers = (
        f"iifname {wan} tcp dport {TRANSFER_PORTS} fib daddr type local dnat {family} to {listening}"
        if listening
        else ""
    )
    from_lookalike = f"oifname {wan} ip saddr {listening} masquerade" if listening and family == "ip" else ""
    tunnelled = f"udp dport {{ {port}, {PORTS[0]}, {PORTS[1]} }}"
    return f"""
table inet flota {{
    map published {{ type inet_proto . inet_service : ipv4_addr; }}
    map local {{ type inet_proto . inet_service . ipv4_addr : ipv4_addr . inet_service; }}
    map local6 {{ type inet_proto . inet_service . ipv6_addr : ipv6_addr . inet_service; }}
    map published6 {{ type inet_proto . inet_service : ipv6_addr; }}
    map nodes {{ type ipv4_addr : verdict; }}
    map nodes6 {{ type ipv6_addr : verdict; }}
    map before_docker {{ type nf_proto : verdict; }}
    set identifiers {{ typeof @th,96,24; }}
    set peers {{ type ipv4_addr; }}
    set peers6 {{ type ipv6_addr; }}
    set lookalikes {{ type ipv4_addr; }}
    chain input {{ type filter hook input priority filter; policy accept; }}
    chain from_wan {{ }}
    chain from_flota {{ }}
    chain to_flota {{ }}
    chain from_nodes {{ }}
    chain ranges {{ }}
    chain to_ports {{ }}
    chain leaks {{ type filter hook output priority filter; policy accept; }}
    chain prerouting {{ type nat hook prerouting priority dstnat; policy accept; }}
    chain output {{ type nat hook output priority -100; policy accept; }}
    chain ports_prerouting {{ type nat hook prerouting priority {_BEFORE_DOCKER}; policy accept; }}
    chain ports_output {{ type nat hook output priority {_BEFORE_DOCKER}; policy accept; }}
    chain forward {{ type filter hook forward priority filter; policy accept; }}
    chain postrouting {{ type nat hook postrouting priority srcnat; policy accept; }}
}}
flush chain inet flota input
flush chain inet flota from_wan
flush chain inet flota from_flota
flush chain inet flota to_flota
flush chain inet flota from_nodes
flush chain inet flota to_ports
flush chain inet flota leaks
flush chain inet flota prerouting
flush chain inet flota output
flush chain inet flota ports_prerouting
flush chain inet flota ports_output
flush chain inet flota forward
flush chain inet flota postrouting
table inet flota {{
    chain from_wan {{
        {tunnelled} accept
        tcp dport {TRANSFER_PORTS} accept
        meta l4proto {{ icmp, icmpv6 }} accept
        ct state established,related accept
        drop
    }}
    chain leaks {{
        ip daddr {TUNNEL_RANGES[4]} ip daddr != @lookalikes {tunnelled} oifname != {wan} drop
        ip6 daddr {TUNNEL_RANGES[6]} {tunnelled} oifname != {wan} drop
    }}
    chain from_flota {{
        iifname {wan} goto from_wan
        udp dport {port} drop
    }}
    chain input {{
        iifname "fl-*" goto from_flota
        th dport != {port} accept
        ip saddr {TUNNEL_RANGES[4]} ip saddr != @lookalikes udp dport {port} drop
        ip saddr @peers accept
        ip6 saddr {TUNNEL_RANGES[6]} udp dport {port} drop
        ip6 saddr @peers6 accept
        udp dport {port} @th,96,24 @identifiers drop
    }}
    chain from_nodes {{
        {ACCEPT_OWN_TRAFFIC}
        udp dport {port} accept
    }}
    chain to_ports {{
        ip saddr vmap @nodes
        ip6 saddr vmap @nodes6
        meta nfproto ipv4 dnat ip to meta l4proto . th dport . ip daddr map @local
        meta nfproto ipv4 dnat ip to meta l4proto . th dport map @published
        meta nfproto ipv6 dnat ip6 to meta l4proto . th dport . ip6 daddr map @local6
        meta nfproto ipv6 dnat ip6 to meta l4proto . th dport map @published6
        goto ranges
    }}
    chain prerouting {{
        ip daddr 127.0.0.0/8 accept
        {to_servers}
        iifname != {wan} fib daddr type local goto to_ports
    }}
    chain output {{
        ip daddr {LOCAL_MANAGER_HOST} accept
        fib daddr type local goto to_ports
    }}
    chain ports_prerouting {{
        meta priority {SELECTED} meta nfproto ipv4 meta priority set {HELD} dnat ip to ip daddr
        meta priority {SELECTED} meta nfproto ipv6 meta priority set {HELD} dnat ip6 to ip6 daddr
        ip daddr 127.0.0.0/8 accept
        iifname != {wan} fib daddr type local meta nfproto vmap @before_docker
    }}
    chain ports_output {{
        ip daddr {LOCAL_MANAGER_HOST} accept
        fib daddr type local meta nfproto vmap @before_docker
    }}
    chain to_flota {{
        oifname {wan} drop
        ct status dnat accept
        iifname != "fl-*" ct state established,related accept
        drop
    }}
    chain forward {{
        iifname {wan} oifname {wan} accept
        iifname {wan} drop
        oifname "fl-*" goto to_flota
        meta l4proto != udp accept
        iifname "fl-*" udp dport {port} ct direction reply ip daddr != @peers accept
        iifname "fl-*" udp dport {port} ct direction reply ip6 daddr != @peers6 accept
        iifname "fl-*" udp dport {port} drop
    }}
    chain postrouting {{
        {from_lookalike}
        oifname {wan} ip saddr != {{ {TUNNEL_RANGES[4]}, {PROBE_RANGE} }} masquerade
        ip saddr {{ 127.0.0.0/8, {UPLINK_RANGE} }} oifname "fl-*" masquerade
        ip saddr {UPLINK_RANGE} masquerade
        ip6 saddr {{ ::1, {UPLINK_RANGE_IPV6} }} oifname "fl-*" masquerade
        ip6 saddr {UPLINK_RANGE_IPV6} masquerade
    }}
}}
"""


def checksum_removal(port: int) -> str:
    """Return the rules for a node that receives VXLAN through IPv4 tunnels between nodes.

    Masquerading corrupts VXLAN's UDP checksum when the inner checksum is offloaded, so the receiver clears the
    checksum; WireGuard already authenticates the packet. (IPv6 requires a checksum: see wan/links.py.)
    """
    return f"""
table inet flota {{ chain checksums {{ type filter hook prerouting priority raw; policy accept; }}; }}
flush chain inet flota checksums
add rule inet flota checksums iifname "{WAN_PREFIX}*" meta nfproto ipv4 udp dport {port} udp checksum set 0
"""


def known_peers(identifiers: Iterable[int], peers: Iterable[str]) -> str:
    """Return commands that accept frames with these VXLAN identifiers only from `peers`."""
    addresses = sorted(peers)
    elements = {
        "identifiers": [f"{identifier:#x}" for identifier in sorted(identifiers)],
        "peers": [address for address in addresses if version_of(address) == 4],
        "peers6": [address for address in addresses if version_of(address) == 6],
    }
    lines = [f"flush set inet flota {name}" for name in elements]
    lines += [f"add element inet flota {name} {{ {', '.join(row)} }}" for name, row in elements.items() if row]
    return "".join(f"{line}\n" for line in lines)


def lookalikes(addresses: Iterable[str] | None) -> str:
    """Return commands that allow VXLAN for these real node addresses in the tunnels' range. None changes nothing."""
    if addresses is None:
        return ""
    row = ", ".join(sorted(addresses))
    return "flush set inet flota lookalikes\n" + (f"add element inet flota lookalikes {{ {row} }}\n" if row else "")


def without_maps(listing: str) -> str:
    """Strip the contents of all maps, and the published ranges, from a table listing."""
    return _MAP.sub(r"\t\1", listing)


def gate_rules(routing: Mapping[int, Set[str]], outside: Set[str], own_macs: Set[str]) -> str:
    """Return rules that block routing between the `outside` interfaces (router.py).

    `routing` has the IP versions to block, each with the interfaces whose packets the machine routes without flota.
    With br_netfilter, bridged frames pass this hook too. Unlike routed ones, they are not addressed to `own_macs`.
    """
    drops = []
    for version, interfaces in sorted(routing.items()):
        exempt = "".join(f'iifname != "{name}" ' for name in sorted(interfaces))
        drops.append(f"meta nfproto ipv{version} iifname @outside oifname @outside {exempt}drop")
    names = [f'"{name}"' for name in outside]
    return f"""{remove_table(GATE)}
table inet {GATE} {{
    set outside {{ type ifname; {_elements(names)}; }}
    set own_macs {{ type ether_addr; {_elements(own_macs)}; }}
    chain forward {{
        type filter hook forward priority filter; policy accept;
        iifname "fl-*" accept
        oifname "fl-*" accept
        meta oifkind "bridge" ether daddr != @own_macs accept
        {"; ".join(drops)}
    }}
}}
"""


def _elements(elements: Iterable[str]) -> str:
    listed = ", ".join(sorted(elements))
    return f"elements = {{ {listed} }}" if listed else ""


def network_rules(*, ingress: bool) -> str:
    """Return the rules for a network's namespace. Outgoing packets are masqueraded with the uplink's address.

    On the ingress network, connections may arrive over VXLAN from other nodes. The map `entries` marks such a
    connection by the entry node's MAC, and replies are routed by that mark (segment.py).

    Each entry node also has its own conntrack zone, for the original direction only. A client may use the same source
    port through several nodes. If those connections reach the same task, the zones let the kernel tell them apart and
    give the second one another port.

    The chain `routed` clears the marks, which the node's own routing rules would otherwise see on the VXLAN packet.
    VPNs have such rules: Tailscale keeps packets whose mark has 0x08 as its second byte out of its tunnel.
    """
    rules = """
table inet flota {
    map published { type inet_proto . inet_service : verdict; }
    map entries { type ether_addr : mark; }
    map zones { typeof ether saddr : ct zone; }
    chain prerouting { type nat hook prerouting priority dstnat; policy accept; }
    chain postrouting { type nat hook postrouting priority srcnat; policy accept; }
}
flush chain inet flota prerouting
flush chain inet flota postrouting
table inet flota {
    chain prerouting {
        iifname "out0" meta l4proto . th dport vmap @published
    }
    chain postrouting {
        oifname "out0" masquerade
    }
}
"""
    entry_nodes = """
table inet flota {
    chain zones { type filter hook prerouting priority raw; policy accept; }
    chain marks { type filter hook prerouting priority mangle; policy accept; }
}
flush chain inet flota zones
flush chain inet flota marks
table inet flota {
    chain zones {
        iifname "br0" ct original zone set ether saddr map @zones
    }
    chain marks {
        ct state new iifname "br0" ct mark set ether saddr map @entries
        ct mark != 0 ct direction reply iifname "br0" meta mark set ct mark
    }
    chain routed {
        type filter hook postrouting priority mangle; policy accept;
        meta mark set 0
    }
}
"""
    return rules + (entry_nodes if ingress else "")


def inner_rules(near: str, near_ipv6: str = "") -> str:
    """Return rules for connections from programs in the ingress network's namespace to tasks.

    The source becomes `near`, the address of the node's end of the uplink. The namespace's own addresses
    (INNER_ADDRESS, the gateway) exist on every node, so remote tasks would send their replies to their own node. Only
    probes use IPv6.
    """
    probes = f'oifname "br0" icmpv6 type echo-request fib saddr type local snat ip6 to {near_ipv6}' if near_ipv6 else ""
    return f"""{remove_table("flota-inner")}
table inet flota-inner {{
    chain postrouting {{
        type nat hook postrouting priority srcnat; policy accept;
        oifname "br0" meta nfproto ipv4 fib saddr type local snat ip to {near}
        {probes}
    }}
}}
"""


def entries(marks: dict[str, int]) -> str:
    """Return commands that replace the entry nodes' marks and zones with `marks` (MAC → mark)."""
    lines = ["flush map inet flota entries", "flush map inet flota zones"]
    if marks:
        elements = ", ".join(f"{mac} : {mark:#x}" for mac, mark in sorted(marks.items()))
        zones = ", ".join(f"{mac} : {zone_of(mark)}" for mac, mark in sorted(marks.items()))
        lines += [
            f"add element inet flota entries {{ {elements} }}",
            f"add element inet flota zones {{ {zones} }}",
        ]
    return "".join(f"{line}\n" for line in lines)


def segment_size_rules(mtu: int) -> str:
    """Return rules for a network's namespace that clamp the TCP MSS between nodes to `mtu`. 0 removes the clamp."""
    removal = f"{SEGMENT_SIZES} {{}}\ndelete {SEGMENT_SIZES}\n"
    if not mtu:
        return removal
    return f"""{removal}
{SEGMENT_SIZES} {{
    chain clamp {{
        ether type ip tcp flags & syn == syn tcp option maxseg size set {mtu - 40}
        ether type ip6 tcp flags & syn == syn tcp option maxseg size set {mtu - 60}
    }}
    chain prerouting {{ type filter hook prerouting priority filter; iifname "vxlan0" jump clamp; }}
    chain postrouting {{ type filter hook postrouting priority filter; oifname "vxlan0" jump clamp; }}
}}
"""


def remove_table(name: str = "flota") -> str:
    """Return commands that remove one of flota's tables if it exists."""
    return f"table inet {name} {{}}\ndelete table inet {name}\n"


def inner_hold_rules(ports: Iterable[int], front_ports: Iterable[int]) -> str:
    """Return rules that drop, instead of refuse, a task's connections to these closed ports of its own.

    They do so only once a client has connected: the task answers a SYN from outside on any port, or an earlier
    connection to one of the `front_ports` carries a packet. The kernel notes that in the set `clients` before the
    program can read a request. New rules keep that set.
    """
    return f"""
table inet flota-inner-hold {{
    set clients {{ type inet_proto; flags dynamic; size 1; }}
    set ports {{ type inet_service; }}
    set front_ports {{ type inet_service; }}
    chain input {{ type filter hook input priority filter; policy accept; }}
    chain output {{ type filter hook output priority filter; policy accept; }}
}}
flush chain inet flota-inner-hold input
flush chain inet flota-inner-hold output
flush set inet flota-inner-hold ports
flush set inet flota-inner-hold front_ports
table inet flota-inner-hold {{
    set ports {{ type inet_service; {_elements(map(str, ports))}; }}
    set front_ports {{ type inet_service; {_elements(map(str, front_ports))}; }}
    chain input {{
        iifname != "lo" tcp dport @front_ports tcp flags & (syn | rst | ack) == ack add @clients {{ meta l4proto }}
    }}
    chain output {{
        oifname != "lo" tcp flags & (syn | ack) == syn | ack add @clients {{ meta l4proto }}
        oifname "lo" meta l4proto @clients tcp sport @ports tcp flags & (rst | ack) == rst | ack tcp sequence 0 drop
    }}
}}
"""


def closing_rules() -> str:
    """Return rules for a stopping task's namespace that drop, instead of refuse, connections to closed ports.

    New connections no longer go to the task, but a SYN may still be in flight or be retransmitted after a second. If
    the SYN is dropped, the client retransmits it and reaches another task, because this task's conntrack entry is
    deleted. A refusal is recognized as the only reset with sequence number 0 (RFC 9293, 3.10.7.1).
    """
    return """
table inet flota-closing {
    chain output {
        type filter hook output priority filter; policy accept;
        oifname != "lo" tcp flags & (rst | ack) == rst | ack tcp sequence 0 drop
    }
}
"""
