"""The nftables rules that keep tasks from reaching each other over the ingress network. Pure.

All services with a route or a published port share that network, regardless of their stack. It must carry only
connections from a published port or the reverse proxy, and their replies.

The rules match bridge ports, not addresses. They therefore cover both IP versions, subnets that are added or retired
later, and forged source addresses.
"""

from flota.overlay.addresses import NODE_MAC_PREFIX

_TABLE = "flota-isolation"
# The packet mark for "sent by a task of this node". All other marks stand for nodes (desired/marks.py).
_FROM_TASK = 1


def rules() -> str:
    """Return the rules for the ingress network's namespace. Loading them again replaces them.

    A task could reach another task across the bridge or through the gateway. The bridge passes only ICMP echoes to
    other nodes, which `network doctor` needs. The gateway drops packets with the task mark. Replies to other nodes
    still pass, because `rules.network_rules` has replaced their mark with the entry node's mark.
    """
    return f"""
table bridge {_TABLE} {{}}
delete table bridge {_TABLE}
table bridge {_TABLE} {{
    chain prerouting {{
        type filter hook prerouting priority filter; policy accept;
        iifname "vxlan0" accept
        @ll,48,16 0x{NODE_MAC_PREFIX.hex()} drop comment "a task poses as a node"
    }}
    chain input {{
        type filter hook input priority filter; policy accept;
        iifname != "vxlan0" meta mark set {_FROM_TASK}
    }}
    chain forward {{
        type filter hook forward priority filter; policy drop;
        oifname "vxlan0" icmp type {{ echo-request, echo-reply }} accept
        oifname "vxlan0" icmpv6 type {{ echo-request, echo-reply }} accept
    }}
}}
table inet {_TABLE} {{}}
delete table inet {_TABLE}
table inet {_TABLE} {{
    chain forward {{
        type filter hook forward priority filter; policy accept;
        meta mark {_FROM_TASK} oifname "br0" drop
    }}
}}
"""


def is_loaded(tables: str) -> bool:
    """Whether the output of `list tables` shows these rules."""
    return all(f"table {family} {_TABLE}\n" in tables for family in ("bridge", "inet"))
