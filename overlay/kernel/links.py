"""Builds the netlink requests for links, addresses, routes and rules of segments and attachments. Pure."""

import errno
import socket
from typing import Any

from flota.overlay.addresses import interface
from flota.overlay.kernel import netlink
from flota.overlay.kernel.netlink import Message

UP = 1
# Set on both ends of a veth pair. Otherwise the kernel creates a queue per CPU, and then removes all but one while it
# holds the global link lock (drivers/net/veth.c, veth_init_queues).
ONE_QUEUE = (("IFLA_NUM_TX_QUEUES", 1), ("IFLA_NUM_RX_QUEUES", 1))
_MAIN_TABLE = 254
STATIC_ROUTE, _UNICAST, _ONLINK = 4, 1, 4  # RTPROT_STATIC, RTN_UNICAST, RTNH_F_ONLINK
_LINK = 253  # RT_SCOPE_LINK
_TO_TABLE = 1  # FR_ACT_TO_TBL
_LOCAL = 2  # RTN_LOCAL
# In the node's namespace: the table and rule priority for replies to ::1 that did not arrive on lo. The table number
# never collides with a mark.
_LOOPBACK_TABLE, _LOOPBACK_PLACE = 0xF107A, 30000
# In a task's namespace: the table and rule priority that send replies to LAN clients through the gateway.
_WAY_BACK_TABLE, _WAY_BACK_PLACE = 0xF10BA, 30002
# In a network's namespace: the priority of all mark rules. Without a fixed priority, the kernel accepts duplicates.
_MARK_PLACE = 30001
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


_RULE: dict[str, Any] = {
    "family": socket.AF_INET6,
    "dst_len": 128,
    "action": _TO_TABLE,
    # Without a fixed priority, the kernel would accept a duplicate of the rule.
    "attributes": [("FRA_DST", "::1"), ("FRA_PRIORITY", _LOOPBACK_PLACE), ("FRA_TABLE", _LOOPBACK_TABLE)],
}


def family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def kind(name: str, data: list[Any]) -> tuple[str, Any]:
    """Return the attribute that sets a new link's type."""
    return "IFLA_LINKINFO", [("IFLA_INFO_KIND", name), ("IFLA_INFO_DATA", data)]


def veth(peer: list[Any]) -> tuple[str, Any]:
    """Return the attribute for a veth pair. `peer` describes the other end, which can only be set up later."""
    return kind("veth", [("VETH_INFO_PEER", peer)])


def new_link(what: str, attributes: list[Any], *, up: bool = True) -> Message:
    flags = UP if up else 0
    return netlink.add(netlink.RTM_NEWLINK, what, flags=flags, change=flags, attributes=attributes)


def link_up(index: int, name: str) -> Message:
    return netlink.message(netlink.RTM_NEWLINK, 0, f"{name} up", index=index, flags=UP, change=UP, attributes=[])


def link_change(index: int, what: str, attributes: list[Any]) -> Message:
    """Change attributes of an existing link."""
    return netlink.message(netlink.RTM_NEWLINK, 0, what, index=index, attributes=attributes)


def link_mtu(index: int, mtu: int) -> Message:
    return link_change(index, f"MTU {mtu}", [("IFLA_MTU", mtu)])


def link_name(index: int, name: str) -> Message:
    """Rename a link, which must be down."""
    return netlink.message(netlink.RTM_NEWLINK, 0, f"the name {name}", index=index, attributes=[("IFLA_IFNAME", name)])


def link_down(name: str) -> Message:
    """Set a link down. A missing link is not an error."""
    named = [("IFLA_IFNAME", name)]
    gone = (errno.ENODEV,)
    return netlink.message(netlink.RTM_NEWLINK, 0, f"{name} down", flags=0, change=UP, attributes=named, ignore=gone)


def link_removal(name: str) -> Message:
    """Remove a link. A missing link is not an error."""
    return netlink.remove(netlink.RTM_DELLINK, f"removal of {name}", attributes=[("IFLA_IFNAME", name)])


def address_on(index: int, address: str, name: str) -> Message:
    """Put `address` (with prefix length) on an interface, usable at once (no duplicate address detection)."""
    parsed = interface("address", address)
    plain = address.partition("/")[0]
    nodad = 0x02
    return netlink.replace(
        netlink.RTM_NEWADDR,
        f"address {address} on {name}",
        family=family(plain),
        index=index,
        prefixlen=parsed.network.prefixlen,
        flags=nodad if parsed.version == 6 else 0,
        attributes=[("IFA_ADDRESS", plain), ("IFA_LOCAL", plain)],
    )


def default_route(index: int, gateway: str, *, table: int = _MAIN_TABLE, onlink: bool = False) -> Message:
    """Set the default route through `gateway` on link `index`. Use `onlink` if the gateway is outside its subnets."""
    return netlink.replace(
        netlink.RTM_NEWROUTE,
        f"default route through {gateway}",
        family=family(gateway),
        dst_len=0,
        table=table if table < 256 else 0,
        proto=STATIC_ROUTE,
        scope=0,
        type=_UNICAST,
        flags=_ONLINK if onlink else 0,
        attributes=[("RTA_GATEWAY", gateway), ("RTA_OIF", index), ("RTA_TABLE", table)],
    )


def table_removal(table: int, version: int) -> Message:
    """Remove a routing table that has only a default route. A missing table is not an error."""
    return netlink.remove(
        netlink.RTM_DELROUTE,
        f"removal of routing table {table}",
        family=_FAMILIES[version],
        dst_len=0,
        table=0,
        attributes=[("RTA_TABLE", table)],
    )


def prefix_route(index: int, prefix: str, source: str = "") -> Message:
    """Set the route to `prefix` through link `index`, with the preferred source address `source`."""
    network, _, length = prefix.partition("/")
    return netlink.replace(
        netlink.RTM_NEWROUTE,
        f"route to {prefix}",
        family=family(network),
        dst_len=int(length),
        table=_MAIN_TABLE,
        proto=STATIC_ROUTE,
        scope=_LINK,
        type=_UNICAST,
        attributes=[("RTA_DST", network), ("RTA_OIF", index), *([("RTA_PREFSRC", source)] if source else [])],
    )


def route_removal(index: int, prefix: str) -> Message:
    """Remove the route to `prefix` on link `index`, regardless of who added it. A missing route is not an error."""
    network, _, length = prefix.partition("/")
    return netlink.remove(
        netlink.RTM_DELROUTE,
        f"removal of the route to {prefix}",
        family=family(network),
        dst_len=int(length),
        table=_MAIN_TABLE,
        scope=_LINK,
        attributes=[("RTA_DST", network), ("RTA_OIF", index)],
    )


def address_removal(index: int, address: str) -> Message:
    """Remove `address` (prefix length optional) from an interface. A missing address is not an error."""
    plain = address.partition("/")[0]
    return netlink.remove(
        netlink.RTM_DELADDR,
        f"removal of address {address}",
        family=family(plain),
        index=index,
        prefixlen=interface("address", address).network.prefixlen,
        attributes=[("IFA_ADDRESS", plain), ("IFA_LOCAL", plain)],
    )


def way_back_rule(source: str) -> Message:
    """Add a rule that looks up packets from `source` in the table of `way_back` routes first."""
    return netlink.message(
        netlink.RTM_NEWRULE,
        netlink.CREATE,
        f"routing rule for packets from {source}",
        family=family(source),
        src_len=128 if ":" in source else 32,
        action=_TO_TABLE,
        ignore=(errno.EEXIST,),
        attributes=[("FRA_SRC", source), ("FRA_PRIORITY", _WAY_BACK_PLACE), ("FRA_TABLE", _WAY_BACK_TABLE)],
    )


def way_back(index: int, prefix: str, gateway: str) -> Message:
    """Add a route to `prefix` through `gateway` on link `index`, for packets that match a `way_back_rule`."""
    network, _, length = prefix.partition("/")
    return netlink.replace(
        netlink.RTM_NEWROUTE,
        f"route to {prefix} through {gateway}",
        family=family(network),
        dst_len=int(length),
        table=0,
        proto=STATIC_ROUTE,
        scope=0,
        type=_UNICAST,
        attributes=[("RTA_DST", network), ("RTA_GATEWAY", gateway), ("RTA_OIF", index), ("RTA_TABLE", _WAY_BACK_TABLE)],
    )


def loopback_rule() -> Message:
    """Add a rule that routes packets for ::1 with flota's routing table.

    The kernel's `local` table accepts them only from lo. IPv4 has route_localnet for this, but IPv6 has no equivalent.
    """
    return netlink.message(netlink.RTM_NEWRULE, netlink.CREATE, "routing rule for ::1", ignore=(errno.EEXIST,), **_RULE)


def loopback_rule_removal() -> Message:
    return netlink.remove(netlink.RTM_DELRULE, "removal of the routing rule for ::1", **_RULE)


def loopback_route(index: int, number: int) -> Message:
    """Make ::1 reachable through link `index`. `number` gives each link's route a distinct metric."""
    return netlink.message(
        netlink.RTM_NEWROUTE,
        netlink.CREATE,
        "route to ::1",
        family=socket.AF_INET6,
        dst_len=128,
        table=0,
        proto=STATIC_ROUTE,
        scope=0,
        type=_LOCAL,
        ignore=(errno.EEXIST,),
        attributes=[
            ("RTA_DST", "::1"),
            ("RTA_OIF", index),
            ("RTA_PRIORITY", number + 1),
            ("RTA_TABLE", _LOOPBACK_TABLE),
        ],
    )


def mark_rule(mark: int, version: int) -> Message:
    """Add a rule that routes packets with `mark` by the table of the same number."""
    return netlink.message(
        netlink.RTM_NEWRULE,
        netlink.CREATE,
        f"routing rule for mark {mark:#x}",
        family=_FAMILIES[version],
        action=_TO_TABLE,
        ignore=(errno.EEXIST,),
        attributes=[("FRA_PRIORITY", _MARK_PLACE), ("FRA_FWMARK", mark), ("FRA_TABLE", mark)],
    )


def mark_rule_removal(mark: int, version: int) -> Message:
    return netlink.remove(
        netlink.RTM_DELRULE,
        f"removal of the routing rule for mark {mark:#x}",
        family=_FAMILIES[version],
        action=_TO_TABLE,
        attributes=[("FRA_FWMARK", mark), ("FRA_TABLE", mark)],
    )
