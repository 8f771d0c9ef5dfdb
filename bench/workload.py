"""The workload for comparing swarms, run through the interface `Swarm`. All times are in seconds.

Polling takes CPU time from the system under test. The workload therefore polls the API rarely while tasks start, and
uses the time at which the managers stored the last task as running. It waits for container exits on pidfds.
"""

import os
import select
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from flota.lab import Lab

IMAGE = "bench:1"
MANAGERS = 3
# Seconds before a call is retried, in case the leader has died.
CALL_TIMEOUT = 2
# The prefix of rows that hold the machine's lower bound.
LIMIT = "limit_"
# Idle seconds before memory is measured, so that processes can release unused memory.
REST = 12
# The polling interval for checks that return their own timestamp.
POLL_INTERVAL = 0.25
# An update's shortest monitor period in Docker's API, in nanoseconds. Docker reads 0 as its default of five seconds.
NO_MONITORING = 1
# The program of the workload's containers.
COMMAND = ("/bin/sleep", "100000")


class Running(NamedTuple):
    """A running task: its node's hostname, and when the managers stored its state (seconds since the epoch)."""

    host: str
    since: float


class Swarm(Protocol):
    """The operations that each side of the comparison implements.

    Machines are numbered from 0; the first three become managers.
    """

    name: str
    # The number of machines that `up` has created.
    machines: int
    # How often containers are started and removed in one run of the workload. The rows are the medians.
    rounds: int

    @property
    def lab(self) -> Lab: ...
    # The address of Docker's API on the first machine.
    def docker_host(self) -> str: ...
    def up(self, machines: int) -> None: ...
    def init(self) -> None: ...
    def join(self, index: int, manager: bool) -> None: ...
    def create(self, name: str, replicas: int, via: int = 0) -> None: ...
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
    # Memory of the manager's processes, and of all daemons of a machine (without the helper process of each container).
    def rss_mib(self, index: int) -> float: ...
    def node_rss_mib(self, index: int) -> float: ...
    # The CPU time that a machine without containers has used so far.
    def processor_seconds(self, index: int) -> float: ...
    # The machine's lower bound for some of the rows. A container must be running on every node.
    def limits(self) -> dict[str, float]: ...
    def down(self) -> None: ...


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
    end = begun + time.monotonic() - start
    for check in checks:
        while (since := check()) is None:
            if time.monotonic() - start > 120:
                raise TimeoutError("the swarm did not get there within two minutes")
            time.sleep(POLL_INTERVAL)
        end = max(end, since)
    return end - begun


def programs() -> Iterator[int]:
    """Yield the process IDs of all workload containers on this machine."""
    wanted = "\0".join((*COMMAND, "")).encode()
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (directory / "cmdline").read_bytes() == wanted:
                yield int(directory.name)


def await_counts(swarm: Swarm, wanted: list[int]) -> None:
    """Wait until each machine runs the number of containers given in `wanted`. Raises TimeoutError."""
    if until(lambda: [swarm.containers(index) for index in range(swarm.machines)] == wanted) is None:
        raise TimeoutError(f"there were not {wanted} containers on the machines within two minutes")


def removed(swarm: Swarm, name: str, others: set[int], left: list[int]) -> float:
    """Remove a service, and return the seconds until its containers are gone. Raises TimeoutError.

    `others` are the process IDs of containers that stay. `left` is the expected container count of each machine.
    """
    ends = [os.pidfd_open(process) for process in programs() if process not in others]
    start = time.monotonic()
    swarm.remove(name)
    for end in ends:
        ended, _, _ = select.select([end], [], [], 120)
        os.close(end)
        if not ended:
            raise TimeoutError("a container's program did not end within two minutes")
    await_counts(swarm, left)
    return time.monotonic() - start


def idle_share(swarm: Swarm) -> float:
    """Return the fraction of one CPU that the idle leader's machine uses. Takes REST seconds."""
    time.sleep(REST / 2)
    start, before = time.monotonic(), swarm.processor_seconds(0)
    time.sleep(REST / 2)
    return (swarm.processor_seconds(0) - before) / (time.monotonic() - start)


def day(swarm: Swarm, machines: int = 5) -> dict[str, float]:
    """Run the whole workload; returns the rows of the README's table."""
    row: dict[str, float] = {}

    def runs(name: str, replicas: int, without: str = "") -> Callable[[], float | None]:
        def check() -> float | None:
            tasks = [task for task in swarm.running(name) if task.host != without]
            return max(task.since for task in tasks) if len(tasks) == replicas else None

        return check

    others = set(programs())
    try:
        swarm.up(machines)
        row["init"] = timed(swarm.init)
        joins = [timed(lambda i=index: swarm.join(i, i < MANAGERS)) for index in range(1, machines)]  # type: ignore[misc]
        row["join"] = statistics.median(joins)
        row["idle_processor"] = 100 * idle_share(swarm)
        row["manager_rss_idle"] = swarm.rss_mib(0)
        row["node_rss_idle"] = swarm.node_rss_mib(0)
        ones = []
        for number in range(5):
            name = f"one{number}"
            ones.append(timed(lambda n=name: swarm.create(n, 1), runs(name, 1)))  # type: ignore[misc]
            swarm.remove(name)
        row["create_1"] = statistics.median(ones)
        await_counts(swarm, [0] * machines)
        # `limits` needs a running container on each machine.
        swarm.create("everywhere", machines)
        await_counts(swarm, [1] * machines)
        others |= set(programs())
        rounds = []
        for number in range(swarm.rounds):
            name = f"many{number}"
            one = {"create_50": timed(lambda n=name: swarm.create(n, 50), runs(name, 50))}  # type: ignore[misc]
            one["scale_100"] = timed(lambda n=name: swarm.scale(n, 100), runs(name, 100))  # type: ignore[misc]
            if not number:
                time.sleep(REST)
                row["manager_rss_100"] = swarm.rss_mib(0)
                row["node_rss_100"] = swarm.node_rss_mib(0)
            one["remove_100"] = removed(swarm, name, others, [1] * machines)
            rounds.append(one | {f"{LIMIT}{name}": seconds for name, seconds in swarm.limits().items()})
        row["create_50_first"] = rounds[0]["create_50"]
        row |= {name: statistics.median(one[name] for one in rounds) for name in rounds[0]}
        swarm.remove("everywhere")
        timed(lambda: swarm.create("roll", 20), runs("roll", 20))
        row["update_20"] = timed(
            lambda: swarm.set_environment("roll", "A=1"), lambda: swarm.update_completed("roll"), runs("roll", 20)
        )
        victim = machines - 1
        lost = swarm.hostname(victim)
        row["worker_kill"] = timed(lambda: swarm.kill(victim), runs("roll", 20, without=lost))

        start = time.monotonic()
        swarm.kill(0)
        if until(lambda: swarm.answers(1), 60) is None:
            raise TimeoutError("no manager answered within a minute of the leader's death")
        row["leader_answer"] = time.monotonic() - start

        def there() -> bool:
            """Whether the task runs. The service may exist already if the response to an earlier attempt was lost."""
            try:
                return bool(swarm.running("after", via=1))
            except Exception:  # noqa: BLE001 - as below
                return False

        def created() -> bool:
            try:
                swarm.create("after", 1, via=1)
                return True
            except Exception:  # noqa: BLE001 - each side has its own errors for "no leader yet"
                return there()

        if until(created, 60) is None or until(there, 60) is None:
            raise TimeoutError("no new task within a minute of the leader's death")
        row["leader_task"] = time.monotonic() - start
    finally:
        swarm.down()
    return row
