"""A multi-site swarm: a public node, two nodes behind a cloud's 1:1 NAT, and two home LANs with the same subnet."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.lab import Lab, machine, network
from flota.specs.networks.node_reach import tunnel_address_of
from tests.cluster.labs import lab_up
from tests.cluster.mesh.sites import SERVER, WATCH
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.xdist_group("sites")
# The MTUs of the networks `plain` and `secret`.
MTUS = (1370, 1290)


@pytest.fixture(scope="module")
def sites() -> Iterator[LabSwarm]:
    # Between sites, even a swarm that has declined the default sends no clear text.
    with lab_up(1, 4, sites=["nat=w1,w2", "home=w3", "home=w4"], encrypts=False) as lab, LabSwarm(lab) as swarm:
        network.inside(machine.find(lab.name)["switch"], ["nft", "-f", "-"], WATCH)
        flota = lab.nodes["m1"].flota
        flota("network", "create", "plain")
        flota("network", "create", "--opt", "encrypted", "secret")
        networks = ("--network", "plain", "--network", "secret")
        flota("service", "create", "-q", "--name", "web", "--mode", "global", "-p", "8080:80", *networks, *SERVER)
        yield swarm


def unreached(swarm: LabSwarm) -> list[str]:
    """Ping between all tasks with full-size packets on both networks, and return the failures."""
    names = {node.id: name for name, node in swarm.nodes().items()}
    tasks = [task for task in swarm.tasks("web") if task.status.state == task.desired_state]
    assert len(tasks) == 5
    failed = []
    for task in tasks:
        mtus = dict(zip((attachment.target for attachment in task.spec.networks), MTUS, strict=True))
        pings = [
            f"busybox ping -q -c 1 -W 5 -s {mtus[place.network_id] - 28} {address} >/dev/null || echo {address} &"
            for other in tasks
            for place in other.networks
            if other is not task and place.network_id in mtus
            for address in [place.addresses[0].partition("/")[0]]
        ]
        assert len(pings) == 8
        node = swarm.lab.nodes[names[task.node_id]]
        done = node.exec(["nsenter", f"--net=/run/flota/netns/{task.id}", "sh", "-c", " ".join([*pings, "wait"])])
        failed += [f"{node.name} → {address}" for address in done.stdout.split()]
    return failed


def all_reach_all(swarm: LabSwarm) -> None:
    def check() -> bool:
        print(failed := unreached(swarm))
        return not failed

    wait_until(check, "every task reaches every other")


def endpoints(lab: Lab, node: str) -> set[str]:
    # `wg show all endpoints` names the device only for its first peer.
    rows = (line.split() for line in lab.nodes[node].exec(["wg", "show", "all", "dump"]).stdout.splitlines())
    return {row[3].rpartition(":")[0] for row in rows if row[0].startswith("fl-wg_") and len(row) == 9}


def test_every_task_reaches_every_other_and_nothing_passes_in_the_clear(sites: LabSwarm) -> None:
    all_reach_all(sites)
    lab = sites.lab
    for node in lab.nodes.values():
        # Round robin: once to each task.
        fetch = (
            f"busybox timeout 30 busybox wget -q -O - http://{node.local_address}:8080/busybox | head -c 50000 | wc -c"
        )
        assert node.exec(["sh", "-c", f"for n in 1 2 3 4 5; do {fetch}; done"]).stdout.split() == ["50000"] * 5
    switch = machine.find(lab.name)["switch"]
    assert "packets 0 " in network.inside(switch, ["nft", "list", "counter", "bridge", "watch", "clear"])
    wait_until(lambda: lab.nodes["w2"].local_address in endpoints(lab, "w1"), "neighbours use their private addresses")
    task = sites.tasks("web")[0]
    [home] = [lab.nodes[name] for name, node in sites.nodes().items() if node.id == task.node_id]
    links = home.exec(["nsenter", f"--net=/run/flota/netns/{task.id}", "ip", "link"]).stdout
    assert {int(mtu) for mtu in re.findall(r"eth.* mtu (\d+)", links)} == set(MTUS)


def test_doctor_finds_no_fault(sites: LabSwarm) -> None:
    all_reach_all(sites)
    sites.lab.nodes["m1"].flota("network", "doctor")


def test_tunnels_follow_a_routers_new_address(sites: LabSwarm) -> None:
    address = sites.lab.renumber("w3")
    wait_until(lambda: address in endpoints(sites.lab, "m1"), "m1 follows w3")
    all_reach_all(sites)
    wait_until(lambda: sites.nodes()["w3"].status.address == address, "w3 has a session again")


def test_the_tunnels_expose_no_other_port_of_a_node_behind_nat(sites: LabSwarm) -> None:
    home = tunnel_address_of(sites.nodes()["w4"].id)
    connect = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3]))"
    m1 = sites.lab.nodes["m1"]
    m1.exec([sys.executable, "-S", "-c", connect, home, "7946", "30"])
    for port in ("9324", "8080"):
        assert "timed out" in m1.exec([sys.executable, "-S", "-c", connect, home, port, "0.5"], check=False).stderr


def test_a_service_cannot_publish_the_tunnel_port(sites: LabSwarm) -> None:
    create = ["flota", "service", "create", "-d", "-p", "51822:1/udp", *SERVER]
    assert "needed for tunnels between nodes" in sites.lab.nodes["m1"].exec(create, check=False).stderr


@pytest.mark.slow
def test_images_logs_exec_and_volumes_between_two_homes(sites: LabSwarm, tmp_path: Path) -> None:
    m1, w3 = sites.lab.nodes["m1"], sites.lab.nodes["w3"]
    (tmp_path / "Dockerfile").write_text("FROM busybox:latest\nCOPY Dockerfile /made-at-home\n")
    w3.flota("image", "build", "-t", "homemade:1", str(tmp_path))
    program = "echo hello from $(busybox hostname); echo start >>/data/starts; exec busybox sleep 1000"
    m1.flota(
        *("service", "create", "-q", "--name", "db", "--constraint", "node.hostname==w4", "--init"),
        *("--hostname", "{{.Node.Hostname}}", "--mount", "source=data,target=/data"),
        *("homemade:1", "busybox", "sh", "-c", program),
    )
    wait_until(lambda: "hello from w4" in m1.flota("service", "logs", "db"), "its log")
    assert "FROM" in m1.flota("exec", "db", "busybox", "cat", "/made-at-home")

    m1.flota("service", "update", "-q", "--constraint-rm", "node.hostname==w4", "db")
    m1.flota("volume", "move", "data", "w3")
    wait_until(lambda: sites.running("db") == {"w3": 1}, "db runs on w3")
    assert m1.flota("exec", "db", "busybox", "cat", "/data/starts").count("start") >= 2

    homes = ("--constraint-add", "node.hostname!=m1", "--constraint-add", "node.hostname!=w1")
    copied = ("--constraint-add", "node.hostname!=w2", "--mount-add", "source=data,target=/data,copies=2,every=5s")
    m1.flota("service", "update", "-q", *homes, *copied, "db")
    volumes = sites.lab.nodes["w4"].disk / "flota/volumes"
    m1.flota("exec", "db", "busybox", "touch", "/data/copied")
    wait_until(lambda: any(volumes.glob("*/_data/copied")), "a copy on w4")
