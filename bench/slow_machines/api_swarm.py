"""A swarm of flota or of Docker that, once created, is driven through Docker's API, so that both get the same calls."""

import os
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import docker
from docker import types
from docker.errors import DockerException

from bench import new_swarm
from bench.comparison import newest_docker
from bench.docker_swarm import NO_PULL
from flota.lab import Lab, busybox
from tests.cluster.lines.relay import use_loss_based_congestion_control
from tests.cluster.swarm import LabSwarm

# Seconds for each call, and for each step of a trial.
STEP_TIMEOUT = 60
# What a call raises if it is refused or gets no answer.
API_ERRORS = (DockerException, OSError)
_POLL_INTERVAL = 0.5
_NETWORK = "back"
_WEB_SERVER = ["sh", "-c", "echo hello >/var/www/index.html; exec httpd -f -h /var/www"]
_TERM = re.compile(r'(?:"term": |became \w+ at term )(\d+)')


def raft_term(lab: Lab) -> int:
    """Return the highest term that a manager of either system has logged."""
    logs = "".join((node.disk / "log").read_text(errors="replace") for node in lab.nodes.values())
    return max(map(int, _TERM.findall(logs)))


def happens(check: Callable[[], object], timeout: float = STEP_TIMEOUT) -> bool:
    """Return whether `check` becomes true in time. A call that fails counts as false."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        with suppress(*API_ERRORS):
            if check():
                return True
        time.sleep(_POLL_INTERVAL)
    return False


def require(check: Callable[[], object], what: str) -> None:
    """Wait for a condition that is no part of the measurement. Raises RuntimeError."""
    if not happens(check, 2 * STEP_TIMEOUT):
        raise RuntimeError(f"not within {2 * STEP_TIMEOUT} s on a good line: {what}")


class ApiSwarm:
    """Calls go to m1, unless they name another node. Every task is a web server on one overlay network."""

    def __init__(self, lab: Lab, clients: dict[str, Any]) -> None:
        self.lab = lab
        self.clients = clients
        self.api = clients["m1"]

    def init(self, side: str) -> None:
        if side == "swarm":
            self.api.init_swarm(advertise_addr=self.lab.nodes["m1"].address)
        else:
            with LabSwarm(self.lab) as swarm:
                request = new_swarm.init_request(self.lab, new_swarm.OPTIONS[side])
                swarm.local("m1").Init(request, timeout=STEP_TIMEOUT)
            new_swarm.report_settings(self.lab)
        self.api.create_network(_NETWORK, driver="overlay")

    def join(self, node: str) -> None:
        token = self.api.inspect_swarm()["JoinTokens"]["Manager" if node.startswith("m") else "Worker"]
        manager = f"{self.lab.nodes['m1'].address}:2377"
        self.clients[node].join_swarm([manager], token, advertise_addr=self.lab.nodes[node].address)

    def remove_worker(self, node: str) -> None:
        node_id = self.nodes()[node]["ID"]
        self.clients[node].leave_swarm()
        self.api.remove_node(node_id, force=True)

    def nodes(self, via: str = "m1") -> dict[str, Any]:
        """Return the nodes by hostname. A node that has not yet described itself has none."""
        return {node.get("Description", {}).get("Hostname", ""): node for node in self.clients[via].nodes()}

    def is_ready(self, *names: str) -> bool:
        nodes = self.nodes()
        return all(name in nodes and nodes[name]["Status"]["State"] == "ready" for name in names)

    def set_availability(self, name: str, availability: str) -> None:
        def update() -> bool:
            node = self.nodes()[name]
            self.api.update_node(node["ID"], node["Version"]["Index"], node["Spec"] | {"Availability": availability})
            return True

        # The node's version changes with each of its reports.
        require(update, f"{name} gets the availability {availability}")

    def create(self, name: str, replicas: int = 1, constraint: str = "") -> None:
        container = types.ContainerSpec(busybox.REFERENCE, args=_WEB_SERVER, stop_grace_period=0)
        template = types.TaskTemplate(container, networks=[_NETWORK], placement=[constraint] if constraint else None)
        self.api.create_service(template, name=name, mode=types.ServiceMode("replicated", replicas))

    def start(self, name: str, replicas: int = 1, constraint: str = "") -> None:
        """Create a service on a good line, and wait until it runs. Raises RuntimeError."""
        self.create(name, replicas, constraint)
        require(lambda: len(self.running(name)) == replicas, f"{name} runs")

    def running(self, service: str) -> set[str]:
        """Return the IDs of the tasks that run and are meant to."""
        tasks = self.api.tasks(filters={"service": service, "desired-state": "running"})
        return {task["ID"] for task in tasks if task["Status"]["State"] == "running"}

    def containers(self, node: str, service: str) -> list[str]:
        """Return the IDs of the service's running containers, as the node itself lists them."""
        listed = self.clients[node].containers(filters={"label": f"com.docker.swarm.service.name={service}"})
        return [container["Id"] for container in listed]

    def answers(self, service: str, client: str) -> bool:
        """Whether the task of `client` on m1 gets the service's page. A virtual address of Docker would need IPVS."""
        [container] = self.containers("m1", client)
        request = ["timeout", str(STEP_TIMEOUT // 2), "wget", "-qO-", f"http://tasks.{service}/"]
        return b"hello" in self.api.exec_start(self.api.exec_create(container, request))


@contextmanager
def booted(side: str, managers: int, workers: int) -> Iterator[ApiSwarm]:
    """Boot machines that all have the image. Only m1 is a member of the swarm so far."""
    name = f"line{os.getpid()}"
    command = [] if side != "swarm" else ["/bin/sh", "-c", f"{NO_PULL} {newest_docker.daemon_command(name)}"]
    socket = "flota/docker.sock" if side != "swarm" else "docker.sock"
    with ExitStack() as stack:
        lab = stack.enter_context(Lab.up(name, managers, workers, swarm=False, command=command, forked=True))
        use_loss_based_congestion_control(lab)
        clients = {}
        for node in lab.nodes.values():
            client = docker.APIClient(f"unix://{node.run_directory}/{socket}", version="1.41", timeout=STEP_TIMEOUT)
            clients[node.name] = stack.enter_context(client)
            require(client.ping, f"the daemon of {node.name} answers")
            # A lab of flota's daemons has loaded the image itself.
            if side == "swarm":
                _load_image(client)
        swarm = ApiSwarm(lab, clients)
        swarm.init(side)
        yield swarm


@contextmanager
def formed(side: str, managers: int, workers: int) -> Iterator[ApiSwarm]:
    """Boot a swarm that all machines have joined."""
    with booted(side, managers, workers) as swarm:
        _, *others = swarm.lab.nodes
        for node in others:
            swarm.join(node)
        require(partial(swarm.is_ready, *swarm.lab.nodes), "all nodes are ready")
        yield swarm


def _load_image(client: Any) -> None:
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder) / "image.tar"
        busybox.write_archive(archive)
        list(client.load_image(archive.read_bytes()))
