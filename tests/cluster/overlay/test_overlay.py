"""Networks across two nodes: reachability, names, isolation, withdrawal, restarts. Needs root."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Network
from tests.cluster.overlay.machines import Machines, Node, network, peer, removal, run, task, update
from tests.cluster.waiting import wait_until

APP, OTHER = network(1, "app"), network(2, "other")
WEB = task("web1", "web", 1, (APP, "10.90.1.5/24"))
DB = task("db1", "db", 1, (APP, "10.90.1.6/24"))
LONER = task("loner", "loner", 1, (OTHER, "10.90.2.7/24"))

ECHO = """
import socket
server = socket.create_server(("0.0.0.0", 8080))
print("ready")
while True:
    connection, (address, _) = server.accept()
    connection.sendall(f"{socket.gethostname()} {address}".encode())
    connection.close()
"""
FETCH = "import socket; c = socket.create_connection(({!r}, 8080), 30); print(c.recv(99).decode().split()[1])"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    built = Machines(tmp_path, 2)
    try:
        yield built
    finally:
        built.close()


@pytest.fixture
def nodes(machines: Machines) -> list[Node]:
    return machines.nodes


def everything(a: Node, b: Node) -> list[AssignmentChange]:
    """WEB on a, DB on b, LONER on b."""
    peers = [peer(WEB, a, APP), peer(DB, b, APP, aliases=["storage"]), peer(LONER, b, OTHER)]
    return [update(APP), update(OTHER), *map(update, peers)]


def inner(node: Node, place: Network, command: str) -> str:
    """A command in a network's own namespace."""
    return run("nsenter", f"--net={node.run_directory}/netns/net-{place.id}", "sh", "-c", command)


def test_tasks_reach_each_other_across_nodes_by_address_and_by_name(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    b.attach(DB)

    assert a.pings(WEB, "10.90.1.6")
    assert b.pings(DB, "web")
    server = b.background(DB, ECHO)
    try:
        # Connect by name over TCP. The server must see the client task's own address.
        for name in ("db", "storage", "tasks.db", "db.1", "db.app"):
            assert a.python(WEB, FETCH.format(name)).strip() == "10.90.1.5"
    finally:
        server.kill()
        server.wait()
    # Full-sized packets that must not be fragmented arrive: 1450 bytes of IP within 1500 bytes of underlay.
    a.inside(WEB, "ip link show eth0 | grep -q 'mtu 1450'")
    assert a.inside(WEB, "busybox ping -c 1 -W 1 -s 1422 10.90.1.6 >/dev/null && echo ok").strip() == "ok"


def test_bridged_traffic_bypasses_conntrack(machines: Machines, nodes: list[Node]) -> None:
    """This holds regardless of the host's bridge settings: rules and conntrack add latency to every packet."""
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    b.attach(DB)
    wait_until(lambda: a.pings(WEB, "10.90.1.6"), "they reach each other")
    for node in nodes:
        assert inner(node, APP, "cat /proc/sys/net/netfilter/nf_conntrack_count").strip() == "0"


def test_a_bulk_transfer_crosses_the_nodes_whole(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    b.attach(DB)
    sink = b.background(
        DB,
        "import socket, hashlib\n"
        "server = socket.create_server(('', 9000)); print('ready')\n"
        "c, _ = server.accept(); h = hashlib.sha256()\n"
        "while d := c.recv(65536): h.update(d)\n"
        "c.sendall(h.digest()); c.close()\n",
    )
    try:
        answer = a.python(
            WEB,
            "import socket, hashlib, os\n"
            "d = os.urandom(8 << 20); c = socket.create_connection(('db', 9000), 30); c.settimeout(30)\n"
            "c.sendall(d); c.shutdown(1)\n"
            "print(c.recv(99) == hashlib.sha256(d).digest())\n",
        )
    finally:
        sink.kill()
        sink.wait()
    assert answer.strip() == "True"


def test_networks_are_isolated_from_each_other(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    b.attach(DB, LONER)

    # The other network is unreachable by address and by name, both across nodes and on one node.
    for node, asker in ((a, WEB), (b, DB)):
        assert not node.pings(asker, "10.90.2.7")
        assert node.resolve(asker, "loner") == ["NXDOMAIN"]
        assert node.resolve(asker, "7.2.90.10.in-addr.arpa", "PTR") != ["loner"]
    assert b.resolve(LONER, "db") == ["NXDOMAIN"]
    # A manually added route does not help either.
    b.inside(DB, "ip route add 10.90.2.0/24 via 10.90.1.1")
    assert not b.pings(DB, "10.90.2.7")
    # Both tasks can reach outside hosts, with their node's address.
    assert b.pings(DB, "192.0.2.254")
    assert b.pings(LONER, "192.0.2.254")


def test_an_internal_network_has_no_egress(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    closed = network(3, "closed", internal=True)
    first = task("first", "first", 1, (closed, "10.90.3.5/24"))
    second = task("second", "second", 1, (closed, "10.90.3.6/24"))
    machines.apply(update(closed), update(peer(first, a, closed)), update(peer(second, b, closed)), complete=True)
    a.attach(first)
    b.attach(second)
    assert a.pings(first, "second")
    assert not a.pings(first, "192.0.2.254")
    assert "fl-" not in a.sh("ip -br link")
    # DNS queries are not forwarded either, even after a worker restart.
    resolver = machines.resolver(a, {"www.example.org": "203.0.113.7"})
    try:
        a.resolv_conf.write_text("nameserver 127.0.0.1\n")
        assert a.resolve(first, "www.example.org") == ["SERVFAIL"]
        assert a.resolve(first, "nobody") == ["NXDOMAIN"]
        a.crash()
        a.start()
        a.call("adopt", tasks=[first.id])
        assert a.resolve(first, "www.example.org") == ["SERVFAIL"]
    finally:
        resolver.kill()
        resolver.communicate()


def test_a_tasks_own_name_server_may_be_another_task(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    asker = task("asker", "asker", 1, (APP, "10.90.1.7/24"))
    asker.spec.container.dns.nameservers.append("10.90.1.6")
    machines.apply(*everything(a, b), update(peer(asker, a, APP)), complete=True)
    a.attach(asker)
    b.attach(DB)
    serving = b.background(DB, machines.resolver_script({"www.example.org": "203.0.113.7"}))
    try:
        for tcp in (False, True):
            assert a.resolve(asker, "www.example.org", tcp=tcp) == ["203.0.113.7"]
        assert a.resolve(asker, "db") == ["10.90.1.6"]
    finally:
        serving.kill()
        serving.communicate()


def test_a_withdrawn_peer_is_gone_from_names_and_tables(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    b.attach(DB)
    assert a.pings(WEB, "db")

    a.apply(update(peer(DB, b, APP, ready=False)))
    assert a.resolve(WEB, "db") == []
    assert a.pings(WEB, "10.90.1.6")
    a.apply(removal(peer(DB, b, APP)))
    assert a.resolve(WEB, "db") == ["NXDOMAIN"]
    assert not a.pings(WEB, "10.90.1.6")
    assert "192.0.2.2" not in inner(a, APP, "bridge fdb; ip neigh")
    assert "02:42:0a:5a:01:06" not in inner(a, APP, "bridge fdb; ip neigh show nud permanent")

    # The peer is reachable again once it is added back.
    a.apply(update(peer(DB, b, APP)))
    assert a.pings(WEB, "db")


def test_an_address_that_moves_to_another_node_is_followed(tmp_path: Path) -> None:
    machines = Machines(tmp_path, 3)
    try:
        a, b, c = machines.nodes
        heir = task("db2", "db", 1, (APP, "10.90.1.6/24"))
        machines.apply(*everything(a, b), complete=True)
        a.attach(WEB)
        b.attach(DB)
        assert a.pings(WEB, "10.90.1.6")
        b.detach(DB)
        c.attach(heir)
        machines.apply(update(peer(DB, b, APP, ready=False)), update(peer(heir, c, APP)))
        assert a.pings(WEB, "10.90.1.6")
        machines.apply(removal(peer(DB, b, APP)))
        assert a.pings(WEB, "10.90.1.6")
        # The address can also move to the client's own node.
        c.detach(heir)
        a.attach(heir)
        machines.apply(update(peer(heir, a, APP)))
        assert a.pings(WEB, "10.90.1.6")
    finally:
        machines.close()


def test_a_complete_assignment_replaces_all_earlier_state(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    b.attach(DB)
    assert a.pings(WEB, "db")
    a.apply(update(APP), update(peer(WEB, a, APP)), complete=True)
    assert a.resolve(WEB, "db") == ["NXDOMAIN"]
    assert "192.0.2.2" not in inner(a, APP, "bridge fdb")


UNANSWERED_QUERIES = """
import socket
for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
    client = socket.socket(type=kind)
    client.settimeout(0.1)
    try:
        client.connect(("127.0.0.11", 53))
        client.send(b"?")
        client.recv(1)
    except OSError as error:
        print(type(error).__name__)
"""


def test_a_restarted_worker_adopts_its_tasks_networks(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    stale = task("stale", "stale", 1, (APP, "10.90.1.9/24"), (OTHER, "10.90.2.9/24"))
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB, stale)
    b.attach(DB)
    server = b.background(DB, ECHO)
    try:
        a.crash()
        # Containers keep their connectivity without the worker.
        assert a.pings(WEB, "10.90.1.6")
        assert a.python(WEB, UNANSWERED_QUERIES).split() == ["TimeoutError"] * 2
        program = [sys.executable, "-P", "-m", "flota.overlay.dns_standby", str(a.run_directory)]
        with subprocess.Popen(["nsenter", f"--net=/run/netns/{a.name}", *program], stdout=subprocess.PIPE) as standby:
            try:
                standby.stdout.read()
                assert a.resolve(WEB, "db") == a.resolve(WEB, "db", tcp=True) == ["10.90.1.6"]
                a.start()
                a.call("adopt", tasks=[WEB.id])
                assert standby.wait(60) == 0
            finally:
                standby.kill()
        assert a.pings(WEB, "10.90.1.6")
        # Until a manager has sent assignments, DNS has the names from before the crash.
        assert a.resolve(WEB, "db") == a.resolve(WEB, "tasks.db", tcp=True) == ["10.90.1.6"]
        # DB was withdrawn while the worker was down: entries missing from the complete assignment are removed.
        a.apply(update(APP), update(peer(WEB, a, APP)), complete=True)
        assert not a.pings(WEB, "10.90.1.6")
        a.apply(*everything(a, b), complete=True)
        assert a.python(WEB, FETCH.format("db")).strip() == "10.90.1.5"
    finally:
        server.kill()
        server.wait()
    # The task that was not adopted is removed, and so is its unused network.
    assert {one.name for one in (a.run_directory / "netns").iterdir()} == {WEB.id, f"net-{APP.id}"}
    wait_until(lambda: inner(a, APP, "ip -br link").count("tstale") == 0, "what was not adopted is gone")
    assert a.sh("ip -br link").count("fl-") == 1
    # The new process can detach the adopted task, which leaves nothing behind.
    a.detach(WEB)
    wait_until(lambda: "fl-" not in a.sh("ip -br link"), "nothing is left")


def test_a_task_on_two_networks_reaches_both_and_does_not_route_between_them(
    machines: Machines, nodes: list[Node]
) -> None:
    a, b = nodes
    both = task("both", "both", 1, (APP, "10.90.1.8/24"), (OTHER, "10.90.2.8/24"))
    machines.apply(*everything(a, b), update(peer(both, a, APP)), update(peer(both, a, OTHER)), complete=True)
    a.attach(both)
    b.attach(DB, LONER)
    assert a.pings(both, "db")
    assert a.pings(both, "loner")
    assert b.resolve(DB, "both") == ["10.90.1.8"]
    assert b.resolve(LONER, "both") == ["10.90.2.8"]
    # The task does not route between the two networks.
    b.inside(DB, "ip route add 10.90.2.0/24 via 10.90.1.8")
    assert not b.pings(DB, "10.90.2.7")


@pytest.mark.parametrize("internal", [False, True])
def test_several_subnets_are_one_network(machines: Machines, nodes: list[Node], internal: bool) -> None:
    a, b = nodes
    wide = network(7, "wide", ipv6_enabled=True, internal=internal)
    wide.ipam.add(subnet="10.91.7.0/24", gateway="10.91.7.1")
    wide.ipam.add(subnet="fd00:91:7::/64", gateway="fd00:91:7::1")
    first = task("first", "first", 1, (wide, "10.90.7.5/24", "fd00:90:7::5/64"))
    second = task("second", "second", 1, (wide, "10.91.7.6/24", "fd00:91:7::6/64"))
    third = task("third", "third", 1, (wide, "10.91.7.7/24", "fd00:91:7::7/64"))
    peers = [peer(first, a, wide), peer(second, b, wide), peer(third, a, wide)]
    machines.apply(update(wide), *map(update, peers), complete=True)
    a.attach(first, third)
    b.attach(second)
    for one, other in ((first, second), (third, second), (first, third), (third, first)):
        for attachment in other.networks:
            for address in attachment.addresses:
                target = address.partition("/")[0]
                assert a.pings(one, target), f"{one.id} → {target}"
    for one in (first, third):
        assert a.pings(one, "192.0.2.254") is not internal, "the world"


def test_task_namespaces_are_created_in_advance(nodes: list[Node]) -> None:
    a, b = nodes
    for node in nodes:
        node.apply(*everything(a, b), complete=True)
    b.attach(DB)
    a.attach(WEB)
    wait_until(lambda: len(a.held_namespaces()) > 8, "the node is quiet, and has some")
    ahead = a.held_namespaces()
    place = a.run_directory / "netns" / WEB.id
    settings = ("nsenter", f"--net={place}", "sysctl", "-a", "--pattern", r"^net\.ipv[46]\.")
    made_for_it = run(*settings)
    a.detach(WEB)
    a.attach(WEB)
    assert str(place.stat().st_ino) in ahead
    assert run(*settings) == made_for_it
    assert any(a.pings(WEB, "db") for _ in range(10))


def test_other_names_are_forwarded_to_the_nodes_resolvers(machines: Machines, nodes: list[Node]) -> None:
    a, b = nodes
    machines.apply(*everything(a, b), complete=True)
    a.attach(WEB)
    # Queries get a response even without an upstream resolver.
    assert a.resolve(WEB, "www.example.org") == ["SERVFAIL"]
    assert a.resolve(WEB, "nobody") == ["NXDOMAIN"]

    server = machines.resolver(b, {"www.example.org": "203.0.113.9"})
    try:
        a.resolv_conf.write_text(f"nameserver {b.address}\nsearch corp.example\n")
        for tcp in (False, True):
            assert a.resolve(WEB, "www.example.org", tcp=tcp) == ["203.0.113.9"]
            assert a.resolve(WEB, "gone.example.org", tcp=tcp) == ["NXDOMAIN"]
        sandbox = a.attach(WEB)["sandboxes"][0]
        assert sandbox["resolv_conf"] == "nameserver 127.0.0.11\nsearch corp.example\noptions ndots:0\n"
    finally:
        server.kill()
        server.wait()
    # Upstream answers are cached for their TTL.
    assert a.resolve(WEB, "www.example.org") == ["203.0.113.9"]
