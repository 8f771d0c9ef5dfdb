"""The nftables rules of the node and of networks, as text for libnftables.load.

flota's tables are `inet flota` in the node's namespace (node_table.py), `inet flota` in each network's namespace, and
`ip flota` in each task's namespace (load_balancing/messages.py). Other programs' rules are never touched. The rules are
static: only sets and maps change, and desired/published_ports.py fills the maps. Loading the rules again is harmless.
"""

import re
from collections.abc import Iterable, Mapping, Set

from flota.overlay.addresses import version_of
from flota.overlay.desired.marks import zone_of
from flota.specs.networks.node_ports import BETWEEN_NODES, IMAGE_PORT, TCP, UDP, VOLUME_PORTS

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
_FRAGMENTS = "flota-fragments"
# The values of `meta priority` for the stages of a connection's first packet (admission.py).
SELECTED, HELD, ADMITTED = "f107:3", "f107:1", "f107:2"
PRECEDE_DOCKER = "add element inet flota before_docker { ipv4 : goto to_ports, ipv6 : goto to_ports }\n"
END_PRECEDING_DOCKER = "flush map inet flota before_docker\n"
_MAP = re.compile(r"^\t(map \w+|chain ranges) \{.*?^\t\}", re.MULTILINE | re.DOTALL)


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


def fragmentation_rules() -> str:
    """Return rules for a network's namespace that let it fragment UDP over IPv4 from outside, despite "don't fragment".

    The network's MTU is smaller than clients expect, and many never get or heed ICMP. A packet with that flag may have
    any ID, often always 0, and reassembly would then join pieces of different datagrams. The new ID is random rather
    than counted, because a packet with segmentation offload uses a run of IDs.

    Linux 7 lets only an ingress chain clear the flag. Older kernels remove the chain together with `out0`.
    """
    return f"""table netdev {_FRAGMENTS} {{}}
delete table netdev {_FRAGMENTS}
table netdev {_FRAGMENTS} {{
    chain fragmentable {{
        type filter hook ingress device "out0" priority filter; policy accept;
        ip protocol udp ip length > 576 ip frag-off 0x4000 ip id set meta random ip frag-off set 0
    }}
}}
"""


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
