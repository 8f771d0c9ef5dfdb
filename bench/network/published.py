"""Overhead of published ports: `python -m bench.network.published`. Needs root; creates and removes its own namespaces.

A client outside the cluster measures the figures of traffic.py on these paths:
- "there", "across": a published port at the task's node, and at another node. With "_1000", the nodes have 1,000
  services with a published port each.
- "limit_there", "limit_across": plain routing to the tasks of a hand-made VXLAN, without any address translation.
- "forwarded": a machine that forwards the port to another machine with two nftables rules.
- "host_mode", "docker_host_mode": a port in host mode, of flota and of Docker Swarm.

Of the 1,000 services, 100 have an `allow` list, which adds a chain for every packet; the single service has none. A
port in host mode passes the network's namespace, which is one more hop than in Docker. Flowtables are not measured: the
benchmark's kernel lacks them.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from bench.network.docker_network import docker_paths
from bench.network.paths import (
    PORT,
    SERVICES,
    Host,
    Way,
    compare,
    large_network,
    other_services,
    plain_machine,
    plain_vxlan,
    show,
    summary,
)
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.machines import Machines, Node, network, peer, task, update

RATIOS = (
    ("there", "limit_there"),
    ("across", "limit_across"),
    ("there", "forwarded"),
    ("across", "forwarded"),
    ("limit_across", "forwarded"),
    ("there_1000", "there"),
    ("across_1000", "across"),
    ("host_mode", "docker_host_mode"),
)


def routing_mesh(client: Host, a: Node, b: Node, services: int) -> list[Way]:
    """Start a task on `b`, and return the paths through its published ports."""
    place, suffix = large_network(ingress=True), f"_{services}" if services > 1 else ""
    server = task("published", "published", 1, (place, "10.90.0.5/16"))
    ports = [PortConfig(target_port=port, published_port=port) for port in (PORT, PORT + 1)]
    service = NetworkService(network_id=place.id, service_id=server.service_id, service_name="published", ports=ports)
    nodes = [
        NetworkPeer(network_id=place.id, task_id=one.node_id, node_id=one.node_id, vtep=one.address) for one in (a, b)
    ]
    for node, other in ((a, b), (b, a)):
        others = map(update, other_services(place, other, services - 1))
        node.apply(update(place), update(service), *map(update, nodes), *others, complete=True)
    inner = b.attach(server)["sandboxes"][0]["netns"]
    for node in (a, b):
        node.apply(update(peer(server, b, place)))
    return [
        Way(f"there{suffix}", client.netns, inner, b.address),
        Way(f"across{suffix}", client.netns, inner, a.address, PORT + 1),
    ]


def host_mode(client: Host, node: Node) -> Way:
    """Start a task with a port in host mode, and return the path to it."""
    place, port = network(1, "bench"), PORT + 2
    server = task("host", "host", 1, (place, "10.90.1.2/24"))
    server.endpoint.ports.add(target_port=port, published_port=port, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    node.apply(update(place), update(peer(server, node, place)))
    return Way("host_mode", client.netns, node.attach(server)["sandboxes"][0]["netns"], node.address, port)


@contextmanager
def baselines(machines: Machines, client: Host) -> Iterator[list[Way]]:
    """Yield the paths through machines without flota."""
    with (
        plain_machine(machines, 98) as forwarder,
        plain_machine(machines, 99) as server,
        plain_vxlan(machines) as ((router, _), (near, far)),
    ):
        forwarder.sh(f"""sysctl -qw net.ipv4.ip_forward=1; nft 'table ip bench {{
            chain prerouting {{ type nat hook prerouting priority dstnat; tcp dport {PORT} dnat to {server.address}; }}
            chain postrouting {{ type nat hook postrouting priority srcnat; masquerade; }}
        }}'""")
        client.sh(f"ip route add default via {router.address}")
        yield [
            Way("forwarded", client.netns, server.netns, forwarder.address),
            Way("limit_there", client.netns, near.netns, near.address),
            Way("limit_across", client.netns, far.netns, far.address),
        ]


def main() -> None:
    with (
        closing(Machines(Path(tempfile.mkdtemp(prefix="flota-bench-")), 4)) as machines,
        plain_machine(machines, 90) as client,
        baselines(machines, client) as plain,
        docker_paths() as (_, docker),
    ):
        a, b, c, d = machines.nodes
        ways = [*routing_mesh(client, a, b, 1), *routing_mesh(client, c, d, SERVICES), host_mode(client, b)]
        show(summary(compare(*plain, *ways, docker), *RATIOS))
    print(f"load {', '.join(f'{value:.1f}' for value in os.getloadavg())}")


if __name__ == "__main__":
    main()
