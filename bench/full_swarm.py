"""What everyday operations cost in a swarm that is in use: the part "full" of `bench.swarm`.

Three nodes run services of three replicas on one overlay network. Each task is a web server. All sides get the same
calls of Docker's API. Processor time is that of the nodes' cgroups, containers included. It counts SETTLE more seconds,
for the work that follows an operation's result. For a command it is that of the command alone, as a median.

The sides deploy one after the other, and then wait together until all tasks are at least three minutes old. Their idle
nodes are measured in the same seconds: with ten more services that have a health check, and after the removal of these.
The update and the commands come last, again one side after the other.

On a kernel without IPVS, Docker sets up no load balancing, which favours it.
"""

import statistics
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

from docker import APIClient, types

from bench.processor import commands_seconds, lab_seconds
from bench.workload import IMAGE, NO_MONITORING, Rows, Swarm, form
from flota.lab import Lab

MACHINES = 3
SERVICES = 60
REPLICAS = 3
CHECKED_SERVICES, CHECK_INTERVAL = 10, 5
SETTLE = 3
_NETWORK = "shared"
# Seconds for the work that follows a removal, and seconds of an idle measurement, a multiple of CHECK_INTERVAL.
REST, IDLE_WINDOW = 15, 20
_COMMAND_RUNS = 7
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

    def remove_checked(self, services: int) -> None:
        for number in range(services):
            self._api.remove_service(f"checked{number}")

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


def await_containers(swarm: Swarm, count: int) -> None:
    """Wait until the machines together run so many containers. Raises TimeoutError."""
    wait_until(lambda: sum(map(swarm.containers, range(MACHINES))) == count)


def idle_percents(labs: Sequence[Lab]) -> list[float]:
    """Return the share of one core that all nodes of each lab use during the same seconds."""
    began, before = time.monotonic(), [lab_seconds(lab, lab.nodes) for lab in labs]
    time.sleep(IDLE_WINDOW)
    used = [lab_seconds(lab, lab.nodes) - earlier for lab, earlier in zip(labs, before, strict=True)]
    return [100 * seconds / (time.monotonic() - began) for seconds in used]


@contextmanager
def formed(swarm: Swarm) -> Iterator[FullSwarm]:
    """Boot MACHINES machines, make a swarm of them, and remove them afterwards."""
    try:
        swarm.up(MACHINES)
        form(swarm, managers=1)
        with closing(connect(swarm.docker_host())) as api:
            api.ping()
            yield FullSwarm(swarm.lab, api)
    finally:
        swarm.down()


def everyday_rows(swarm: Swarm, full: FullSwarm) -> Rows:
    """Update the service of `FullSwarm.add`, and run short commands."""
    update = full.cost(full.update)
    yield "full_update", update.seconds
    yield "full_update_processor", update.processor_seconds
    runs = range(_COMMAND_RUNS)
    yield "full_version", _command_milliseconds(swarm, ["version" for _ in runs])
    yield "full_service_ls", _command_milliseconds(swarm, ["service ls" for _ in runs])
    scalings = [f"service scale --detach changing={REPLICAS + 1 - run % 2}" for run in runs]
    yield "full_service_scale", _command_milliseconds(swarm, scalings)


def _command_milliseconds(swarm: Swarm, commands: list[str]) -> float:
    """Return the median processor time of the commands. Raises CalledProcessError."""
    program, used = swarm.command(), []
    with tempfile.TemporaryDirectory() as home:
        for command in commands:
            before = commands_seconds()
            variables = {"HOME": home, "LANG": "C.UTF-8", "PYTHONDONTWRITEBYTECODE": "1"}
            subprocess.run([*program, *command.split()], env=variables, stdout=subprocess.DEVNULL, check=True)
            used.append(commands_seconds() - before)
    return 1000 * statistics.median(used)
