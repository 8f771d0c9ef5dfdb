"""What everyday operations cost in a swarm that is in use: the second part of `bench.swarm`.

Three nodes run services of three replicas on one overlay network. Each task is a web server, with a command as its
health check every ten seconds. Both sides get the same calls of Docker's API. Processor time is that of the nodes'
cgroups, containers included. It counts SETTLE more seconds, for the work that follows an operation's result.

On a kernel without IPVS, Docker sets up no load balancing, which favours it.
"""

import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

from docker import APIClient, types

from bench.processor import lab_seconds
from bench.workload import IMAGE, Swarm
from flota.lab import Lab

SERVICES = 60
REPLICAS = 3
CHECK_INTERVAL = 10
SETTLE = 3
_NETWORK = "shared"
_TIMEOUT = 600


class Cost(NamedTuple):
    seconds: float
    processor_seconds: float


class FullSwarm:
    """A lab's swarm, driven through Docker's API."""

    def __init__(self, lab: Lab, api: Any, image: str = IMAGE) -> None:
        self._lab = lab
        self._api = api
        self._image = image

    def deploy(self, services: int) -> None:
        pool = types.IPAMPool("10.64.0.0/20")
        self._api.create_network(_NETWORK, driver="overlay", ipam=types.IPAMConfig(pool_configs=[pool]))
        for number in range(services):
            self._create(f"web{number}", has_check=True)
        wait_until(lambda: len(self.running()) == services * REPLICAS, 2)

    def add(self) -> None:
        """Add the service for `update`. It has no health check, which would only make the update wait."""
        self._create("changing", has_check=False)
        wait_until(lambda: len(self.running(service="changing")) == REPLICAS, 0.3)

    def update(self) -> None:
        service = self._api.inspect_service("changing")
        version, template = service["Version"]["Index"], service["Spec"]["TaskTemplate"]
        template["ContainerSpec"]["Env"] = [f"VERSION={version}"]
        self._api.update_service("changing", version, task_template=template, fetch_current_spec=True)
        wait_until(
            lambda: self._api.inspect_service("changing").get("UpdateStatus", {}).get("State") == "completed", 0.3
        )

    def running(self, **filters: str) -> dict[str, str]:
        """Return the node of each running task, by the task's id."""
        tasks = self._api.tasks(filters={"desired-state": "running", **filters})
        return {task["ID"]: task["NodeID"] for task in tasks if task["Status"]["State"] == "running"}

    def cost(self, operation: Callable[[], None]) -> Cost:
        began, used = time.monotonic(), lab_seconds(self._lab, self._lab.nodes)
        operation()
        seconds = time.monotonic() - began
        time.sleep(SETTLE)
        return Cost(seconds, lab_seconds(self._lab, self._lab.nodes) - used)

    def idle_percent(self) -> float:
        """Return the share of one core that all nodes use during one round of health checks."""
        time.sleep(CHECK_INTERVAL)
        return 100 * self.cost(lambda: time.sleep(CHECK_INTERVAL - SETTLE)).processor_seconds / CHECK_INTERVAL

    def _create(self, name: str, *, has_check: bool) -> None:
        check = types.Healthcheck(test=["CMD", "/bin/busybox", "true"], interval=CHECK_INTERVAL * 10**9)
        container = types.ContainerSpec(
            self._image,
            command=["/bin/busybox", "httpd", "-f", "-p", "80"],
            stop_grace_period=0,
            healthcheck=check if has_check else None,
        )
        self._api.create_service(
            types.TaskTemplate(container, networks=[_NETWORK]),
            name=name,
            mode=types.ServiceMode("replicated", REPLICAS),
            update_config=types.UpdateConfig(parallelism=1, monitor=0),
        )


def connect(host: str) -> Any:
    return APIClient(host, version="1.41", timeout=120)


def wait_until(condition: Callable[[], bool], interval: float) -> None:
    """Raises TimeoutError."""
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the swarm did not converge within {_TIMEOUT} s")
        time.sleep(interval)


def measure(swarm: Swarm) -> dict[str, float]:
    """Return this part's rows of the table."""
    try:
        swarm.up(3)
        swarm.init()
        for index in (1, 2):
            swarm.join(index, manager=False)
        with closing(connect(swarm.docker_host())) as api:
            api.ping()
            full = FullSwarm(swarm.lab, api)
            deploy = full.cost(lambda: full.deploy(SERVICES))
            full.add()
            idle = full.idle_percent()
            update = full.cost(full.update)
    finally:
        swarm.down()
    return {
        "full_deploy": deploy.seconds,
        "full_deploy_processor": deploy.processor_seconds,
        "full_idle_processor": idle,
        "full_update": update.seconds,
        "full_update_processor": update.processor_seconds,
    }
