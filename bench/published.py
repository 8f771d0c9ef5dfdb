"""Overhead of published ports: `python -m bench.published`. Needs root; creates and removes its own namespaces.

A client outside the cluster reaches a task on the second node through the published port of the first node
("published") and of the second node ("published_there"). The baseline ("forwarded") is a machine without flota that
forwards the port to another machine with two nftables rules. The rows are those of bench.overlay, and use iperf3 if it
is installed.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.overlay import Way, compare, ratio, verdict
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.machines import Machines, network, peer, run, task, update

# The ports of iperf3 and of bench.overlay's own server.
PORTS = (5201, 9000)
FORWARDER, SERVER = "192.0.2.98", "192.0.2.99"


def published(machines: Machines) -> dict[str, float]:
    """Measure all rows, on two nodes that have no ingress network yet."""
    a, b = machines.nodes
    place = network(0, "ingress", ingress=True)
    server = task("published", "published", 1, (place, "10.90.0.5/24"))
    service = NetworkService(
        network_id=place.id,
        service_id=server.service_id,
        service_name="published",
        ports=[PortConfig(protocol=PortConfig.PROTOCOL_TCP, target_port=port, published_port=port) for port in PORTS],
    )
    nodes = [
        NetworkPeer(network_id=place.id, task_id=one.node_id, node_id=one.node_id, vtep=one.address) for one in (a, b)
    ]
    machines.apply(update(place), update(service), *map(update, nodes), complete=True)
    b.attach(server)
    machines.apply(update(peer(server, b, place)))
    client, inner = f"/run/netns/{machines.wire}", f"{b.run_directory}/netns/{server.id}"
    rows: dict[str, float] = {}
    with forwarder(machines) as far:
        throughputs = compare(
            rows,
            Way("forwarded", client, far, FORWARDER),
            Way("published", client, inner, a.address),
            Way("published_there", client, inner, b.address),
        )
    rows["published_to_forwarded"] = ratio(throughputs, "published", "forwarded")
    rows["published_there_to_forwarded"] = ratio(throughputs, "published_there", "forwarded")
    rows["published_adds_us"] = rows["published_round_trip_us"] - rows["forwarded_round_trip_us"]
    return rows


@contextmanager
def forwarder(machines: Machines) -> Iterator[str]:
    """Create two machines without flota. The first forwards `PORTS` to the second, whose namespace is yielded."""
    names = [f"{machines.prefix}-{letter}" for letter in "fs"]
    rules = (
        "table ip bench {\n"
        "chain prerouting { type nat hook prerouting priority dstnat; policy accept;\n"
        f"tcp dport {{ {', '.join(map(str, PORTS))} }} dnat to {SERVER}\n}}\n"
        "chain postrouting { type nat hook postrouting priority srcnat; policy accept;\nmasquerade\n}\n}\n"
    )
    try:
        for name, address in zip(names, (FORWARDER, SERVER), strict=True):
            run("ip", "netns", "add", name)
            link = ["ip", "link", "add", name[-12:], "netns", machines.wire, "type", "veth"]
            run(*link, "peer", "name", "eth0", "netns", name)
            run("ip", "-n", machines.wire, "link", "set", name[-12:], "master", "bru", "up")
            run("ip", "-n", name, "addr", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", name, "link", "set", "eth0", "up")
        run("ip", "netns", "exec", names[0], "sysctl", "-qw", "net.ipv4.ip_forward=1")
        run("ip", "netns", "exec", names[0], "nft", rules)
        yield f"/run/netns/{names[1]}"
    finally:
        for name in names:
            run("ip", "netns", "del", name, check=False)


def main() -> None:
    machines = Machines(Path(tempfile.mkdtemp(prefix="flota-bench-")), 2)
    try:
        rows = published(machines)
    finally:
        machines.close()
    for name, value in rows.items():
        print(f"{name:32} {value:12.2f}   {verdict(name, value)}".rstrip())
    print(f"load {', '.join(f'{value:.1f}' for value in os.getloadavg())}")


if __name__ == "__main__":
    main()
