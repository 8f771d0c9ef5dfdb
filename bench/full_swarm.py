"""What everyday operations cost in a swarm that is in use: the part "full" of `bench.swarm`.

Three nodes run services of three replicas on one overlay network. Each task is a web server. Both sides get the same
calls of Docker's API. Processor time is that of the nodes' cgroups, containers included. It counts SETTLE more seconds,
for the work that follows an operation's result.

Services with health checks are added last, and have their own row. Otherwise the deploy would include the wait for the
first check, and the slower side would pay for more checks during each operation.

On a kernel without IPVS, Docker sets up no load balancing, which favours it.

Of a deploy's processor time, flota's workers take over half, the manager a sixth, and starting containers most of the
rest. Each task's namespace has a load balancer for every service on its networks. With 120 services, loading those is a
fifth of a worker's Python time in a deploy or an update. In an idle worker, no periodic check takes more than a tenth.
"""

import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

from docker import APIClient, types

from bench.processor import lab_seconds
from bench.workload import IMAGE, NO_MONITORING, Rows, Swarm
from flota.lab import Lab

MACHINES = 3
SERVICES = 60
REPLICAS = 3
CHECKED_SERVICES, CHECK_INTERVAL = 10, 5
SETTLE = 3
_NETWORK = "shared"
# Seconds. Both are multiples of CHECK_INTERVAL.
_REST, _IDLE_WINDOW = 10, 20
_POLL_INTERVAL, _TIMEOUT = 0.3, 1800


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
        self._start([f"web{number}" for number in range(services)])

    def add(self) -> None:
        """Add the service for `update`."""
        self._start(["changing"])

    def add_checked(self, services: int) -> None:
        """Add services that have a command as their health check."""
        self._start([f"checked{number}" for number in range(services)], has_check=True)

    def update(self) -> None:
        service = self._api.inspect_service("changing")
        version, template = service["Version"]["Index"], service["Spec"]["TaskTemplate"]
        template["ContainerSpec"]["Env"] = [f"VERSION={version}"]
        self._api.update_service("changing", version, task_template=template, fetch_current_spec=True)
        wait_until(lambda: self._api.inspect_service("changing").get("UpdateStatus", {}).get("State") == "completed")

    def running(self, **filters: str) -> dict[str, str]:
        """Return the node of each running task, by the task's id."""
        return {task["ID"]: task["NodeID"] for task in self._running_tasks(**filters)}

    def cost(self, operation: Callable[[], None]) -> Cost:
        began, used = time.monotonic(), lab_seconds(self._lab, self._lab.nodes)
        operation()
        seconds = time.monotonic() - began
        time.sleep(SETTLE)
        return Cost(seconds, lab_seconds(self._lab, self._lab.nodes) - used)

    def idle_percent(self) -> float:
        """Return the share of one core that all nodes use while nothing changes."""
        time.sleep(_REST)
        return 100 * self.cost(lambda: time.sleep(_IDLE_WINDOW - SETTLE)).processor_seconds / _IDLE_WINDOW

    def _running_tasks(self, **filters: str) -> list[dict[str, Any]]:
        tasks = self._api.tasks(filters={"desired-state": "running", **filters})
        return [task for task in tasks if task["Status"]["State"] == "running"]

    def _start(self, names: list[str], *, has_check: bool = False) -> None:
        """Create services, and wait until all their tasks run."""
        pending = [self._create(name, has_check=has_check) for name in names]

        def have_started() -> bool:
            # Poll one service, because listing all tasks would add to the measured processor time.
            if len(self.running(service=pending[-1])) >= REPLICAS:
                counts = Counter(task["ServiceID"] for task in self._running_tasks())
                pending[:] = [service_id for service_id in pending if counts[service_id] < REPLICAS]
            return not pending

        wait_until(have_started)

    def _create(self, name: str, *, has_check: bool) -> str:
        check = types.Healthcheck(test=["CMD", "/bin/busybox", "true"], interval=CHECK_INTERVAL * 10**9)
        container = types.ContainerSpec(
            self._image,
            command=["/bin/busybox", "httpd", "-f", "-p", "80"],
            stop_grace_period=0,
            healthcheck=check if has_check else None,
        )
        created = self._api.create_service(
            types.TaskTemplate(container, networks=[_NETWORK]),
            name=name,
            mode=types.ServiceMode("replicated", REPLICAS),
            update_config=types.UpdateConfig(parallelism=1, monitor=NO_MONITORING),
        )
        return str(created["ID"])


def connect(host: str) -> Any:
    return APIClient(host, version="1.41", timeout=120)


def wait_until(condition: Callable[[], bool], interval: float = _POLL_INTERVAL) -> None:
    """Raises TimeoutError."""
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the swarm did not converge within {_TIMEOUT} s")
        time.sleep(interval)


def measure(swarm: Swarm) -> Rows:
    """Run this part on MACHINES machines that are up."""
    swarm.init()
    for index in range(1, swarm.machines):
        swarm.join(index, manager=False)
    with closing(connect(swarm.docker_host())) as api:
        api.ping()
        full = FullSwarm(swarm.lab, api)
        deploy = full.cost(lambda: full.deploy(SERVICES))
        yield "full_deploy", deploy.seconds
        yield "full_deploy_processor", deploy.processor_seconds
        full.add()
        idle = full.idle_percent()
        yield "full_idle_processor", idle
        update = full.cost(full.update)
        yield "full_update", update.seconds
        yield "full_update_processor", update.processor_seconds
        full.add_checked(CHECKED_SERVICES)
        yield "full_checks_processor", full.idle_percent() - idle
