"""A node joins from a LAN that overlaps the swarm's subnets. The suggested command fixes that while tasks run."""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from flota.lab import Lab, LabNode
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.slow


def fetches(node: LabNode, url: str, task_id: str = "") -> bool:
    """Whether the node, or a task on it, gets an answer."""
    inside = ["nsenter", f"--net=/run/flota/netns/{task_id}"] if task_id else []
    command = [*inside, "busybox", "timeout", "2", "busybox", "wget", "-q", "-O/dev/null", f"http://{url}/busybox"]
    return node.exec(command, check=False).returncode == 0


def failures(node: LabNode, *command: str) -> list[dict[str, str]]:
    rows = json.loads(node.exec(["flota", *command, "--format", "json"], check=False).stdout)
    return [row for row in rows if row["verdict"] == "failure"]


def test_renumbering_stops_no_task(make_lab: Callable[..., Lab]) -> None:
    lab = make_lab(1, 1, swarm=False)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    m1.flota("swarm", "init", "--no-encrypt-networks", "--advertise-addr", m1.address)
    what = ("--stop-signal", "KILL", "-p", "8080:80", "busybox", "httpd", "-f", "-p", "80", "-h", "/bin")
    m1.flota("service", "create", "--quiet", "--name", "web", *what)
    for node, host in ((m1, 49), (w1, 50)):
        node.exec(["ip", "address", "add", f"10.0.0.{host}/23", "dev", "eth0"])
    w1.exec(["busybox", "httpd", "-p", "81", "-h", "/bin"])
    token = m1.flota("swarm", "join-token", "-q", "worker").strip()
    joined = w1.exec(["flota", "swarm", "join", "--advertise-addr", w1.address, "--token", token, m1.address])
    assert "subnet 10.0.0.0/24 of network ingress collides with 10.0.0.0/23" in joined.stderr
    told = [row["advice"] for row in failures(w1, "doctor") if row["what"].startswith("subnets: ")]
    assert told == ["on a manager: flota swarm update --renumber"] * 2
    viewer = m1.flota("user", "create", "vera", "--role", "viewer", "--ci").strip()
    seen = w1.exec(["env", f"FLOTA_CREDENTIALS={viewer}", "flota", "doctor"], check=False)
    assert (seen.returncode, "flota swarm update --renumber" in seen.stdout) == (1, True)
    with LabSwarm(lab) as swarm:
        [old] = swarm.tasks("web")
        former_vip = json.loads(m1.flota("service", "inspect", "web"))[0]["Endpoint"]["VirtualIPs"][0]["Addr"]

        said = m1.flota(*joined.stderr.splitlines()[0].rpartition(": flota ")[2].split())
        assert "flota service update --force web" in said
        wait_until(lambda: fetches(w1, "10.0.0.49:8080"), "the port answers a neighbour")
        wait_until(lambda: fetches(m1, "10.0.0.50:81", old.id), "the task reaches the neighbour")
        m1.flota("service", "scale", "web=2")
        [new] = [task for task in swarm.tasks("web") if task.id != old.id]
        assert (swarm.running("web").total(), new.node_id != old.node_id) == (2, True)
        old_ip, new_ip = (task.networks[0].addresses[0].partition("/")[0] for task in (old, new))
        assert (old_ip[:7], new_ip[:7]) in (("10.0.1.", "10.0.2."), ("10.0.1.", "10.0.3."))
        wait_until(lambda: fetches(m1, new_ip, old.id) and fetches(w1, old_ip, new.id), "old and new reach each other")
        for node, url, task_id in (
            (m1, former_vip.partition("/")[0], old.id),
            (w1, "10.0.0.49:8080", ""),
            (m1, "10.0.0.50:8080", ""),
        ):
            assert all(fetches(node, url, task_id) for _ in range(4)), url

        m1.flota(
            "service", "update", "--quiet", "--force", "--update-parallelism", "0", "--update-monitor", "0s", "web"
        )

        def routes() -> str:
            everywhere = "for ns in /run/flota/netns/*; do nsenter --net=$ns ip -4 route; done"
            return "".join(node.exec(["sh", "-c", everywhere], check=False).stdout for node in (m1, w1))

        wait_until(lambda: "10.0.0." not in routes() and "10.0.1." not in routes(), "the former subnets are gone")
        assert all(fetches(w1, "10.0.0.49:8080") for _ in range(2))

    report = json.loads(m1.flota("network", "doctor", "--format", "json"))
    assert {row["verdict"] for row in report} == {"ok"}
    assert {"subnets", "plain networks", "encrypted networks", "published ports"} <= {row["area"] for row in report}
    # Drop large VXLAN packets and the published port. Pings between nodes and small overlay packets still pass.
    rules = "add rule inet wall in udp dport 4789 meta length gt 1400 drop; add rule inet wall in tcp dport 8080 drop"
    w1.exec(
        [
            "nft",
            f"add table inet wall; add chain inet wall in {{ type filter hook prerouting priority -300; }}; {rules}",
        ]
    )
    assert {row["what"] for row in failures(m1, "doctor") if row["area"] == "networks"} == {
        "plain networks: from m1 to w1, packets of more than 1350 bytes are lost, and tasks send 1450",
        "plain networks: from w1 to m1, packets of more than 1350 bytes are lost, and tasks send 1450",
        "published ports: port 8080 of web on w1 does not answer m1",
    }
    left = "ls /run/flota/netns /run/flota/tunnels/netns; ss -uln"
    wait_until(lambda: not re.search("trial|:5182[01]", w1.exec(["sh", "-c", left], check=False).stdout), "no trial")


def test_bridges_avoid_other_nodes_and_come_from_a_named_pool(make_lab: Callable[..., Lab]) -> None:
    lab = make_lab(1, 1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]

    def docker(path: str, body: object = None) -> Any:
        asking = ["curl", "-s", "--unix-socket", "/run/flota/docker.sock", f"http://flota/{path}"]
        return json.loads(
            w1.exec([*asking, *(["--json", json.dumps(body)] if body is not None else [])]).stdout or "{}"
        )

    def subnet(network: str) -> str:
        return str(docker(f"networks/{network}")["IPAM"]["Config"][0]["Subnet"])

    assert subnet("bridge") == "172.17.0.0/16"
    m1.exec(["ip", "address", "add", "172.17.3.3/24", "dev", "eth0"])
    wait_until(lambda: subnet("bridge") == "172.18.0.0/16", "the bridge avoids the other node")

    container = docker("containers/create", {"Image": "busybox", "Cmd": ["sleep", "999"]})["Id"]
    docker(f"containers/{container}/start", {})
    m1.flota("swarm", "update", "--default-addr-pool", "10.200.0.0/16")
    warning = "172.18.0.0/16 of this node's network bridge is outside the swarm's pool"
    wait_until(lambda: warning in w1.flota("doctor", check=False), "doctor names the bridge", step=1)
    assert subnet("bridge") == "172.18.0.0/16", "a container is on it"

    lab.kill("m1")
    lab.kill("w1")
    lab.start("w1")
    wait_until(lambda: w1.exec(["flota", "info"], check=False).returncode == 0, "the worker is back")
    docker("networks/create", {"Name": "own"})
    assert (subnet("bridge"), subnet("own")) == ("10.200.255.0/24", "10.200.254.0/24")


def test_bridge_shares_no_subnet_while_the_pool_fills(make_lab: Callable[..., Lab]) -> None:
    lab = make_lab(1, 0, swarm=False)
    m1 = lab.nodes["m1"]

    def ask(path: str, *options: str) -> str:
        return m1.exec(["curl", "-s", "--unix-socket", "/run/flota/docker.sock", *options, f"http://d/{path}"]).stdout

    def holders(subnet: str) -> list[str]:
        return [one["Name"] for one in json.loads(ask("networks")) if subnet in json.dumps(one["IPAM"])]

    m1.flota("swarm", "init", "--advertise-addr", m1.address, "--default-addr-pool", "10.200.0.0/22")
    wait_until(lambda: holders("10.200.3.0/24") == ["bridge"], "bridge is at the pool's end")
    ask("containers/create?name=plain", "--json", json.dumps({"Image": "busybox", "Cmd": ["busybox", "sleep", "999"]}))
    ask("containers/plain/start", "-XPOST")
    with LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.nodes()["m1"].description.bridge_subnets, "the managers know")
        for name in ("one", "two"):
            m1.flota("network", "create", name)
        assert holders("10.200.3.0/24") == ["bridge"]
        ask("containers/plain?force=1", "-XDELETE")
    wait_until(lambda: holders("172.17.0.0/16") == ["bridge"], "bridge has left the pool")
    assert holders("10.200.3.0/24") == ["two"]
    assert "the pool is full" in m1.flota("doctor", check=False)
