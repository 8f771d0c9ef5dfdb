"""Coexistence with the host: other firewalls and their reloads, a second LAN, and unknown senders. Needs root."""

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from flota.admin.doctor.firewall import firewall
from flota.admin.doctor.machine import Machine
from flota.admin.doctor.result import CheckResult
from flota.specs.networks.mac_addresses import mac_of
from tests.cluster.overlay.clusters import Running
from tests.cluster.overlay.dual_stack import APP, CLIENT_IPV4, INGRESS, PUBLISHED, WEBS, DualStackNodes
from tests.cluster.overlay.ingress import takes_part
from tests.cluster.overlay.machines import Machines, Node, peer, run, task, update
from tests.cluster.overlay.programs import ASK
from tests.cluster.waiting import wait_until

# Seconds within which a node must restore state that another program has removed.
SOON = 30
ANSWER = {f"web.1 {CLIENT_IPV4}": 1}
# No node runs this task.
ABSENT = task("absent", "web", 3, (APP, "10.90.1.13/24"))
# A server on the client's machine, for tasks' outgoing connections.
WORLD = """
import socket
s = socket.create_server(("0.0.0.0", 7000)); print("ready")
while True:
    c, a = s.accept(); c.sendall(a[0].encode()); c.close()
"""


class Neighbours(DualStackNodes):
    """Nodes a and b. web.1 runs on b, which is also on a second network (`far`) and had forwarding off."""

    def __init__(self, machines: Machines) -> None:
        Running.__init__(self, machines)
        self.a, self.b = machines.nodes
        self.far = f"{machines.prefix}-f"
        run("ip", "netns", "add", self.far)
        self.b.sh("echo 0 > /proc/sys/net/ipv4/ip_forward")
        self.join_far("eth1", "198.51.100")
        machines.apply(*map(update, (APP, INGRESS, PUBLISHED, *map(takes_part, machines.nodes))), complete=True)
        self.start(WEBS[0], self.b)

    def join_far(self, name: str, subnet: str) -> None:
        """Link b (.1) to `far` (.2), and route the client to that subnet through b."""
        run("ip", "link", "add", name, "netns", self.b.name, "type", "veth", "peer", "name", name, "netns", self.far)
        for where, host in ((self.b.name, 1), (self.far, 2)):
            run("ip", "-n", where, "address", "add", f"{subnet}.{host}/24", "dev", name)
            run("ip", "-n", where, "link", "set", name, "up")
        run("ip", "-n", self.far, "route", "replace", "default", "via", f"{subnet}.1")
        run("ip", "-n", self.machines.wire, "route", "add", f"{subnet}.0/24", "via", self.b.address)

    def reaches(self, address: str) -> bool:
        """Whether the client can ping the address through b."""
        ping = f"busybox ping -c 1 -W 1 {address} >/dev/null && echo yes || echo no"
        return run("ip", "netns", "exec", self.machines.wire, "sh", "-c", ping).strip() == "yes"

    def leave(self) -> None:
        """Remove b's task, and make b leave the cluster."""
        self.kill(WEBS[0])
        self.b.detach(WEBS[0])
        self.b.call("leave")

    def close(self) -> None:
        super().close()
        run("ip", "netns", "del", self.far)

    def is_served(self) -> bool:
        """Published ports answer, and the task reaches the world."""
        return self.asked(self.b.address, 1) == ANSWER and self.reaches_world()

    def reaches_world(self) -> bool:
        ask = ASK.format(address=CLIENT_IPV4, port=7000, count=1).replace(", 20)", ", 1)")
        return self.b.python(WEBS[0], ask).strip() == self.b.address


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Neighbours]:
    machines = Machines(tmp_path, 2)
    try:
        built = Neighbours(machines)
        try:
            with built.talking(WORLD):
                yield built
        finally:
            built.close()
    finally:
        machines.close()


def filter_rules(node: Node, program: str) -> list[str]:
    return node.sh(f"{program} -S").splitlines()


@pytest.mark.parametrize("kind", ["nft", "legacy"])
@pytest.mark.needs("iptables")
def test_traffic_passes_an_iptables_forward_drop_policy(cluster: Neighbours, kind: str) -> None:
    """Docker and ufw drop forwarded packets. Overlay traffic must still pass, even after a firewall reload."""
    program = f"iptables-{kind}"
    cluster.b.sh(f"{program} -N DOCKER-USER; {program} -A FORWARD -j DOCKER-USER; {program} -P FORWARD DROP")
    wait_until(cluster.is_served, "a way through", SOON)
    rules = filter_rules(cluster.b, program)
    # The administrator's rules in DOCKER-USER take precedence.
    assert [line for line in rules if line.startswith("-A FORWARD")] == [
        "-A FORWARD -j DOCKER-USER",
        "-A FORWARD -j FLOTA-FORWARD",
    ]
    cluster.b.sh(f"printf '*filter\\n:FORWARD DROP [0:0]\\nCOMMIT\\n' | {program}-restore")
    wait_until(cluster.is_served, "a way through after a reload", SOON)
    cluster.leave()
    assert not [line for line in filter_rules(cluster.b, program) if "FLOTA" in line]


def test_rules_are_restored_after_an_nftables_reload(cluster: Neighbours) -> None:
    """Debian's nftables.conf begins with `flush ruleset`."""
    assert cluster.is_served()
    cluster.b.sh("nft flush ruleset")
    wait_until(cluster.is_served, "published ports and the way out after a reload", SOON)
    cluster.b.sh("nft flush map inet flota published")
    wait_until(cluster.is_served, "published ports after somebody emptied their map", SOON)
    cluster.b.sh("nft flush chain inet flota postrouting")
    wait_until(cluster.is_served, "the way out after somebody emptied a chain", SOON)


def test_a_deleted_vxlan_device_is_restored(cluster: Neighbours) -> None:
    """A kernel error makes the node check the network's namespace at once."""
    inside = f"nsenter --net={cluster.b.run_directory}/netns/net-{APP.id}"
    cluster.start(WEBS[1], cluster.a)
    other = WEBS[1].networks[0].addresses[0].partition("/")[0]
    assert cluster.b.pings(WEBS[0], other)
    cluster.b.sh(f"{inside} ip link del vxlan0")
    assert not cluster.b.pings(WEBS[0], other)
    # Apply an entry that the kernel refuses without the device.
    cluster.machines.apply(update(peer(ABSENT, cluster.a, APP)))
    wait_until(lambda: cluster.b.pings(WEBS[0], other), "VXLAN", SOON)


def test_a_node_does_not_become_an_open_router(cluster: Neighbours) -> None:
    """Enabling forwarding for tasks must not route between the machine's own networks."""
    assert cluster.is_served()
    assert not cluster.reaches("198.51.100.2")
    # Interfaces that another program adds are that program's responsibility.
    cluster.join_far("docker0", "203.0.113")
    assert cluster.reaches("203.0.113.2")
    cluster.b.sh("nft flush ruleset")
    wait_until(lambda: "flota-gate" in cluster.b.sh("nft list tables"), "the gate after a reload", SOON)
    assert not cluster.reaches("198.51.100.2")


# Sends one VXLAN-encapsulated datagram to a task.
FRAME = """
import socket, struct
def ip(source, target, protocol, body):
    ends = map(socket.inet_aton, (source, target))
    head = struct.pack("!BBHHHBBH4s4s", 69, 0, 20 + len(body), 1, 0, 9, protocol, 0, *ends)
    total = sum(struct.unpack("!10H", head)); total = (total >> 16) + (total & 0xFFFF); total += total >> 16
    return head[:10] + struct.pack("!H", ~total & 0xFFFF) + head[12:] + body
datagram = struct.pack("!HHHH", 4000, 5000, 13, 0) + b"hello"
frame = bytes.fromhex("{mac}0200000000010800") + ip("10.90.1.99", "{target}", 17, datagram)
outer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
outer.sendto(struct.pack("!II", 8 << 24, {vni} << 8) + frame, ("{node}", 4789))
"""
HEAR = """
import socket
u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.bind(("0.0.0.0", 5000)); print("ready")
while True: print(u.recv(99).decode())
"""


def test_vxlan_frames_from_unknown_senders_are_dropped(cluster: Neighbours) -> None:
    """Frames from known nodes are accepted."""
    cluster.start(WEBS[1], cluster.a)
    address = WEBS[0].networks[0].addresses[0]
    frame = FRAME.format(
        mac=mac_of(address).replace(":", ""), target=address.partition("/")[0], vni=APP.vni, node=cluster.b.address
    )
    hears = cluster.b.background(WEBS[0], HEAR)
    try:
        cluster.outside(frame.replace("hello", "wrong"))
        cluster.a.sh(f"{sys.executable} -c '{frame}'")
        assert hears.stdout is not None
        assert hears.stdout.readline() == "hello\n"
    finally:
        hears.kill()
        hears.communicate()


@pytest.mark.needs("iptables")
def test_doctor_reports_blocking_firewall_rules_and_its_remedies_work(tmp_path: Path) -> None:
    """flota does not change an administrator's rules. Doctor reports each one with the command that fixes it."""
    name = f"ovt{os.getpid()}-d"
    # A Raft directory marks the machine as a manager.
    (tmp_path / "raft").mkdir()
    run("ip", "netns", "add", name)
    try:

        def inside(command: Sequence[str]) -> tuple[int, str]:
            done = subprocess.run(["ip", "netns", "exec", name, *command], capture_output=True, text=True, check=False)
            return done.returncode, done.stdout

        def wrong() -> list[CheckResult]:
            return [each for each in firewall(Machine(tmp_path, tmp_path, True, inside)) if each.verdict != "ok"]

        assert wrong() == []
        for line in (
            "iptables-nft -P FORWARD DROP",
            "nft add table inet mine",
            "nft add chain inet mine forward { type filter hook forward priority 0; policy drop; }",
            "nft add chain inet mine last { type filter hook forward priority 1; policy accept; }",
            "nft add rule inet mine last counter reject",
            # The rules that ufw creates.
            "iptables-nft -P INPUT DROP",
            "iptables-nft -N ufw-user-input",
            "iptables-nft -A ufw-user-input -p udp -m multiport --dports 4000:5000,51820 -j ACCEPT",
        ):
            assert inside(line.split())[0] == 0, line
        found = wrong()
        assert [each.what.partition(": ")[0] for each in found] == [
            "iptables-nft drops forwarded packets (iptables-nft)",
            "chain inet mine forward drops forwarded packets",
            "chain inet mine last drops forwarded packets",
            "ufw keeps other nodes from 2377/tcp, for managers",
            "ufw keeps other nodes from 7946/tcp, for images from other nodes",
            "ufw keeps other nodes from 7954:7961/tcp, for volumes from other nodes",
            "ufw keeps other nodes from 51821/udp, for encrypted networks",
        ]
        for each in found[:3]:
            assert inside(["sh", "-c", each.advice.partition(" (")[0]])[0] == 0, each.advice
        assert [each.what for each in wrong()] == [each.what for each in found[3:]]
    finally:
        run("ip", "netns", "del", name)
