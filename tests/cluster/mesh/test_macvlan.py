"""Services and containers on a macvlan network: machines in the nodes' LAN reach them at their own addresses."""

import ipaddress
from collections.abc import Callable
from contextlib import closing
from typing import Any

import docker
import pytest
from docker.errors import APIError
from docker.types import IPAMConfig, IPAMPool

from flota.lab import Lab, LabNode
from flota.lab.layout import ipv6_of
from flota.node.process import read_pid_file
from flota.v1.types_pb2 import TASK_STATE_RUNNING
from tests.cluster.mesh.web import PROGRAM, answers
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

STACK = """
services:
  phone:
    image: busybox
    command: sleep 999
    stop_signal: KILL
    networks: {{lan: {{ipv4_address: {address}}}}}
    deploy: {{placement: {{constraints: [node.hostname==w1]}}}}
networks: {{lan: {{external: true}}}}
"""


def reaches(node: LabNode, address: object) -> bool:
    version = ["-6"] if ":" in str(address) else []
    return node.exec(["busybox", "ping", *version, "-c1", "-W2", str(address)], check=False).returncode == 0


def client_of(node: LabNode) -> Any:
    return docker.DockerClient(base_url=f"unix://{node.run_directory}/flota/docker.sock", timeout=90)


def address_on(container: Any, network: str) -> str:
    container.reload()
    return str(container.attrs["NetworkSettings"]["Networks"][network]["IPAddress"])


def test_services_and_containers_have_their_own_addresses_in_the_lan(make_lab: Callable[..., Lab]) -> None:
    lab = make_lab(managers=1, workers=1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    subnet = ipaddress.ip_interface(f"{m1.address}/24").network
    subnet_ipv6 = ipaddress.ip_interface(f"{ipv6_of(m1.address)}/64").network
    fixed, first = subnet[200], subnet[65]
    options = ("--driver", "macvlan", "--scope", "swarm", "--ipv6", "--subnet", str(subnet), "--gateway", m1.address)
    options += ("--subnet", str(subnet_ipv6), "--ip-range", f"{subnet[64]}/27", "--attachable")
    m1.flota("network", "create", *options, "--opt", "parent=eth0", "--aux-address", f"a={subnet[64]}", "lan")
    here = ("--detach", "--constraint", "node.hostname==w1", "--stop-signal", "KILL")
    web = (
        "--network",
        f"name=lan,ip={fixed}",
        "--publish",
        "8080:80",
        "--publish",
        "mode=host,published=8081,target=80",
    )
    m1.flota("service", "create", "--name", "web", *here, *web, *PROGRAM)
    m1.flota("service", "create", "--name", "other", *here, "--network", "lan", "busybox", "sleep", "999")

    with LabSwarm(lab) as swarm:

        def task_of(service: str) -> str:
            return next((one.id for one in swarm.tasks(service) if one.status.state == TASK_STATE_RUNNING), "")

        wait_until(lambda: task_of("web") and task_of("other"), "both run", 60)
        [attachment] = [
            one for task in swarm.tasks("web") for one in task.networks if one.addresses[0].startswith(f"{fixed}/")
        ]
        for address in (fixed, first, attachment.addresses[1].partition("/")[0]):
            assert reaches(m1, address), address

        # The task's default route is the LAN's gateway, and service names resolve to tasks.
        inside = ["nsenter", f"--net=/run/flota/netns/{task_of('other')}"]
        assert f"default via {m1.address} dev eth0" in w1.exec([*inside, "ip", "route"]).stdout
        assert str(fixed) in w1.exec([*inside, "busybox", "nslookup", "web", "127.0.0.11"], check=False).stdout
        # Published ports work as on other networks.
        wait_until(lambda: answers(m1.address), "the port answers on every node", 30)
        wait_until(lambda: answers(w1.address, 8081), "and the one in host mode on the task's", 30)

        # The replacement task takes over the address as soon as the old task has stopped.
        before = task_of("web")
        m1.flota("service", "update", "--detach", "--env-add", "A=1", "web")
        wait_until(lambda: task_of("web") not in ("", before), "another runs", 60)
        assert reaches(m1, fixed)

        # Tasks survive a restart of their worker, and the new worker can remove them.
        worker = w1.run_directory / "flota/worker.pid"
        for signal in ("-9", "-15"):
            pid, running = worker.read_text().split()[0], (task_of("web"), task_of("other"))
            w1.exec(["kill", signal, pid])
            assert reaches(m1, fixed)
            wait_until(lambda pid=pid: read_pid_file(worker)[0] not in (0, int(pid)), "another worker", 60)
            wait_until(lambda: swarm.ready() == {"m1", "w1"}, "it is in the swarm", 60)
            assert (task_of("web"), task_of("other")) == running
            assert reaches(m1, fixed)

        containers_have_their_own(m1, w1, subnet, [str(fixed), str(first)])

        m1.flota("service", "rm", "web", "other")
        m1.exec(["flota", "stack", "deploy", "--detach=false", "-c", "-", "s"], input=STACK.format(address=subnet[201]))
        assert reaches(m1, subnet[201])
        m1.flota("stack", "rm", "s")
        m1.flota(
            "network", "create", "--driver", "macvlan", "--subnet", "192.168.77.0/24", "--opt", "parent=eth9", "no"
        )
        m1.flota("service", "create", "--name", "lost", "--detach", "--network", "no", "busybox", "sleep", "999")
        said = "no suitable node (no device eth9 on 2 nodes)"
        wait_until(lambda: said in m1.flota("service", "ps", "--no-trunc", "lost"), "what is missing", 60)
        assert "it has no network device eth9" in m1.flota("service", "explain", "lost")

        # Network namespaces (net-*) linger for a minute.
        wait_until(
            lambda: all(name.startswith("net-") for name in w1.exec(["ls", "/run/flota/netns"]).stdout.split()),
            "no task has left anything",
            60,
        )
        assert not reaches(m1, subnet[201])
        m1.flota("network", "rm", "lan")


def containers_have_their_own(m1: LabNode, w1: LabNode, subnet: Any, taken: list[str]) -> None:
    """Check `docker run` on the macvlan network, and create, connect and disconnect of a local macvlan network."""
    run = {"image": "busybox", "command": "sleep 999", "detach": True, "stop_signal": "KILL"}
    with closing(client_of(m1)) as manager, closing(client_of(w1)) as worker:
        made = [client.containers.run(network="lan", **run) for client in (manager, worker)]
        given = [address_on(one, "lan") for one in made]
        assert len({*given, *taken}) == 4, "managers give each address once"
        assert reaches(w1, given[0])
        assert reaches(m1, given[1])

        def at(address: str) -> dict[str, Any]:
            return {"lan": worker.api.create_endpoint_config(ipv4_address=address)}

        worker.containers.run(network="lan", networking_config=at(str(subnet[202])), **run)
        assert reaches(m1, subnet[202])
        with pytest.raises(APIError, match="Address already in use"):
            worker.containers.run(network="lan", networking_config=at(taken[0]), **run)

        # Connect a running container to the LAN, and disconnect it again.
        own = IPAMConfig(pool_configs=[IPAMPool(subnet=str(subnet), iprange=f"{subnet[96]}/28", gateway=m1.address)])
        lan = worker.networks.create("own", driver="macvlan", options={"parent": "eth0"}, ipam=own)
        assert (lan.attrs["Scope"], lan.attrs["Driver"]) == ("local", "macvlan")
        runs = worker.containers.run(name="runs", **run)
        lan.connect(runs, ipv4_address=str(subnet[100]))
        assert reaches(m1, subnet[100])
        lan.reload()
        assert [one["IPv4Address"] for one in lan.attrs["Containers"].values()] == [f"{subnet[100]}/24"]
        lan.disconnect(runs)
        assert not reaches(m1, subnet[100])
        with pytest.raises(APIError, match="no network with a way out through this node"):
            worker.containers.run(network="own", ports={"80/tcp": 8099}, **run)
        for one in [made[0], *worker.containers.list(all=True)]:
            if "com.docker.swarm.service.id" not in one.labels:
                one.remove(force=True)
        lan.remove()
