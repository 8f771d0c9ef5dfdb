"""Tasks cannot connect to each other over the ingress network. Needs root."""

from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import IpamConfig, PortConfig
from tests.cluster.overlay.clusters import Running, fixture_of
from tests.cluster.overlay.machines import network, peer, run, task, update
from tests.cluster.overlay.programs import ASK, SERVER
from tests.cluster.waiting import wait_until

INGRESS = network(0, "ingress", ingress=True, ipv6_enabled=True)
INGRESS.ipam.append(IpamConfig(subnet="10.91.0.0/24", gateway="10.91.0.1"))
BLOG = task("blog", "blog", 1, (INGRESS, "10.90.0.10/24", "fd00:90:0::10/64"))
NEAR = task("near", "bank", 1, (INGRESS, "10.90.0.11/24", "fd00:90:0::11/64"))
# This task is in the subnet that was added when the network grew.
FAR = task("far", "bank", 2, (INGRESS, "10.91.0.12/24", "fd00:90:0::12/64"))
BANK = NetworkService(
    network_id=INGRESS.id, service_id="svcbank", ports=[PortConfig(target_port=80, published_port=8080)]
)
ADDRESSES = ["10.90.0.11", "fd00:90::11", "10.91.0.12", "fd00:90::12"]

# Prints the addresses that answer over TCP or UDP within a second.
REACHED = f"""
import select, socket, time
tried = {{}}
for address in {ADDRESSES}:
    for kind, port in ((socket.SOCK_STREAM, 80), (socket.SOCK_DGRAM, 53)):
        s = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind); s.setblocking(False)
        s.connect_ex((address, port)); tried[s] = address
        if kind == socket.SOCK_DGRAM: s.send(b"hello")
end = time.monotonic() + 1
while tried and (ready := select.select(tried, [], [], max(0, end - time.monotonic()))[0]):
    for s in ready:
        address = tried.pop(s)
        try: s.recv(99); print(address)
        except OSError: pass
"""


class IngressNeighbours(Running):
    """blog and bank.1 run on the first node, bank.2 on the second."""

    def __init__(self, machines):
        super().__init__(machines)
        self.a, self.b = machines.nodes
        placed = ((BLOG, self.a), (NEAR, self.a), (FAR, self.b))
        peers = [peer(one, node, INGRESS) for one, node in placed]
        peers += [
            NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
            for node in machines.nodes
        ]
        self.assignments = [update(one) for one in (INGRESS, BANK, *peers)]
        machines.apply(*self.assignments, complete=True)
        for one, node in placed:
            node.attach(one)
            self.serve(one, node, SERVER.format(name=f"{one.service_annotations.name}.{one.slot}", port=80))

    def reached(self):
        return set(self.a.python(BLOG, REACHED).split())

    def nft(self, node, command):
        return run("nsenter", f"--net={node.run_directory}/netns/net-{INGRESS.id}", "nft", command)


cluster = fixture_of(IngressNeighbours, 2)


def test_tasks_reach_each_other_only_through_published_ports(cluster):
    assert cluster.reached() == set()
    for address in (cluster.a.address, cluster.a.ipv6_address):
        assert {answer.split()[0] for answer in cluster.asked(address)} == {"bank.1", "bank.2"}
        answers = cluster.a.python(BLOG, ASK.format(address=address, port=8080, count=2))
        assert {answer.split()[0] for answer in answers.splitlines()} == {"bank.1", "bank.2"}
    # `network doctor` pings tasks of other nodes.
    assert cluster.a.pings(BLOG, "10.91.0.12")
    assert cluster.a.pings(BLOG, "fd00:90::12")


def test_the_gateway_does_not_route_between_tasks(cluster):
    for one, node in ((BLOG, cluster.a), (NEAR, cluster.a), (FAR, cluster.b)):
        gateway = "10.91.0.1" if one is FAR else "10.90.0.1"
        for address in (*ADDRESSES, "10.90.0.10", "fd00:90::10"):
            node.inside(one, f"ip route replace {address} via {'fd00:90::1' if ':' in address else gateway}")
    assert cluster.reached() == set()


def test_a_new_worker_restores_the_isolation_of_running_tasks(cluster):
    for node in (cluster.a, cluster.b):
        node.stop()
        cluster.nft(node, "delete table bridge flota-isolation; delete table inet flota-isolation")
    wait_until(lambda: cluster.reached() == set(ADDRESSES), "tasks reach each other without the rules")
    for node, tasks in ((cluster.a, [BLOG.id, NEAR.id]), (cluster.b, [FAR.id])):
        node.start()
        node.call("adopt", tasks=tasks)
        node.apply(*cluster.assignments, complete=True)
    wait_until(lambda: cluster.reached() == set(), "the rules are loaded")
