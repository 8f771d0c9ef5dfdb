"""The workload for comparing clusters, run through the interface `Cluster`. All times are in seconds.

Polling takes CPU time from the system under test. The workload therefore polls the API rarely while tasks start, and
uses the time at which the managers stored the last task as running. It waits for container exits on pidfds.
"""

import itertools
import os
import select
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

from bench.comparison import usage
from bench.notes import note
from bench.processor import lab_seconds
from flota.base import linux_calls
from flota.lab import Lab

IMAGE = "bench:1"
MACHINES, MANAGERS = 5, 3
# Seconds before a call is retried, in case the leader has died.
CALL_TIMEOUT = 2
# The prefix of rows that hold the machine's lower bound.
LIMIT = "limit_"
# Idle seconds before memory is measured, so that processes can release unused memory.
REST = 12
# Seconds for which the idle leader's processor time is measured, and before that.
IDLE_WINDOW, IDLE_REST = 20, 8
# Seconds for which tasks run before their nodes count as idle. A worker looks for a young task's ports more often.
IDLE_AGE = 180
# The polling interval for checks that return their own timestamp.
POLL_INTERVAL = 0.25
# An update's shortest monitor period in Docker's API, in nanoseconds. Docker reads 0 as its default of five seconds.
NO_MONITORING = 1
# The program of the workload's containers.
COMMAND = ("/bin/sleep", "100000")

_lab_numbers = itertools.count()

# The names and values of rows, each yielded as soon as it is measured.
type Rows = Iterator[tuple[str, float]]


class Running(NamedTuple):
    """A running task: its node's hostname, and when the managers stored its state (seconds since the epoch)."""

    host: str
    since: float


class Cluster(Protocol):
    """The operations that each side of the comparison implements.

    Machines are numbered from 0; the first three become managers.
    """

    name: str
    # The number of machines that `up` has created.
    machines: int
    # A part of the command line of the process that manages the cluster.
    manager_command: str

    @property
    def lab(self) -> Lab: ...
    def up(self, machines: int) -> None: ...
    # The names and versions of the programs that run.
    def version(self) -> str: ...
    def leader(self) -> int: ...
    def create(self, name: str, replicas: int, via: int = 0) -> None: ...
    # Create a network, and services of one replica on it with default settings.
    def create_on_network(self, network: str, names: list[str]) -> None: ...
    def scale(self, name: str, replicas: int) -> None: ...
    def set_environment(self, name: str, value: str) -> None: ...
    # When the service's update completed (seconds since the epoch), or None if it has not.
    def update_completed(self, name: str) -> float | None: ...
    def remove(self, name: str) -> None: ...
    def running(self, name: str, via: int = 0) -> list[Running]: ...
    def containers(self, index: int) -> int: ...
    def hostname(self, index: int) -> str: ...
    def kill(self, index: int) -> None: ...
    def answers(self, via: int) -> bool: ...
    # The machine's lower bound for some of the rows. A container must be running on every node.
    def limits(self) -> dict[str, float]: ...
    def down(self) -> None: ...


@runtime_checkable
class Swarm(Cluster, Protocol):
    """A cluster that is formed by calls, and has Docker's API for services and overlay networks."""

    # The address of Docker's API on the first machine.
    def docker_host(self) -> str: ...
    # The system's own command, with the options that point it at the first machine.
    def command(self) -> list[str]: ...
    def init(self) -> None: ...
    def join(self, index: int, manager: bool) -> None: ...
    # Read the running swarm's settings, which `version` names from then on.
    def read_settings(self) -> None: ...


def lab_name(letter: str) -> str:
    """Return a name that no other lab has, because several run at the same time."""
    return f"{letter}{os.getpid()}-{next(_lab_numbers)}"


def let_tasks_age() -> None:
    note(f"waiting {IDLE_AGE} s for the tasks to age")
    time.sleep(IDLE_AGE)


def form(swarm: Swarm, managers: int) -> None:
    """Make a swarm of all machines that are up."""
    swarm.init()
    for index in range(1, swarm.machines):
        swarm.join(index, manager=index < managers)
    swarm.read_settings()


def until(check: Callable[[], bool], limit: float = 120) -> float | None:
    """Return the seconds until `check` is true, or None if `limit` expires first.

    The polling interval grows to keep the error at 3 %, because checks take CPU time from the system under test.
    """
    start = time.monotonic()
    while (passed := time.monotonic() - start) < limit:
        if check():
            return time.monotonic() - start
        time.sleep(max(0.005, passed * 0.03))
    return None


def timed(what: Callable[[], object], *checks: Callable[[], float | None]) -> float:
    """Return the seconds from calling `what` until it has returned and every check passes. Raises TimeoutError.

    A check returns the time at which its condition became true (seconds since the epoch), or None if it is still false.
    """
    start, begun = time.monotonic(), time.time()
    what()
    returned = begun + time.monotonic() - start
    return max([returned, *map(passed_at, checks)]) - begun


def passed_at(check: Callable[[], float | None]) -> float:
    """Wait until a check passes, and return the time that it reports. Raises TimeoutError."""
    deadline = time.monotonic() + 120
    while (since := check()) is None:
        if time.monotonic() > deadline:
            raise TimeoutError("the cluster did not get there within two minutes")
        time.sleep(POLL_INTERVAL)
    return since


def programs() -> Iterator[int]:
    """Yield the process IDs of all workload containers on this machine."""
    wanted = "\0".join((*COMMAND, "")).encode()
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (directory / "cmdline").read_bytes() == wanted:
                yield int(directory.name)


def await_counts(cluster: Cluster, wanted: list[int]) -> None:
    """Wait until each machine runs the number of containers given in `wanted`. Raises TimeoutError."""
    if until(lambda: [cluster.containers(index) for index in range(cluster.machines)] == wanted) is None:
        raise TimeoutError(f"there were not {wanted} containers on the machines within two minutes")


def removed(cluster: Cluster, name: str, others: set[int], left: list[int]) -> float:
    """Remove a service, and return the seconds until its containers are gone. Raises TimeoutError.

    `others` are the process IDs of containers that stay. `left` is the expected container count of each machine.
    """
    ends = [linux_calls.pidfd_open(process) for process in programs() if process not in others]
    start = time.monotonic()
    cluster.remove(name)
    for end in ends:
        ended, _, _ = select.select([end], [], [], 120)
        os.close(end)
        if not ended:
            raise TimeoutError("a container's program did not end within two minutes")
    await_counts(cluster, left)
    return time.monotonic() - start


def await_cleanup(cluster: Cluster) -> None:
    """Wait until the machines use less than half a core, so that a row does not pay for the step before it."""

    def is_quiet() -> bool:
        before = lab_seconds(cluster.lab, cluster.lab.nodes)
        time.sleep(0.5)
        return lab_seconds(cluster.lab, cluster.lab.nodes) - before < 0.25

    # A system that uses more while idle has cleaned up by then.
    until(is_quiet, 10)


def runs(cluster: Cluster, name: str, replicas: int, without: str = "") -> Callable[[], float | None]:
    """Return the check that a service runs all its tasks, not counting those on the machine `without`."""

    def check() -> float | None:
        tasks = [task for task in cluster.running(name) if task.host != without]
        return max(task.since for task in tasks) if len(tasks) == replicas else None

    return check


def started(cluster: Cluster, name: str, replicas: int) -> float:
    """Create a service, and return the seconds until its tasks run."""
    return timed(partial(cluster.create, name, replicas), runs(cluster, name, replicas))


def measure(cluster: Cluster) -> Rows:
    """Run the whole workload on MACHINES machines that are up."""
    if isinstance(cluster, Swarm):
        yield "init", timed(cluster.init)
        joins = [timed(partial(cluster.join, index, index < MANAGERS)) for index in range(1, cluster.machines)]
        yield "join", statistics.median(joins)
        cluster.read_settings()
    for step in (_idle_leader, _one_replica, _many_replicas, _rolling_update, worker_failure, leader_failure):
        yield from step(cluster)


def _leader_memory(cluster: Cluster, state: str) -> Rows:
    daemons = usage.daemons(cluster.lab.nodes[cluster.hostname(cluster.leader())])
    yield f"manager_rss_{state}", usage.memory_mib(one for one in daemons if cluster.manager_command in one.command)
    yield f"node_rss_{state}", usage.memory_mib(daemons)


def _idle_leader(cluster: Cluster) -> Rows:
    leader = cluster.leader()
    machine = [cluster.hostname(leader)]
    time.sleep(IDLE_REST)
    start, before = time.monotonic(), lab_seconds(cluster.lab, machine)
    time.sleep(IDLE_WINDOW)
    share = (lab_seconds(cluster.lab, machine) - before) / (time.monotonic() - start)
    if cluster.leader() != leader:
        raise RuntimeError("the leader changed while the cluster was idle")
    yield "idle_processor", 100 * share
    yield from _leader_memory(cluster, "idle")


def _one_replica(cluster: Cluster) -> Rows:
    durations = []
    for number in range(5):
        durations.append(started(cluster, f"one{number}", 1))
        cluster.remove(f"one{number}")
        await_counts(cluster, [0] * cluster.machines)
    yield "create_1", statistics.median(durations)


def _many_replicas(cluster: Cluster) -> Rows:
    # `limits` needs a running container on each machine.
    one_each = [1] * cluster.machines
    cluster.create("everywhere", cluster.machines)
    passed_at(runs(cluster, "everywhere", cluster.machines))
    await_counts(cluster, one_each)
    others = set(programs())
    await_cleanup(cluster)
    yield "create_50_first", started(cluster, "first", 50)
    removed(cluster, "first", others, one_each)
    await_cleanup(cluster)
    yield "create_50", started(cluster, "second", 50)
    yield "scale_100", timed(partial(cluster.scale, "second", 100), runs(cluster, "second", 100))
    time.sleep(REST)
    yield from _leader_memory(cluster, "100")
    yield "remove_100", removed(cluster, "second", others, one_each)
    await_cleanup(cluster)
    yield from ((f"{LIMIT}{row}", seconds) for row, seconds in cluster.limits().items())
    cluster.remove("everywhere")


def _rolling_update(cluster: Cluster) -> Rows:
    started(cluster, "roll", 20)
    await_cleanup(cluster)
    update = partial(cluster.set_environment, "roll", "A=1")
    yield "update_20", timed(update, partial(cluster.update_completed, "roll"), runs(cluster, "roll", 20))


def worker_failure(cluster: Cluster) -> Rows:
    """Kill a worker that runs a service's only replica, and some replicas of the service of `_rolling_update`."""
    single, victim = _start_single_replica_on_worker(cluster)
    lost = cluster.hostname(victim)
    await_cleanup(cluster)
    killed_at = time.time()
    cluster.kill(victim)
    yield "worker_kill", passed_at(runs(cluster, "roll", 20, without=lost)) - killed_at
    yield "worker_kill_single", passed_at(runs(cluster, single, 1, without=lost)) - killed_at


def _start_single_replica_on_worker(cluster: Cluster) -> tuple[str, int]:
    """Create services until the scheduler picks a worker, because a constraint would keep the task from moving.

    Returns the service's name and the worker. Raises RuntimeError.
    """
    workers = {cluster.hostname(index): index for index in range(MANAGERS, cluster.machines)}
    candidates = workers.keys() & {task.host for task in cluster.running("roll")}
    for number in range(20):
        name = f"single{number}"
        started(cluster, name, 1)
        if (host := cluster.running(name)[0].host) in candidates:
            return name, workers[host]
    raise RuntimeError("no service with a single replica was scheduled on a worker")


def leader_failure(cluster: Cluster) -> Rows:
    """Kill the leader, and create a service through another manager."""
    leader = cluster.leader()
    # Not the first machine, whose calls have a long timeout.
    via = 2 if leader == 1 else 1

    def is_running() -> bool:
        try:
            return bool(cluster.running("after", via))
        except Exception:  # noqa: BLE001 - each side has its own errors for "no leader yet"
            return False

    def is_created() -> bool:
        try:
            cluster.create("after", 1, via)
        except Exception:  # noqa: BLE001 - as above
            # The service may exist already if the response to an earlier attempt was lost.
            return is_running()
        return True

    start = time.monotonic()
    cluster.kill(leader)
    if until(partial(cluster.answers, via), 60) is None:
        raise TimeoutError("no manager answered within a minute of the leader's death")
    yield "leader_answer", time.monotonic() - start
    if until(is_created, 60) is None or until(is_running, 60) is None:
        raise TimeoutError("no new task within a minute of the leader's death")
    yield "leader_task", time.monotonic() - start
