"""The nftables rules that enforce a service's `allow_from` in the namespace of one of its tasks. Pure.

Senders are identified by MAC, because a task that acts as a router may use other IP addresses. firewall/source_guard.py
prevents forged MACs. Refused packets are dropped instead of rejected. An allowed client that this node does not know
yet therefore succeeds with a retransmission.
"""

import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from flota.overlay.addresses import NODE_MAC_PREFIX
from flota.specs.networks.mac_addresses import mac_of
from flota.specs.networks.network_policy import Entry, parse_entry
from flota.v1.dispatcher_pb2 import NetworkPeer

TABLE = "flota-policy"
# The maximum number of (sender, port) counters that the kernel keeps between two readings.
_MAX_COUNTED = 4096
_COUNTED = re.compile(r"(?<![0-9a-f.:])([0-9a-f.:]+) \. (\w+) \. (\d+) counter packets (\d+)")
# Without /etc/protocols, nftables lists numbers.
_PROTOCOLS = {"6": "tcp", "17": "udp", "132": "sctp"}
_FAMILIES = {4: "ip", 6: "ip6"}

RESET_COUNTS = f"flush set inet {TABLE} refused4\nflush set inet {TABLE} refused6\n"


class Refused(NamedTuple):
    address: str
    protocol: str
    port: int
    packets: int


def rules(service_id: str, allow_from: Sequence[str], peers: Sequence[NetworkPeer]) -> str:
    """Commands that create the table, or replace its rules. `peers` are those on the task's networks."""
    # The mark keeps an admitted TCP connection open after its client task is gone, because data may be in flight. A
    # change to `allow_from` changes the mark.
    mark = zlib.crc32("\n".join(allow_from).encode()) or 1
    own = [peer for peer in peers if peer.service_id == service_id]
    admitted = list(_from(own, ""))
    for entry in filter(None, map(parse_entry, allow_from)):
        senders = [peer for peer in peers if entry.matches(peer.service_name, peer.stack)]
        admitted += _from(senders, _to(entry))
    lines = [
        f"meta l4proto tcp ct mark {mark} accept",
        "ct direction reply accept",
        'iifname "lo" accept',
        # Neighbour discovery, errors, and the nodes' probes.
        "meta l4proto { icmp, icmpv6 } accept",
        # Accept frames from the gateway, which carries only published ports and the reverse proxy.
        f"@ll,48,16 0x{NODE_MAC_PREFIX.hex()} accept",
        *(f"{match} ct mark set {mark} accept" for match in admitted),
        *(
            f"ct state new,established meta l4proto {{ tcp, udp, sctp }} "
            f"add @refused{version} {{ {family} saddr . meta l4proto . th dport counter }}"
            for version, family in _FAMILIES.items()
        ),
        "drop",
    ]
    counted = f". inet_proto . inet_service; flags dynamic; size {_MAX_COUNTED};"
    return f"""
table inet {TABLE} {{
    set refused4 {{ type ipv4_addr {counted} }}
    set refused6 {{ type ipv6_addr {counted} }}
    chain input {{ type filter hook input priority filter; policy accept; }}
}}
flush chain inet {TABLE} input
""" + "".join(f"add rule inet {TABLE} input {line}\n" for line in lines)


def refused(listing: str) -> list[Refused]:
    """The counts in a listing of the table."""
    return [
        Refused(address, _PROTOCOLS.get(protocol, protocol), int(port), int(packets))
        for address, protocol, port, packets in _COUNTED.findall(listing)
    ]


def _from(senders: Iterable[NetworkPeer], to: str) -> Iterator[str]:
    if macs := sorted({mac_of(peer.addresses[0]) for peer in senders if peer.addresses}):
        yield f"ether saddr {{ {', '.join(macs)} }} {to}"


def _to(entry: Entry) -> str:
    if entry.ports is None:
        return ""
    first, last = entry.ports
    ports = str(first) if first == last else f"{first}-{last}"
    return f"meta l4proto {entry.protocol or '{ tcp, udp, sctp }'} th dport {ports}"
