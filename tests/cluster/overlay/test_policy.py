"""Network policy in the kernel: source addresses, the VXLAN port, `allow` and `allow_from`. Needs root."""

import copy
import socket
import struct
import sys
from ipaddress import ip_address

from flota.overlay.tasks import interfaces as attachments
from flota.specs.networks.mac_addresses import mac_of
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import PortConfig
from tests.cluster.overlay.clusters import Running, fixture_of
from tests.cluster.overlay.machines import network, peer, removal, run, task, update
from tests.cluster.overlay.programs import SERVER
from tests.cluster.waiting import wait_until

INGRESS = network(0, "ingress", ingress=True, ipv6_enabled=True)
APP, OTHER = network(1, "app", ipv6_enabled=True), network(2, "other")
APP.ipam[0].reserved["floating"] = "10.90.1.2"
DB = task("db", "db", 1, (APP, "10.90.1.10/24", "fd00:90:1::10/64"))
DB.endpoint.ports.add(
    target_port=80, published_port=8081, publish_mode=PortConfig.PUBLISH_MODE_HOST, allow=["192.0.2.254"]
)
API = task("api", "api", 1, (APP, "10.90.1.11/24", "fd00:90:1::11/64"))
BLOG = task("blog", "blog", 1, (APP, "10.90.1.12/24", "fd00:90:1::12/64"))
WEB = task("web", "web", 1, (INGRESS, "10.90.0.13/24", "fd00:90:0::13/64"))
OUTSIDER = task("outsider", "outsider", 1, (OTHER, "10.90.2.14/24"))
DB_ADDRESSES = ["10.90.1.10", "fd00:90:1::10"]

# Prints the addresses that answer at a TCP port within a second.
REACHED = """
import socket
from concurrent.futures import ThreadPoolExecutor
def answers(address):
    try: return address if socket.create_connection((address, {port}), 1).recv(99) else ""
    except OSError: return ""
print(*ThreadPoolExecutor(8).map(answers, {addresses}))
"""
# Prints the markers in the frames that arrive, up to the marker "last".
SNIFF = """
import re, socket
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)); s.settimeout(30); print("ready")
while True:
    frame, (_, _, kind, _, _) = s.recvfrom(2000)
    if kind != socket.PACKET_OUTGOING and (found := re.search(rb"<<([a-z0-9 ]+)>>", frame)):
        if found[1] == b"last": break
        print(found[1].decode())
"""
SEND_FRAMES = """
import socket
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW); s.bind(("eth0", 0))
for frame in {frames}: s.send(frame)
"""


def mac(address):
    return bytes.fromhex(mac_of(address).replace(":", ""))


def frame(source_mac, kind, packet, marker, to=None):
    return (to or mac("10.90.1.10")) + source_mac + struct.pack("!H", kind) + packet + f"<<{marker}>>".encode()


def ipv4(source):
    return struct.pack("!BBHIBBH", 0x45, 0, 60, 0, 64, 253, 0) + ip_address(source).packed + bytes([10, 90, 1, 10])


def ipv6(source, icmp=b""):
    header = struct.pack("!IHBB", 6 << 28, len(icmp), socket.IPPROTO_ICMPV6 if icmp else 59, 255)
    return header + ip_address(source).packed + ip_address("fd00:90:1::10").packed + icmp


def arp(sender_mac, sender):
    return struct.pack("!HHBBH", 1, 0x800, 6, 4, 2) + sender_mac + ip_address(sender).packed + bytes(10)


def icmpv6(kind, target):
    return bytes([kind]) + bytes(7) + ip_address(target).packed


class PolicyNodes(Running):
    """db and blog run on the first node; api, web and a task of another network on the second."""

    def __init__(self, machines):
        super().__init__(machines)
        self.a, self.b = machines.nodes
        placed = ((DB, self.a, APP), (BLOG, self.a, APP), (API, self.b, APP), (WEB, self.b, INGRESS))
        self.peers = {one.id: peer(one, node, place) for one, node, place in placed}
        nodes = [
            NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
            for node in machines.nodes
        ]
        self.assignments = [update(one) for one in (INGRESS, APP, OTHER, *self.peers.values(), *nodes)]
        machines.apply(*self.assignments, complete=True)
        for one, node, _ in placed:
            node.attach(one)
        self.b.attach(OUTSIDER)
        self.serve(DB, self.a, SERVER.format(name="db", port=80))
        machines.apply()

    def reached(self, node, client, addresses=DB_ADDRESSES, port=80):
        return node.python(client, REACHED.format(addresses=addresses, port=port)).split()

    def from_outside(self, addresses, port):
        return "".join(self.outside(REACHED.format(addresses=addresses, port=port))).split()

    def received(self, send):
        """The markers that arrive at db while `send` runs."""
        with self.a.background(DB, SNIFF) as sniffer:
            send()
            # Send the end marker from the other node, so that it arrives after that node's earlier frames.
            last = frame(mac("10.90.1.11"), 0x800, ipv4("10.90.1.11"), "last")
            self.b.python(API, SEND_FRAMES.format(frames=[last]))
            return set(sniffer.communicate(timeout=60)[0].splitlines())


cluster = fixture_of(PolicyNodes, 2)


def policy(*entries):
    return update(NetworkService(network_id=APP.id, service_id=DB.service_id, service_name="db", allow_from=entries))


def test_a_task_sends_only_from_its_own_addresses_also_after_an_upgrade(cluster):
    own, other = mac("10.90.1.12"), mac("10.90.1.11")
    honest = {
        "ipv4": (own, 0x800, ipv4("10.90.1.12")),
        "ipv6": (own, 0x86DD, ipv6("fd00:90:1::12")),
        "arp": (own, 0x806, arp(own, "10.90.1.12")),
        "advertisement": (own, 0x86DD, ipv6("fd00:90:1::12", icmpv6(136, "fd00:90:1::12"))),
    }
    forged = {
        "other mac": (other, 0x800, ipv4("10.90.1.12")),
        "other ipv4": (own, 0x800, ipv4("10.90.1.11")),
        "other ipv6": (own, 0x86DD, ipv6("fd00:90:1::11")),
        "tagged": (own, 0x8100, b"\0\0\x08\0" + ipv4("10.90.1.11")),
        "arp for another": (own, 0x806, arp(own, "10.90.1.11")),
        "arp with another mac": (own, 0x806, arp(other, "10.90.1.12")),
        "advertisement for another": (own, 0x86DD, ipv6("fd00:90:1::12", icmpv6(136, "fd00:90:1::11"))),
        "router": (own, 0x86DD, ipv6("fd00:90:1::12", icmpv6(134, "::"))),
    }
    frames = [frame(*parts, marker) for marker, parts in (honest | forged).items()]

    def received():
        return cluster.received(lambda: cluster.a.python(BLOG, SEND_FRAMES.format(frames=frames)))

    assert received() == set(honest)
    cluster.a.stop()
    inside = ("nsenter", f"--net={cluster.a.run_directory}/netns/net-{APP.id}")
    run(*inside, "nft", "flush ruleset netdev")
    assert received() == {*honest, *forged}
    cluster.a.start()
    cluster.a.call("adopt", tasks=[DB.id, BLOG.id])
    cluster.a.apply(*cluster.assignments, complete=True)
    wait_until(lambda: received() == set(honest), "the rules are loaded", 40)


def test_a_task_with_net_admin_routes_for_others_but_cannot_pose_as_a_task(cluster):
    a, own = cluster.a, mac("10.90.1.20")
    router = task("vpn", "vpn", 1, (APP, "10.90.1.20/24", "fd00:90:1::20/64"))
    router.spec.container.capability_add.append("NET_ADMIN")
    a.attach(router)
    passing = {
        "routed": (own, 0x800, ipv4("192.168.7.7")),
        "routed6": (own, 0x86DD, ipv6("fd00:7::7")),
        "auxiliary": (own, 0x800, ipv4("10.90.1.2")),
        "arp auxiliary": (own, 0x806, arp(own, "10.90.1.2")),
        "later subnet": (own, 0x800, ipv4("10.90.9.9")),
    }
    forged = {
        "other mac": (mac("10.90.1.11"), 0x800, ipv4("192.168.7.7")),
        "task": (own, 0x800, ipv4("10.90.1.11")),
        "task6": (own, 0x86DD, ipv6("fd00:90:1::11")),
        "arp gateway": (own, 0x806, arp(own, "10.90.1.1")),
        "advertisement": (own, 0x86DD, ipv6("fd00:7::7", icmpv6(136, "fd00:90:1::11"))),
    }
    frames = [frame(*parts, marker) for marker, parts in (passing | forged).items()]

    def received():
        return cluster.received(lambda: a.python(router, SEND_FRAMES.format(frames=frames)))

    assert received() == set(passing)
    # Recreate the state that 0.2.0 leaves: no rules, and no capabilities in the record.
    a.stop()
    run("nsenter", f"--net={a.run_directory}/netns/net-{APP.id}", "nft", "flush ruleset netdev")
    record = attachments.recall(a.run_directory)[router.id]
    record.spec.container.ClearField("capability_add")
    attachments.remember(record, a.run_directory)
    a.start()
    a.call("adopt", tasks=[DB.id, BLOG.id, router.id], known=[router.SerializeToString().hex()])
    a.apply(*cluster.assignments, complete=True)
    wait_until(lambda: received() == set(passing), "the rules are loaded", 40)

    grown = copy.deepcopy(APP)
    grown.ipam.add(subnet="10.90.9.0/24", gateway="10.90.9.1")
    a.apply(update(grown))
    assert received() == passing.keys() - {"later subnet"}

    # The router sends from an allowed address under its own MAC, like an address on another of db's networks.
    claimed = NetworkPeer(network_id=APP.id, task_id="far", service_name="far", addresses=["192.168.7.7/24"])
    a.inside(router, "ip address add 192.168.7.7/32 dev eth0 && ip route add 10.90.1.10 dev eth0 src 192.168.7.7")
    a.inside(DB, "ip route add 192.168.7.7 via 10.90.1.20")
    assert cluster.reached(a, router, DB_ADDRESSES[:1]) == DB_ADDRESSES[:1]
    a.apply(update(claimed), update(peer(router, a, APP)), policy("far"))
    assert cluster.reached(a, router, DB_ADDRESSES[:1]) == []
    a.apply(policy("vpn"))
    assert cluster.reached(a, router, DB_ADDRESSES[:1]) == DB_ADDRESSES[:1]


def test_a_kernel_without_netdev_runs_tasks_and_offers_no_policy(cluster):
    a = cluster.a
    assert a.call("enforces_policy")["enforces"]
    a.detach(BLOG)
    a.stop()
    run("nsenter", f"--net={a.run_directory}/netns/net-{APP.id}", "nft", "flush ruleset netdev")
    (a.run_directory / "no-netdev").touch()
    a.start()
    a.call("adopt", tasks=[DB.id])
    a.apply(*cluster.assignments, complete=True)
    a.attach(BLOG)
    assert cluster.reached(a, BLOG) == DB_ADDRESSES
    assert not a.call("enforces_policy")["enforces"]
    assert a.call("conditions")["conditions"] == []


def test_a_task_cannot_send_frames_to_the_vxlan_port_of_a_node(cluster):
    def script(marker):
        inner = frame(mac("10.90.1.11"), 0x800, ipv4("10.90.1.11"), marker)
        packet = struct.pack("!II", 8 << 24, APP.vni << 8) + inner
        return f"import socket; socket.socket(2, 2).sendto({packet!r}, ({cluster.a.address!r}, 4789))"

    def send():
        cluster.b.python(OUTSIDER, script("other node"))
        cluster.a.python(BLOG, script("own node"))
        # The same packet passes if the node itself sends it.
        run("nsenter", f"--net=/run/netns/{cluster.b.name}", sys.executable, "-c", script("node"))

    assert cluster.received(send) == {"node"}


def test_a_published_port_answers_only_allowed_clients(cluster):
    a, b = cluster.a, cluster.b
    cluster.serve(WEB, b, SERVER.format(name="web", port=80))
    everywhere = [a.address, a.ipv6_address, b.address, b.ipv6_address]

    def publish(*allow, at=("",)):
        ports = [PortConfig(target_port=80, published_port=8080, allow=allow, host_address=one) for one in at]
        cluster.machines.apply(update(NetworkService(network_id=INGRESS.id, service_id=WEB.service_id, ports=ports)))

    publish("192.0.2.248/29", "192.0.2.254")
    assert cluster.from_outside(everywhere, 8080) == [a.address, b.address]
    assert cluster.from_outside(everywhere[:2], 8081) == [a.address]
    for port in (8080, 8081):
        assert cluster.reached(a, BLOG, everywhere, port) == []
        local = REACHED.format(addresses=["127.0.0.1", "::1", a.address], port=port)
        assert len(run("nsenter", f"--net=/run/netns/{a.name}", sys.executable, "-c", local).split()) == 3
    # A task's connections have its node's address.
    publish(a.address)
    assert cluster.reached(a, BLOG, everywhere, 8080) == [a.address, b.address]
    a.sh("nft flush ruleset")
    wait_until(lambda: cluster.from_outside([a.address], 8081), "the node's rules are restored", 40)
    assert cluster.from_outside(everywhere, 8080) == []
    for allowed, answering in (("192.0.2.254", a.address), ("2001:db8::fe", a.ipv6_address)):
        publish(allowed, at=everywhere[:2])
        assert cluster.from_outside(everywhere[:2], 8080) == [answering]
    publish()
    assert cluster.from_outside(everywhere, 8080) == everywhere


def test_allow_from_follows_policy_and_address_changes_and_survives_a_worker_crash(cluster):
    a, b = cluster.a, cluster.b
    a.apply(policy("api:80"))
    assert cluster.reached(b, API) == DB_ADDRESSES
    assert cluster.from_outside([a.address], 8081) == [a.address]
    assert cluster.reached(a, BLOG) == []
    # Through the gateway, blog would look like a client of the published port.
    a.inside(BLOG, "ip route add 10.90.1.10 via 10.90.1.1 && ip route add fd00:90:1::10 via fd00:90:1::1")
    assert cluster.reached(a, BLOG) == []
    a.inside(BLOG, "ip route del 10.90.1.10 && ip route del fd00:90:1::10")

    a.crash()
    assert cluster.reached(a, BLOG) == []
    a.start()
    a.call("adopt", tasks=[DB.id, BLOG.id])
    assert cluster.reached(b, API) == DB_ADDRESSES
    # Meanwhile, a task of another service got api's addresses.
    successor = copy.deepcopy(cluster.peers[API.id])
    successor.task_id, successor.service_id, successor.service_name = "next", "svcnext", "next"
    a.apply(*cluster.assignments, policy("api:80"), complete=True)
    a.withdraw(removal(cluster.peers[API.id]), update(successor))
    assert cluster.reached(b, API) == []

    a.apply(policy())
    assert cluster.reached(a, BLOG) == DB_ADDRESSES
    assert "flota-policy" not in a.inside(DB, "nft list tables")
