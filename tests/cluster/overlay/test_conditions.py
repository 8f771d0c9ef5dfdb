"""A node reports the changes that its kernel refuses, and the paths that lose its probes. Needs root."""

import pytest

from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.clusters import Running, fixture_of
from tests.cluster.overlay.machines import network, peer, removal, run, task, update
from tests.cluster.overlay.programs import SERVER
from tests.cluster.waiting import wait_until

INGRESS, APP = network(0, "ingress", ingress=True, ipv6_enabled=True), network(1, "app")
WEBS = [
    task(f"web{n}", "web", n, (APP, f"10.90.1.1{n}/24"), (INGRESS, f"10.90.0.1{n}/24", f"fd00:90::1{n}/64"))
    for n in (1, 2)
]
WEB = {"service_id": "svcweb", "service_name": "web", "answers_probes": True}
SERVICES = [
    NetworkService(network_id=INGRESS.id, ports=[PortConfig(target_port=80, published_port=8080)], **WEB),
    NetworkService(network_id=APP.id, virtual_ip="10.90.1.2/24", **WEB),
]


class Cluster(Running):
    """Two nodes with one task of web each."""

    def __init__(self, machines):
        super().__init__(machines)
        self.a, self.b = machines.nodes
        self.placed = list(zip(WEBS, machines.nodes, strict=True))

    def start(self):
        peers = [peer(one, node, place) for one, node in self.placed for place in (APP, INGRESS)]
        peers += [
            NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
            for node in self.machines.nodes
        ]
        self.machines.apply(*map(update, (APP, INGRESS, *SERVICES, *peers)), complete=True)
        for one, node in self.placed:
            node.attach(one)
            self.serve(one, node, SERVER.format(name=f"web.{one.slot}", port=80))

    def conditions(self):
        return self.a.call("conditions")["conditions"]

    def finds(self, *wanted):
        """Wait until the first node has exactly these (code, subject); returns the causes."""
        listed = []

        def are_listed():
            listed[:] = self.conditions()
            return [(code, subject) for code, subject, _ in listed] == list(wanted)

        wait_until(are_listed, f"the conditions {wanted}")
        return [cause for _, _, cause in listed]

    def inside(self, node, place, command):
        return run("nsenter", f"--net={node.run_directory}/netns/net-{place.id}", "sh", "-c", command)

    def counted(self, one, node, counter):
        """A counter of a task's kernel."""
        return int(node.inside(one, f"nstat -asz {counter}").split()[-2])


cluster = fixture_of(Cluster, 2)


def drop(rule):
    chain = f"chain fault {{ type filter hook prerouting priority -300; {rule} drop; }};"
    return f"nft 'table inet fault {{ {chain} }}'"


HEAL = "nft delete table inet fault"


def test_probes_reach_the_tasks_kernel_but_not_its_program(cluster):
    cluster.start()
    cluster.a.call("probe")
    far = WEBS[1], cluster.b
    wait_until(lambda: cluster.counted(*far, "IcmpInEchos") > 50, "echo requests")
    wait_until(lambda: cluster.counted(*far, "TcpExtEmbryonicRsts") > 10, "SYNs through the published port")
    assert cluster.counted(*far, "TcpPassiveOpens") == 0
    assert cluster.conditions() == []


@pytest.mark.parametrize(
    ("rule", "cause"),
    [
        ("udp dport 4789", "all of the probes are lost"),
        ("udp dport 4789 meta length gt 1400", "packets of 1450 bytes are lost and small ones pass (MTU)"),
        ("udp dport 4789 numgen random mod 2 == 0", "probes are lost"),
    ],
    ids=["all", "large", "half"],
)
def test_a_path_that_loses_packets_is_reported_until_it_recovers(cluster, rule, cause):
    cluster.start()
    cluster.a.call("probe")
    cluster.b.sh(drop(rule))
    assert cause in cluster.finds(("data-path-loss", cluster.b.node_id))[0]
    cluster.b.sh(HEAL)
    cluster.finds()


def test_a_missing_return_route_of_published_ports_is_found(cluster):
    cluster.start()
    cluster.a.call("probe")
    cluster.inside(cluster.b, INGRESS, "nft flush map inet flota entries")
    assert cluster.finds(("data-path-loss", cluster.b.node_id)) == ["on network ingress, all of the probes are lost"]
    # A task that is no longer ready is not expected to answer.
    cluster.a.apply(removal(peer(WEBS[1], cluster.b, INGRESS)))
    cluster.finds()


def test_a_published_port_or_virtual_address_that_leads_nowhere_is_found(cluster):
    cluster.start()
    cluster.a.call("probe")
    cluster.inside(cluster.a, INGRESS, "nft flush chain inet flota pub_tcp_8080")
    cluster.a.inside(WEBS[0], "nft flush map ip flota services")
    cluster.finds(
        ("load-balancer-loss", "published port 8080 of service web"),
        ("load-balancer-loss", "virtual address 10.90.1.2 of service web"),
    )


def test_a_refused_entry_is_reported_and_does_not_block_the_others(cluster):
    # With IPv6 switched off, the kernel refuses this node's IPv6 routes to other nodes.
    cluster.a.apply(update(INGRESS), complete=True)
    cluster.inside(cluster.a, INGRESS, "sysctl -qw net.ipv6.conf.br0.disable_ipv6=1")
    cluster.start()
    assert {answer.split()[0] for answer in cluster.asked(cluster.b.address)} == {"web.1", "web.2"}
    wait_until(
        lambda: ["network-not-applied", "network ingress"] in [one[:2] for one in cluster.conditions()], "listed"
    )
    cluster.inside(cluster.a, INGRESS, "sysctl -qw net.ipv6.conf.br0.disable_ipv6=0")
    cluster.finds()


def test_published_ports_work_where_the_mtu_is_too_small_for_ipv6(cluster):
    for node in cluster.machines.nodes:
        node.stop()
        node.sh("ip link set eth0 mtu 1280")
        node.start()
    cluster.start()
    for node in cluster.machines.nodes:
        assert {answer.split()[0] for answer in cluster.asked(node.address)} == {"web.1", "web.2"}
    assert cluster.conditions() == []
