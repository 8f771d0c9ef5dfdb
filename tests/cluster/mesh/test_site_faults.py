"""Multi-site swarms with missing WireGuard, blocked tunnels, reboots, and tunnels that are enabled late."""

import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from flota.specs.networks.node_reach import TUNNEL_RANGES
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.types_pb2 import NODE_TUNNELS_REQUIRED
from tests.cluster.mesh.sites import SERVER, WATCH, faults, on_the_wire
from tests.cluster.swarm import TIMEOUT, LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.slow
type MakeLab = Callable[..., Lab]


def packets_in_the_clear(lab: Lab) -> int:
    """Return the number of unencrypted VXLAN packets since the last call."""
    counted = re.search(r"packets (\d+)", on_the_wire(lab, "reset", "counter", "bridge", "watch", "clear"))
    assert counted is not None
    return int(counted[1])


def serve_everywhere(lab: Lab) -> None:
    lab.nodes["m1"].flota("service", "create", "-q", "--name", "web", "--mode", "global", "-p", "8080:80", *SERVER)


def unanswered(swarm: LabSwarm) -> set[tuple[str, str]]:
    """Return the (source, destination) node pairs whose `web` tasks cannot ping each other."""
    names = {node.id: name for name, node in swarm.nodes().items()}
    tasks = {names[task.node_id]: task for task in swarm.tasks("web") if task.status.state == task.desired_state}
    assert tasks.keys() == swarm.lab.nodes.keys()
    lost = set()
    for here, task in tasks.items():
        pings = [
            f"busybox ping -q -c 1 -W 2 {address} >/dev/null || echo {there} &"
            for there, other in tasks.items()
            for address in [max(one.addresses[0] for one in other.networks).partition("/")[0]]
        ]
        inside = ["nsenter", f"--net=/run/flota/netns/{task.id}", "sh", "-c", " ".join([*pings, "wait"])]
        lost |= {(here, there) for there in swarm.lab.nodes[here].exec(inside).stdout.split()}
    return lost


def check_a_tunnel_blocked_in_one_direction_is_abandoned_before_its_session_expires(swarm: LabSwarm) -> None:
    m1, w1, w2 = swarm.lab.nodes.values()
    wall = "add table inet wall; add chain inet wall in { type filter hook input priority 0; }"
    w2.exec(["nft", f"{wall}; add rule inet wall in ip saddr {w1.address} udp dport 51822 drop"])
    assert unanswered(swarm) == {("w1", "w2"), ("w2", "w1")}
    # A session lasts for 180 s.
    wait_until(lambda: not unanswered(swarm), "another way", limit=90)
    assert f"let UDP 51822 through to {w2.address}" in faults(m1, "network", "doctor")
    w2.exec(["nft", "delete table inet wall"])
    wait_until(lambda: not faults(m1, "network", "doctor") and not unanswered(swarm), "the tunnel again")


def check_a_node_without_wireguard_sends_no_plaintext_and_doctor_reports_the_cause(swarm: LabSwarm) -> None:
    lab = swarm.lab
    m1, w2 = lab.nodes["m1"], lab.nodes["w2"]
    on_the_wire(lab, "-f", "-", input=WATCH)
    w2.exec(["sh", "-c", "mount --bind /dev/null $(command -v wg)"])
    lab.upgrade("w2", Path(sys.prefix))
    apart = {("w2", "m1"), ("w2", "w1"), ("m1", "w2"), ("w1", "w2")}
    wait_until(lambda: unanswered(swarm) == apart, "only w2 is cut off, and its task runs on")
    for name in ("m1", "w2"):
        fetch = f"busybox timeout 5 busybox wget -q -O /dev/null http://{lab.nodes[name].address}:8080/busybox"
        lab.nodes[name].exec(["sh", "-ec", f"for n in 1 2 3 4; do {fetch}; done"])

    w2.flota("swarm", "leave")
    token = m1.flota("swarm", "join-token", "-q", "worker").strip()
    cause = "w2 has no WireGuard, and tunnels are required"
    assert cause in w2.exec(["flota", "swarm", "join", "--token", token, m1.address]).stderr
    assert cause in m1.exec(["flota", "node", "ls"]).stderr
    wait_until(lambda: "lacks the required tunnels" in m1.flota("service", "ps", "--no-trunc", "web"), "why")
    for node in lab.nodes.values():
        assert re.search(f"{cause}.*install wireguard-tools", faults(node, "doctor")), node.name
    assert packets_in_the_clear(lab) == 0

    m1.flota("swarm", "update", "--node-tunnels", "optional")
    wait_until(lambda: swarm.running("web").total() == 3, "w2 takes its task")


@pytest.mark.timeout(900)
def test_a_blocked_tunnel_under_each_policy_and_a_node_without_wireguard(make_lab: MakeLab) -> None:
    lab = make_lab(1, 2, sites=["public=m1,w1,w2"], encrypts=False)
    m1 = lab.nodes["m1"]
    with LabSwarm(lab) as swarm:
        defaults = swarm.control().GetCluster(GetClusterRequest(), timeout=TIMEOUT).cluster.spec
        assert defaults.node_tunnels == NODE_TUNNELS_REQUIRED
        m1.flota("swarm", "update", "--node-tunnels", "optional")
        serve_everywhere(lab)
        for policy in ("optional", "required"):
            m1.flota("swarm", "update", "--node-tunnels", policy)
            wait_until(lambda: not unanswered(swarm) and not faults(m1, "network", "doctor"), f"{policy} tunnels pass")
            check_a_tunnel_blocked_in_one_direction_is_abandoned_before_its_session_expires(swarm)
        check_a_node_without_wireguard_sends_no_plaintext_and_doctor_reports_the_cause(swarm)


def test_nodes_behind_home_routers_fail_over_to_another_relay(make_lab: MakeLab) -> None:
    lab = make_lab(3, 2, sites=["nat=m1", "home=w1", "home=w2"])
    w1 = lab.nodes["w1"]
    homes = ("--mode", "global", "--constraint", "node.role==worker")
    lab.nodes["m1"].flota("service", "create", "-q", "--name", "web", *homes, *SERVER)
    with LabSwarm(lab) as swarm:
        at_home = swarm.nodes()["w1"].id
        here, there = sorted(swarm.tasks("web"), key=lambda task: task.node_id != at_home)
    address = there.networks[0].addresses[0].partition("/")[0]
    ping = ["nsenter", f"--net=/run/flota/netns/{here.id}", "busybox", "ping", "-c", "1", "-W", "1", address]

    def passes() -> bool:
        return w1.exec(ping, check=False).returncode == 0

    wait_until(passes, "one home reaches the other")
    [relay] = [line for line in w1.exec(["wg", "show", "all", "dump"]).stdout.splitlines() if TUNNEL_RANGES[4] in line]
    [name] = [node.name for node in lab.nodes.values() if f"{node.address}:" in relay]
    lab.kill(name)
    assert not passes()
    wait_until(passes, "another relay")


def test_a_node_behind_a_home_router_reboots_and_a_volume_moves_through_every_site(make_lab: MakeLab) -> None:
    lab = make_lab(1, 3, sites=["nat=w1", "home=w2,w3"])
    m1 = lab.nodes["m1"]
    serve_everywhere(lab)
    with LabSwarm(lab) as swarm:
        wait_until(lambda: not unanswered(swarm), "every task reaches every other")
        before = {task.id for task in swarm.tasks("web")}
        lab.kill("w2")
        lab.start("w2")
        wait_until(
            lambda: any(t.id not in before and t.status.state == t.desired_state for t in swarm.tasks("web")),
            "a new task",
        )
        wait_until(lambda: not unanswered(swarm), "every task reaches every other again")

        m1.flota(
            *("service", "create", "-q", "--name", "db", "--constraint", "node.hostname==m1", "--init"),
            *("--hostname", "{{.Node.Hostname}}", "--mount", "source=data,target=/data"),
            *("--update-monitor", "0s", "busybox:latest"),
            *("busybox", "sh", "-c", "busybox hostname >>/data/was; exec busybox sleep 1000"),
        )
        m1.flota("service", "update", "-q", "--constraint-rm", "node.hostname==m1", "db")
        for target in ("w1", "w2", "w1", "m1"):
            m1.flota("volume", "move", "data", target)
            wait_until(lambda target=target: swarm.running("db") == {target: 1}, f"db runs on {target}")
        was = ["w1", "w2", "w1", "m1"]
        wait_until(lambda: m1.flota("exec", "db", "busybox", "cat", "/data/was").split()[-4:] == was, "all its data")
        assert not faults(m1, "network", "doctor")
