"""A node reports the changes that its kernel refuses, and the paths that lose its probes. Needs root."""

import os
import select
import socket

import pytest

from flota.overlay.addresses import node_mac
from flota.overlay.kernel.namespaces import entered
from flota.overlay.kernel.threads import open_home
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.clusters import Running, fixture_of
from tests.cluster.overlay.machines import network, peer, removal, run, task, update
from tests.cluster.overlay.programs import SERVER
from tests.cluster.waiting import wait_until

INGRESS, APP = network(0, "ingress", ingress=True, ipv6_enabled=True), network(1, "app", ipv6_enabled=True)
WEBS = [
    task(
        f"web{n}",
        "web",
        n,
        (APP, f"10.90.1.1{n}/24", f"fd00:90:1::1{n}/64"),
        (INGRESS, f"10.90.0.1{n}/24", f"fd00:90::1{n}/64"),
    )
    for n in (1, 2)
]
WEB = {"service_id": "svcweb", "service_name": "web", "answers_probes": True}
PORTS = [PortConfig(target_port=80, published_port=8080)]
SERVICES = [
    NetworkService(network_id=INGRESS.id, ports=PORTS, routed_ports=[80], **WEB),
    NetworkService(network_id=APP.id, virtual_ip="10.90.1.2/24", virtual_ipv6="fd00:90:1::2/64", **WEB),
]


class NodePair(Running):
    """Two nodes with one task of web each."""

    def __init__(self, machines):
        super().__init__(machines)
        self.a, self.b = machines.nodes
        self.placed = list(zip(WEBS, machines.nodes, strict=True))

    def assignments(self):
        peers = [peer(one, node, place) for one, node in self.placed for place in (APP, INGRESS)]
        peers += [
            NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
            for node in self.machines.nodes
        ]
        return list(map(update, (APP, INGRESS, *SERVICES, *peers)))

    def start(self):
        self.machines.apply(*self.assignments(), complete=True)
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
        """Return a kernel counter from the task's network namespace."""
        return int(node.inside(one, f"nstat -asz {counter}").split()[-2])


cluster = fixture_of(NodePair, 2)


def drop(rule):
    chain = f"chain fault {{ type filter hook prerouting priority -300; {rule} drop; }};"
    return f"nft 'table inet fault {{ {chain} }}'"


HEAL = "nft delete table inet fault"


def test_probes_reach_the_tasks_kernel_but_not_its_program(cluster):
    cluster.start()
    cluster.a.call("probe")
    far = WEBS[1], cluster.b
    wait_until(lambda: cluster.counted(*far, "IcmpInEchos") > 50, "echo requests")
    wait_until(lambda: cluster.counted(*far, "Icmp6InEchos") > 50, "echo requests by IPv6")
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
    cluster.b.sh(drop(rule))
    cluster.a.call("probe")
    assert cause in cluster.finds(("data-path-loss", cluster.b.node_id))[0]
    cluster.b.sh(HEAL)
    cluster.finds()


def test_a_missing_return_route_of_published_ports_is_found(cluster):
    cluster.start()
    cluster.inside(cluster.b, INGRESS, "nft flush map inet flota entries")
    cluster.a.call("probe")
    assert cluster.finds(("data-path-loss", cluster.b.node_id)) == ["on network ingress, all of the probes are lost"]
    # A task that is no longer ready is not expected to answer.
    cluster.a.apply(removal(peer(WEBS[1], cluster.b, INGRESS)))
    cluster.finds()


def test_a_broken_published_port_or_virtual_address_is_reported(cluster):
    cluster.start()
    cluster.inside(cluster.a, INGRESS, "nft flush chain inet flota pub_tcp_8080")
    cluster.a.inside(WEBS[0], "nft flush map ip flota services")
    cluster.a.call("probe")
    cluster.finds(
        ("load-balancer-loss", "published port 8080 of service web"),
        ("load-balancer-loss", "virtual address 10.90.1.2 of service web"),
    )


def test_a_reverse_proxy_port_without_a_listener_is_reported(cluster):
    cluster.start()
    cluster.a.call("forward", ports=[80])
    cluster.a.call("probe")
    cluster.finds(("load-balancer-loss", "port 80 of the reverse proxy"))
    with entered(cluster.a.run_directory / f"netns/net-{INGRESS.id}", home := open_home()):
        proxy = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True)
    os.close(home)
    with proxy:
        cluster.finds()
        assert select.select([proxy], [], [], 0)[0] == []


LISTENER = """
import socket, time
server = socket.create_server(({!r}, 80), family=socket.{}, dualstack_ipv6={})
print("ready", flush=True)
time.sleep(600)
"""


def test_a_task_that_does_not_listen_on_its_ingress_address_is_reported(cluster):
    cluster.start()
    cluster.a.call("probe")
    closed, none = {WEBS[0].id: 80}, {}
    for listener, wanted in [
        (("127.0.0.1", "AF_INET", False), closed),
        (("10.90.0.11", "AF_INET", False), none),
        (("10.90.1.11", "AF_INET", False), closed),
        (("::", "AF_INET6", True), none),
        (("::", "AF_INET6", False), closed),
        (("", "AF_INET", False), none),
    ]:
        cluster.serve(WEBS[0], cluster.a, LISTENER.format(*listener))
        results = {"routed": wanted, "published": wanted}
        wait_until(lambda results=results: cluster.a.call("closed_ports") == results, f"{results} with {listener}")
    assert cluster.counted(WEBS[0], cluster.a, "TcpPassiveOpens") == 0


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


def test_published_ports_work_despite_a_vpns_routing_rules_and_a_wrong_forwarding_entry(cluster):
    cluster.start()
    a = cluster.a
    a.stop()
    # A VPN's routing rules match packet marks.
    a.sh("ip rule add not fwmark 0/0xffffffff prohibit")
    # This entry assigns the bridge's own MAC to another node.
    cluster.inside(a, INGRESS, f"bridge fdb replace {node_mac(a.address)} dev vxlan0 master self static dst 192.0.2.9")
    a.start()
    assert a.call("adopt", tasks=[WEBS[0].id]) == {}
    a.apply(*cluster.assignments(), complete=True)
    for node in cluster.machines.nodes:
        assert {answer.split()[0] for answer in cluster.asked(node.address)} == {"web.1", "web.2"}
