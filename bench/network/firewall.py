"""The cost of letting a node's firewall decide: `python -m bench.network.firewall`. Needs root.

A client outside the cluster measures the figures of traffic.py through a published port, on nodes that have the same
firewall. On "bypassed" the port is exempt, as all were in 0.10.0. On "enforced" the firewall decides.
"""

import tempfile
from contextlib import closing
from pathlib import Path

from bench.network.paths import PORT, Way, compare, large_network, plain_machine, show, summary
from flota.v1.dispatcher_pb2 import NetworkService
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.machines import Machines, Node, peer, task, update

FIREWALL = f"""table inet bench {{
    chain input {{
        type filter hook input priority filter; policy drop;
        ct state established,related accept
        iifname "lo" accept
        tcp dport {PORT} accept
    }}
}}"""


def publish(node: Node) -> str:
    """Start a task with a published port behind the firewall, and return the task's namespace."""
    node.sh(f"nft '{FIREWALL}'")
    place = large_network(ingress=True)
    server = task("published", "published", 1, (place, "10.90.0.5/16"))
    ports = [PortConfig(target_port=PORT, published_port=PORT)]
    service = NetworkService(network_id=place.id, service_id=server.service_id, service_name="published", ports=ports)
    node.apply(update(place), update(service), update(peer(server, node, place)), complete=True)
    return str(node.attach(server)["sandboxes"][0]["netns"])


def main() -> None:
    with (
        closing(Machines(Path(tempfile.mkdtemp(prefix="flota-bench-")), 2)) as machines,
        plain_machine(machines, 90) as client,
    ):
        nodes = dict(zip(("bypassed", "enforced"), machines.nodes, strict=True))
        ways = [Way(name, client.netns, publish(node), node.address) for name, node in nodes.items()]
        nodes["enforced"].call("enforce_firewall")
        if str(PORT) not in nodes["enforced"].sh("nft list table ip flota-admit"):
            raise RuntimeError("the firewall does not decide about the port")
        show(summary(compare(*ways), ("enforced", "bypassed")))


if __name__ == "__main__":
    main()
