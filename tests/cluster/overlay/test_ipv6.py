"""IPv6: virtual addresses, published ports that preserve the client's address, and egress. Needs root."""

import copy
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.clusters import Running, fixture_of
from tests.cluster.overlay.dual_stack import (
    APP,
    ASKER,
    CLIENT,
    CLIENT_IPV4,
    INGRESS,
    ON_APP,
    PUBLISHED,
    WEBS,
    DualStackNodes,
)
from tests.cluster.overlay.machines import Machines, network, peer, removal, task, update
from tests.cluster.overlay.programs import ASK, ASK_UDP, HOLD, READ, SEND, SERVER

HOST_PORT = PortConfig(target_port=80, published_port=9090, publish_mode=PortConfig.PUBLISH_MODE_HOST)
# A name server for one query over UDP and one over TCP. Without its answer a task gets SERVFAIL.
NO_SUCH_NAME = """
import socket
def answer(query): return query[:2] + bytes([0x81, 0x83]) + query[4:]
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); udp.bind(("::", 53))
tcp = socket.create_server(("::", 53), family=socket.AF_INET6)
print("ready")
query, client = udp.recvfrom(512); udp.sendto(answer(query), client)
connection = tcp.accept()[0]; query = connection.recv(512); connection.sendall(query[:2] + answer(query[2:]))
"""

# A client on the node's loopback appears with the address of the network's link to the node.
LOOPBACK = re.compile(r"web\.[12] fd7a:f108::")


cluster = fixture_of(DualStackNodes, 3)


def everything(cluster: DualStackNodes, *services: NetworkService) -> Iterator[Network | NetworkPeer | NetworkService]:
    yield from (APP, INGRESS, *services, peer(ASKER, cluster.a, APP))
    for node in cluster.machines.nodes:
        yield NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
    for one, node in zip(WEBS, (cluster.b, cluster.c), strict=True):
        yield from (peer(one, node, place) for place in (APP, INGRESS))


def test_virtual_addresses_of_both_ip_versions_balance_evenly(cluster: DualStackNodes) -> None:
    a = cluster.a
    assert a.resolve(ASKER, "web", "AAAA") == ["fd00:90:1::100"]
    assert a.resolve(ASKER, "web") == ["10.90.1.100"]
    assert a.resolve(ASKER, "tasks.web", "AAAA") == ["fd00:90:1::11", "fd00:90:1::12"]

    def ask(address: str) -> Counter[str]:
        return Counter(a.python(ASKER, ASK.format(address=address, port=80, count=10)).splitlines())

    assert ask("fd00:90:1::100") == {"web.1 fd00:90:1::4": 5, "web.2 fd00:90:1::4": 5}
    assert ask("10.90.1.100") == {"web.1 10.90.1.4": 5, "web.2 10.90.1.4": 5}
    cluster.machines.apply(update(peer(WEBS[0], cluster.b, APP, ready=False)))
    assert ask("fd00:90:1::100") == {"web.2 fd00:90:1::4": 10}
    cluster.machines.apply(update(peer(WEBS[1], cluster.c, APP, ready=False)))
    assert ask("fd00:90:1::100") == {"ConnectionRefusedError": 10}
    cluster.machines.apply(removal(ON_APP))
    assert "fd00:90:1::100" not in a.inside(ASKER, "nft list ruleset")


def test_every_node_answers_and_tasks_see_the_clients_own_address(cluster: DualStackNodes) -> None:
    for node in cluster.machines.nodes:
        assert cluster.answers(node) == {f"web.1 {CLIENT}": 2, f"web.2 {CLIENT}": 2}, node.name
        [answer] = cluster.outside(ASK_UDP.format(address=node.ipv6_address, port=5353))
        assert answer in {f"web.1 {CLIENT}", f"web.2 {CLIENT}"}
        [same] = cluster.outside(ASK.format(address=node.address, port=8080, count=1))
        assert same.endswith(CLIENT_IPV4), "IPv4 as ever"


def test_nodes_and_tasks_reach_published_ports(cluster: DualStackNodes) -> None:
    for node in (cluster.a, cluster.b):
        for address in (node.ipv6_address, cluster.c.ipv6_address):
            answer = node.sh(f"{sys.executable} -c '{ASK.format(address=address, port=8080, count=1)}'").strip()
            assert answer.endswith(f" {node.ipv6_address}"), answer
        answer = node.sh(f"{sys.executable} -c '{ASK.format(address='::1', port=8080, count=1)}'").strip()
        assert LOOPBACK.match(answer), f"loopback: {answer}"
        [answer] = node.sh(f"{sys.executable} -c '{ASK_UDP.format(address='::1', port=5353)}'").splitlines()
        assert LOOPBACK.match(answer), f"loopback: {answer}"
        answer = cluster.a.python(ASKER, ASK.format(address=node.ipv6_address, port=8080, count=1))
        assert answer.startswith("web."), answer
    # A task calls its own node's port, and every second request is balanced back to the task itself.
    for address in (cluster.b.address, cluster.b.ipv6_address):
        answers = cluster.b.python(WEBS[0], ASK.format(address=address, port=8080, count=4)).splitlines()
        assert Counter(answer.split()[0] for answer in answers) == {"web.1": 2, "web.2": 2}, answers


def test_a_large_answer_arrives_whole_through_a_node_without_a_task(cluster: DualStackNodes) -> None:
    """Packets must fit the VXLAN MTU, or they would be lost."""
    cluster.serve(WEBS[0], cluster.b, SEND)
    cluster.serve(WEBS[1], cluster.c, SEND)
    assert cluster.outside(READ.format(address=cluster.a.ipv6_address)) == [str(4 << 20)]


def test_connections_are_reset_when_their_task_is_removed(cluster: DualStackNodes) -> None:
    with cluster.talking(HOLD.format(address=cluster.a.ipv6_address)) as say:
        cluster.b.detach(WEBS[0])
        cluster.kill(WEBS[0])
        cluster.machines.apply(*(removal(peer(WEBS[0], cluster.b, place)) for place in (APP, INGRESS)))
        assert say("web.1") == "ConnectionResetError"
        assert say("web.2") == "there?"


def test_host_mode_answers_on_the_tasks_node_only(cluster: DualStackNodes) -> None:
    one = task("host", "host", 1, (APP, "10.90.1.30/24", "fd00:90:1::30/64"))
    one.endpoint.ports.append(HOST_PORT)
    cluster.b.attach(one)
    cluster.serve(one, cluster.b, SERVER.format(name="host.1", port=80))
    cluster.machines.apply(update(peer(one, cluster.b, APP)))
    assert cluster.answers(cluster.b, port=9090) == {f"host.1 {CLIENT}": 4}
    assert cluster.answers(cluster.a, port=9090) == {"ConnectionRefusedError": 4}


def test_containers_publish_the_same_port_on_different_host_addresses(cluster: DualStackNodes) -> None:
    """The containers share one network, where their ports must not conflict, even after a worker restart."""
    b = cluster.b
    owners = {"127.0.0.1": 31, b.address: 32, "::1": 33, b.ipv6_address: 34}

    def container(at: str, number: int) -> Task:
        one = task(f"local{number}", "", 0, (APP, f"10.90.1.{number}/24", f"fd00:90:1::{number}/64"))
        one.service_id = ""
        one.endpoint.ports.add().CopyFrom(HOST_PORT)
        one.endpoint.ports[0].host_address = at
        return one

    containers = {at: container(at, number) for at, number in owners.items()}
    for at, one in containers.items():
        b.attach(one)
        cluster.serve(one, b, SERVER.format(name=owners[at], port=80))
    b.apply(*(update(peer(one, b, APP)) for one in containers.values()))

    def seen() -> dict[str, str]:
        script = "".join(ASK.format(address=at, port=9090, count=1) for at in owners)
        answers = b.sh(f"{sys.executable} -c '{script}'").splitlines()
        return {at: answer.split()[0] for at, answer in zip(owners, answers, strict=True)}

    each = {at: str(number) for at, number in owners.items()}
    assert seen() == each
    assert cluster.answers(b, 1, 9090) == {f"34 {CLIENT}": 1}
    assert cluster.asked(b.address, 1, 9090) == {f"32 {CLIENT_IPV4}": 1}
    for at in ("", "127.0.0.1"):
        refused = b.call("attach", tasks=[container(at, 35).SerializeToString().hex()])
        assert refused["error"].endswith("port is already allocated"), at

    b.crash()
    b.start()
    b.call("adopt", tasks=[WEBS[0].id, *(one.id for one in containers.values())])
    b.apply(*map(update, everything(cluster, ON_APP, PUBLISHED)),
            *(update(peer(one, b, APP)) for one in containers.values()), complete=True)  # fmt: skip
    assert seen() == each
    gone = containers["127.0.0.1"]
    cluster.kill(gone)
    b.detach(gone)
    b.apply(removal(peer(gone, b, APP)))
    assert seen() == each | {"127.0.0.1": "ConnectionRefusedError"}


def test_outgoing_connections_use_the_nodes_address(cluster: DualStackNodes) -> None:
    world = SERVER.format(name="world", port=80)
    server = subprocess.Popen(
        ["ip", "netns", "exec", cluster.machines.wire, sys.executable, "-u", "-c", world],
        stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    cluster.servers["world"] = server
    assert server.stdout is not None
    server.stdout.readline()
    ask = ASK.format(address=CLIENT, port=80, count=1)
    # The first task leaves through its own network, and the second through the ingress network.
    assert cluster.a.python(ASKER, ask).strip() == f"world {cluster.a.ipv6_address}"
    assert cluster.b.python(WEBS[0], ask).strip() == f"world {cluster.b.ipv6_address}"


def test_an_underlay_that_is_too_small_for_ipv6_carries_ipv4(tmp_path: Path) -> None:
    """A VPN's typical MTU is 1280 bytes, of which VXLAN takes 50. Published ports must work too."""
    machines = Machines(tmp_path, 2, mtu=1280)
    running = Running(machines)
    try:
        a, b = machines.nodes
        nodes = [NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
                 for node in machines.nodes]  # fmt: skip
        machines.apply(*map(update, (APP, INGRESS, PUBLISHED, *nodes)), complete=True)
        a.attach(ASKER)
        b.attach(WEBS[0])
        running.serve(WEBS[0], b, SERVER.format(name="web.1", port=80))
        places = [(ASKER, a, APP), (WEBS[0], b, APP), (WEBS[0], b, INGRESS)]
        machines.apply(*(update(peer(*place)) for place in places))
        assert a.pings(ASKER, "10.90.1.11")
        assert "mtu 1230" in a.inside(ASKER, "ip link show eth0")
        assert running.asked(a.address, 2) == {f"web.1 {CLIENT_IPV4}": 2}
    finally:
        running.close()
        machines.close()


def test_ipv4_only_tasks_on_an_ipv6_node_get_an_isolated_egress_network(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 1, version=6)
    try:
        [a] = machines.nodes
        first, second, inner = network(1, "first"), network(2, "second"), network(3, "inner", internal=True)
        one, other = task("a", "a", 1, (first, "10.90.1.2/24")), task("b", "b", 1, (second, "10.90.2.2/24"))
        hidden = task("c", "c", 1, (inner, "10.90.3.2/24"))
        a.apply(*map(update, (first, second, inner)), complete=True)
        a.attach(one, other, hidden)
        address = a.inside(other, "ip -6 -o address show dev eth1 scope global").split()[3].partition("/")[0]
        a.crash()
        a.start()
        assert a.call("adopt", tasks=[one.id, other.id, hidden.id]) == {}
        a.apply(*map(update, (first, second, inner)), complete=True)
        assert [a.pings(each, CLIENT) for each in (one, other, hidden)] == [True, True, False]
        assert not a.pings(one, address)
        a.inside(one, f"ip route add {address} via fd7a:f108:0:2::1")
        a.inside(other, "ip route add fd7a:f108:0:2::/65 via fd7a:f108:0:2::1 dev eth1 onlink")
        assert not a.pings(one, address), "nor through the gateway"
        a.inside(one, "ip address add fd7a:f108:0:2:1::9/64 dev eth1 nodad")
        assert not a.pings(one, f"-I fd7a:f108:0:2:1::9 {CLIENT}"), "only from its own address"
    finally:
        machines.close()


def test_tcp_is_not_fragmented_where_a_network_keeps_ipv6_at_a_small_mtu(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 2, mtu=1280)
    running = Running(machines)
    try:
        a, b = machines.nodes
        six = copy.deepcopy(APP)
        six.keeps_ipv6 = True
        server = task("b", "b", 1, (six, "10.90.1.11/24", "fd00:90:1::11/64"))
        machines.apply(*map(update, (six, peer(ASKER, a, six), peer(server, b, six))), complete=True)
        a.attach(ASKER)
        b.attach(server)
        running.serve(server, b, SEND)
        for address in ("10.90.1.11", "fd00:90:1::11"):
            assert a.python(ASKER, READ.format(address=address).replace("8080", "80")).strip() == str(4 << 20)
        names, values = (line.split() for line in b.sh("grep ^Ip: /proc/net/snmp").splitlines())
        assert values[names.index("FragCreates")] == "0"
        assert a.pings(ASKER, "-s 1232 fd00:90:1::11")
    finally:
        running.close()
        machines.close()


def test_a_name_server_with_a_link_local_address_answers_tasks(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 1, version=6)
    [a] = machines.nodes
    a.sh("ip link add dns0 up type bridge && ip address add fe80::53/64 dev dns0 nodad")
    a.resolv_conf.write_text("nameserver fe80::53%dns0\n")
    command = ["nsenter", f"--net=/run/netns/{a.name}", sys.executable, "-u", "-c", NO_SUCH_NAME]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            server.stdout.readline()
            a.apply(update(APP), complete=True)
            a.attach(ASKER)
            assert [a.resolve(ASKER, "www.example.org", tcp=tcp) for tcp in (False, True)] == [["NXDOMAIN"]] * 2
        finally:
            server.kill()
            machines.close()


def test_a_node_keeps_accepting_router_advertisements(tmp_path: Path) -> None:
    """By default, enabling forwarding makes the kernel drop default routes learned from router advertisements."""
    machines = Machines(tmp_path, 1)
    try:
        [a] = machines.nodes
        assert a.sh("cat /proc/sys/net/ipv6/conf/eth0/accept_ra") == "1\n"
        a.apply(update(APP), complete=True)
        a.attach(ASKER)
        assert a.sh("cat /proc/sys/net/ipv6/conf/all/forwarding") == "1\n"
        assert a.sh("cat /proc/sys/net/ipv6/conf/eth0/accept_ra") == "2\n"
    finally:
        machines.close()


def test_ipv6_load_balancing_survives_a_worker_crash_and_is_updated_afterwards(cluster: DualStackNodes) -> None:
    cluster.a.crash()
    cluster.b.crash()
    assert cluster.answers(cluster.a) == {f"web.1 {CLIENT}": 2, f"web.2 {CLIENT}": 2}
    for node, tasks in ((cluster.a, [ASKER.id]), (cluster.b, [WEBS[0].id])):
        node.start()
        assert node.call("adopt", tasks=tasks) == {}
        node.apply(*map(update, everything(cluster, ON_APP, PUBLISHED)), complete=True)
    assert cluster.answers(cluster.a) == {f"web.1 {CLIENT}": 2, f"web.2 {CLIENT}": 2}
    cluster.machines.apply(*(update(peer(WEBS[1], cluster.c, place, ready=False)) for place in (APP, INGRESS)))
    assert cluster.answers(cluster.a) == {f"web.1 {CLIENT}": 4}
    lines = cluster.a.python(ASKER, ASK.format(address="fd00:90:1::100", port=80, count=3)).splitlines()
    assert lines == ["web.1 fd00:90:1::4"] * 3
    cluster.machines.apply(removal(PUBLISHED))
    assert cluster.answers(cluster.a) == {"ConnectionRefusedError": 4}


ADD_AND_REACH = """
import socket, subprocess
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.links import address_on
from flota.overlay.kernel.netlink import RouteSocket
for command in ("link set lo up", "link add one type veth peer name two", "link set two up", "link set one up"):
    subprocess.run(["ip", *command.split()], check=True)
with RouteSocket() as routes:
    for number in range(1, 201):
        address = f"fd00::{number:x}"
        routes.send([address_on(routes.link("one"), f"{address}/64", "one")])
        namespaces.wait_for_routes(["10.0.0.1/24", f"{address}/64"])
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as own:
            own.settimeout(10)
            own.bind((address, 0))
            own.sendto(b"x", own.getsockname())
            assert own.recv(1) == b"x"
"""


def test_a_new_address_is_reached_at_once() -> None:
    command = ["unshare", "--net", sys.executable, "-c", ADD_AND_REACH]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
