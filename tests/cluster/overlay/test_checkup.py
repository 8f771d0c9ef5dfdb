"""A node's probes of the path to another node, over IPv4 and IPv6. Needs root."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf import text_format

from flota.v1.checks_pb2 import CheckedWay, NetworkReport
from tests.cluster.overlay.machines import Machines, run

# Probe both paths in parallel: most of the time is spent waiting for lost probes.
CHECK = """
import sys
from concurrent.futures import ThreadPoolExecutor
from flota.overlay.probing.diagnostics.node_checks import probe_path
from flota.v1.checks_pb2 import CheckedNode, NetworkReport
with ThreadPoolExecutor() as pool:
    ways = pool.map(lambda address: probe_path(CheckedNode(id="b", address=address), (4789, 51820)), sys.argv[1:])
    print(NetworkReport(ways=ways))
"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    machines = Machines(tmp_path, 2)
    yield machines
    machines.close()


def polled(machines: Machines) -> list[CheckedWay]:
    """Probe the paths from the first machine to the second, over IPv4 and IPv6."""
    a, b = machines.nodes
    text = a.sh(f"{sys.executable} -c '{CHECK}' {b.address} {b.ipv6_address}")
    ways = text_format.Parse(text, NetworkReport()).ways
    assert [way.address for way in ways] == [b.address, b.ipv6_address]
    return list(ways)


def test_path_probes_detect_mtu_blocked_ports_and_outages_over_both_ip_versions(machines: Machines) -> None:
    b = machines.nodes[1]
    for way in polled(machines):
        assert way.round_trip_seconds > 0
        assert (way.mtu, way.passes, list(way.rejected_ports), way.error) == (1500, 1500, [], ""), way.address

    # An MTU black hole: one hop silently drops larger packets.
    run("ip", "-n", machines.wire, "link", "set", "u2", "mtu", "1400")
    assert [(way.mtu, way.passes) for way in polled(machines)] == [(1500, 1400)] * 2
    run("ip", "-n", machines.wire, "link", "set", "u2", "mtu", "1500")

    b.sh(
        "nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; }; "
        "add rule inet wall in udp dport 4789 reject with icmpx admin-prohibited'"
    )
    assert [list(way.rejected_ports) for way in polled(machines)] == [[4789]] * 2

    b.sh("ip link set eth0 down")
    assert [way.round_trip_seconds for way in polled(machines)] == [0, 0]
