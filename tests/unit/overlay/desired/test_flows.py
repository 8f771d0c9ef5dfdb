"""Which conntrack entries are stale."""

from ipaddress import ip_address

import pytest

from flota.overlay.desired import flows
from flota.overlay.kernel.conntrack import Direction, Flow

HOSTS = {
    name: ip_address(address).packed
    for name, address in {
        "client": "192.0.2.9", "node": "192.0.2.1", "uplink": "169.254.192.1", "former": "169.254.192.3",
        "vip": "10.0.0.2", "ready": "10.0.0.5", "stopping": "10.0.0.6", "gone": "10.0.0.7", "other": "10.0.0.8",
    }.items()
}  # fmt: skip
is_local = HOSTS["node"].__eq__


def flow(text):
    """Parse "PROTOCOL SOURCE DESTINATION", followed by the source and the destination after NAT."""
    protocol, *ends = text.split()
    ends = [(HOSTS[host], int(port or 53)) for host, _, port in (end.partition(":") for end in ends)]
    number = {"tcp": 6, "udp": 17}[protocol]
    return Flow(*(Direction(a[0], b[0], number, a[1], b[1]) for a, b in (ends[:2], ends[:1:-1])))


def cases(stale, kept):
    return pytest.mark.parametrize(("entry", "is_stale"), [(entry, entry in stale) for entry in (*stale, *kept)])


@cases(
    stale=["tcp node vip node gone", "udp node vip node vip"],
    kept=[
        "tcp node vip node stopping",
        "tcp node vip node node",
        "tcp node gone node gone",
        "tcp node client node gone",
    ],
)
def test_in_a_task(entry, is_stale):
    paths = {HOSTS["vip"]: {HOSTS["ready"], HOSTS["stopping"]}}
    assert flows.is_stale_in_task(paths, paths, is_local, flow(entry)) is is_stale


@cases(
    stale=[
        "tcp client uplink client gone", "udp client uplink client uplink", "udp client uplink client other",
        "udp client uplink client ready:54", "udp client uplink:99 client ready", "udp gone client uplink client",
    ],
    kept=[
        "udp client uplink client ready", "udp client uplink client stopping", "udp client uplink:54 client stopping",
        "tcp client uplink:99 client ready", "tcp client uplink client uplink", "udp ready client uplink client",
    ],
)  # fmt: skip
def test_in_a_network(entry, is_stale):
    living = {HOSTS["ready"]: "dns", HOSTS["stopping"]: "dns", HOSTS["other"]: "web"}
    ports = {53: {HOSTS["ready"]: 53}, 54: {}}
    assert flows.is_stale_in_network(living, ports.get, flow(entry)) is is_stale


@cases(
    stale=[
        "tcp client node client former", "udp client node client former", "udp client node client node",
        "udp client node:99 client uplink:99", "udp former client node client",
    ],
    kept=[
        "tcp client node:99 client uplink:99", "udp client node client uplink", "tcp client node client node",
        "udp node client node client", "udp client node client other", "udp uplink client node client",
        "udp former:99 client node:99 client", "udp other client node client",
    ],
)  # fmt: skip
def test_in_the_node(entry, is_stale):
    def target(address, port):
        return (HOSTS["uplink"], 53) if port == 53 else None

    assert flows.is_stale_in_node({HOSTS["uplink"]}, target, is_local, flow(entry)) is is_stale


@cases(
    stale=[
        "udp other:51821 node:51820 other:51821 uplink:51820", "udp node:51820 other:51820 node:1024 other:51820",
        "udp other node:4789 other uplink:4789",
    ],
    kept=[
        "udp client:51820 node:51820 client:51820 uplink:51820", "udp other node:51820 other uplink:51820",
        "udp node:51820 other:51820 node:51820 other:51820",
    ],
)  # fmt: skip
def test_tunnels_beside_a_published_port(entry, is_stale):
    assert flows.is_diverted_tunnel({HOSTS["other"]}, 4789, flow(entry)) is is_stale


@cases(
    stale=["udp uplink client uplink client", "udp node other:4789 node other:4789"],
    kept=["udp uplink client node client", "tcp uplink node uplink node", "udp node client:4789 node client:4789"],
)
def test_after_the_nodes_rules_were_missing(entry, is_stale):
    assert flows.lacks_masquerade({HOSTS["other"]}, 4789, is_local, flow(entry)) is is_stale
