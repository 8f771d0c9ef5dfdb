"""CPU time of the data path probes: `python -m bench.data_path`. Needs root; takes about two minutes.

Three nodes probe a fourth node at the same time. The first prober is configured with a small swarm. The other two are
configured with 1,000 nodes and 5,000 tasks, whose addresses all point to the fourth node. The third loses every probe.

Each prober has ten dual-stack networks.
"""

import tempfile
import time
from pathlib import Path

from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.machines import Machines, Node, network, peer, task, update

NETWORKS = [network(number, f"net{number}", ingress=not number, ipv6_enabled=True) for number in range(10)]
SERVICES = 10
SECONDS = 60


def task_with(host: int) -> Task:
    places = [(place, f"10.90.{n}.{host}/24", f"fd00:90:{n}::{host}/64") for n, place in enumerate(NETWORKS)]
    return task(f"task{host}", "0", host, *places)


def join(node: Node, own: Task, target: Node, remote: Task, nodes: int, tasks: int) -> None:
    """Configure `node` with a swarm of `nodes` nodes and `tasks` tasks, all of which point to one task on `target`."""
    items: list[NetworkPeer | NetworkService] = []
    for number, place in enumerate(NETWORKS):
        items.append(peer(own, node, place))
        for count in range(tasks // len(NETWORKS)):
            copy = peer(remote, target, place)
            copy.task_id, copy.service_id = f"task{count}", f"svc{count % SERVICES}"
            copy.node_id = f"other{(number * tasks // len(NETWORKS) + count) % nodes}"
            items.append(copy)
        for count in range(SERVICES):
            service = NetworkService(network_id=place.id, service_id=f"svc{count}", answers_probes=True)
            if place.spec.ingress:
                service.ports.append(PortConfig(target_port=80, published_port=8000 + count))
            else:
                service.virtual_ip = f"10.90.{number}.{100 + count}/24"
                service.virtual_ipv6 = f"fd00:90:{number}::{100 + count}/64"
            items.append(service)
    node.apply(*map(update, NETWORKS), *map(update, items), complete=True)
    node.attach(own)
    target.apply(*(update(peer(own, node, place)) for place in NETWORKS))


def shares_of_a_core(nodes: list[Node]) -> list[float]:
    before = [node.call("processor")["seconds"] for node in nodes]
    time.sleep(SECONDS)
    return [(node.call("processor")["seconds"] - was) / SECONDS for node, was in zip(nodes, before, strict=True)]


def main() -> None:
    machines = Machines(Path(tempfile.mkdtemp(prefix="flota-bench-")), 4)
    try:
        *probing, target = machines.nodes
        remote = task_with(9)
        target.apply(*map(update, NETWORKS), complete=True)
        target.attach(remote)
        sizes = {"3 nodes, 100 tasks": (2, 100), "1,000 nodes, 5,000 tasks": (1000, 5000), "all lost": (1000, 5000)}
        for host, (node, size) in enumerate(zip(probing, sizes.values(), strict=True), 10):
            join(node, task_with(host), target, remote, *size)
        probing[-1].sh(f"ip route add blackhole {target.address}")
        idle = shares_of_a_core(probing)
        for node in probing:
            node.call("probe", real_time=True)
        for name, node, without, total in zip(sizes, probing, idle, shares_of_a_core(probing), strict=True):
            found = len(node.call("conditions")["conditions"])
            print(f"{name}: {total:.3%} of a core with probes, {without:.3%} without; {found} conditions")
    finally:
        machines.close()


if __name__ == "__main__":
    main()
