"""A cluster whose networks have both IPv4 and IPv6."""

from collections import Counter

from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.clusters import Running
from tests.cluster.overlay.machines import Machines, Node, network, peer, task, update
from tests.cluster.overlay.programs import SERVER

INGRESS, APP = network(0, "ingress", ingress=True, ipv6_enabled=True), network(1, "app", ipv6_enabled=True)


def web(number: int) -> Task:
    """Return the task web.`number`, which is on the networks app and ingress."""
    return task(
        f"web{number}",
        "web",
        number,
        (APP, f"10.90.1.{10 + number}/24", f"fd00:90:1::{10 + number}/64"),
        (INGRESS, f"10.90.0.{10 + number}/24", f"fd00:90:0::{10 + number}/64"),
    )


WEBS = [web(1), web(2)]
ASKER = task("asker", "asker", 1, (APP, "10.90.1.4/24", "fd00:90:1::4/64"))
ON_APP = NetworkService(
    network_id=APP.id,
    service_id="svcweb",
    service_name="web",
    virtual_ip="10.90.1.100/24",
    virtual_ipv6="fd00:90:1::100/64",
)
PUBLISHED = NetworkService(
    network_id=INGRESS.id,
    service_id="svcweb",
    service_name="web",
    ports=[
        PortConfig(protocol=PortConfig.PROTOCOL_TCP, target_port=80, published_port=8080),
        PortConfig(protocol=PortConfig.PROTOCOL_UDP, target_port=53, published_port=5353),
    ],
)
CLIENT, CLIENT_IPV4 = "2001:db8::fe", "192.0.2.254"


class DualStackNodes(Running):
    """web.1 on node b, web.2 on node c, and the client task `asker` on node a."""

    def __init__(self, machines: Machines) -> None:
        super().__init__(machines)
        self.a, self.b, self.c = machines.nodes
        nodes = [NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
                 for node in machines.nodes]  # fmt: skip
        machines.apply(*map(update, (APP, INGRESS, ON_APP, PUBLISHED, *nodes)), complete=True)
        self.a.attach(ASKER)
        machines.apply(update(peer(ASKER, self.a, APP)))
        self.start(WEBS[0], self.b)
        self.start(WEBS[1], self.c)

    def start(self, one: Task, node: Node) -> None:
        node.attach(one)
        self.serve(one, node, SERVER.format(name=f"web.{one.slot}", port=80))
        self.machines.apply(*(update(peer(one, node, place)) for place in (APP, INGRESS)))

    def answers(self, node: Node, count: int = 4, port: int = 8080) -> Counter[str]:
        return self.asked(node.ipv6_address, count, port)
