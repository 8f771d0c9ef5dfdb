"""How long traffic still goes to a dead task: `python -m bench.network.withdrawal`.

The lab has three nodes and a service with three tasks. On each node, watchers continuously poll the DNS records of
tasks.web, the backends of web's virtual IP, and the backends of its published port. Tasks are killed repeatedly. The
result is the time from the exit timestamp in the task's status until all three nodes have dropped the task. On a small
machine, the CPU cost of polling affects the result.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from bench import new_swarm
from flota.lab import Lab, LabNode
from flota.v1.control_pb2 import GetTaskRequest
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TASK_STATE_RUNNING
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

GOAL_MS = 200.0
REPLICAS = 3
_ADDRESS = re.compile(r"\d+(?:\.\d+){3}")
# Polling interval in seconds.
_PAUSE = 0.002


def check_dns() -> set[str]:
    """The addresses of tasks.web from the task's DNS server."""
    from dnslib import DNSRecord

    answer = DNSRecord.parse(DNSRecord.question("tasks.web").send("127.0.0.11", 53, timeout=2))
    return {str(record.rdata) for record in answer.rr}


def check_nft(table: str) -> set[str]:
    """The target addresses in an nftables table of this namespace."""
    from flota.overlay.kernel import libnftables

    rules = libnftables.load(f"list table {table}").splitlines()
    return {address for line in rules if "dnat" in line for address in _ADDRESS.findall(line)}


CHECKS: dict[str, Callable[[], set[str]]] = {
    "name": check_dns,
    "virtual address": lambda: check_nft("ip flota"),
    "published port": lambda: check_nft("inet flota"),
}


def watch(what: str) -> None:
    """Poll in the current network namespace, and print a line for each change."""
    seen: set[str] | None = None
    while True:
        try:
            now = CHECKS[what]()
        except OSError:
            continue
        if now != seen:
            seen = now
            print(json.dumps([time.time(), sorted(now)]), flush=True)
        time.sleep(_PAUSE)


class Watcher:
    """Watches one kind of routing on one node."""

    def __init__(self, node: LabNode, netns: str, what: str) -> None:
        self.what = what
        self.seen: list[tuple[float, set[str]]] = []
        # Enter only the network namespace: libnftables needs a /proc that shows this process.
        enter = ["nsenter", f"--net={node.run_directory}/flota/netns/{netns}"]
        self._process = subprocess.Popen(
            [*enter, sys.executable, "-m", "bench.network.withdrawal", "--watch", what],
            stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            at, addresses = json.loads(line)
            self.seen.append((at, set(addresses)))

    def leads_to(self, addresses: set[str]) -> bool:
        """Whether the watcher's latest result contains one of these addresses."""
        return bool(self.seen and self.seen[-1][1] & addresses)

    def left(self, addresses: set[str]) -> float:
        """Return the time at which the watcher stopped seeing these addresses."""
        at = self.seen[-1][0]
        for since, seen in reversed(self.seen):
            if seen & addresses:
                break
            at = since
        return at

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
        self._reader.join()


def addresses_of(task: Task) -> set[str]:
    return {address.partition("/")[0] for one in task.networks for address in one.addresses}


@contextmanager
def watchers(swarm: LabSwarm) -> Iterator[list[Watcher]]:
    """Run one watcher of each kind on every node."""
    nodes = {node.id: swarm.lab.nodes[name] for name, node in swarm.nodes().items()}
    [ingress] = json.loads(swarm.lab.nodes["m1"].flota("network", "inspect", "ingress"))
    with ExitStack() as stack:
        made = []
        for task in swarm.tasks("asker"):
            for what, netns in (
                ("name", task.id), ("virtual address", task.id), ("published port", f"net-{ingress['Id']}")
            ):  # fmt: skip
                made.append(Watcher(nodes[task.node_id], netns, what))
                stack.callback(made[-1].close)
        yield made


def rounds(swarm: LabSwarm, polling: list[Watcher], count: int) -> Iterator[dict[str, float]]:
    """Kill tasks one by one. Yields, per kind of routing, the milliseconds until all nodes have dropped the task."""
    m1 = swarm.lab.nodes["m1"]
    for number in range(count):
        running = [task for task in swarm.tasks("web") if task.status.state == TASK_STATE_RUNNING]
        assert len(running) == REPLICAS
        for task in running:
            for poller in polling:
                wait_until(partial(poller.leads_to, addresses_of(task)), "all lead to all tasks", 60)
        victim = running[number % REPLICAS]
        gone = addresses_of(victim)
        m1.flota("task", "kill", "-s", "KILL", victim.id)
        wait_until(lambda gone=gone: not any(one.leads_to(gone) for one in polling), "nobody leads there", 60)  # type: ignore[misc]
        ended = swarm.control().GetTask(GetTaskRequest(task_id=victim.id), timeout=10).task.status
        begun = ended.timestamp.ToNanoseconds() / 1e9
        yield {what: max(one.left(gone) - begun for one in polling if one.what == what) * 1e3 for what in CHECKS}
        wait_until(lambda: swarm.running("web").total() == REPLICAS, "the next one runs", 60)


def measure(lab: Lab, count: int) -> list[dict[str, float]]:
    """Create the services on a lab of three nodes, and return the results of `rounds`."""
    with LabSwarm(lab) as swarm:
        m1 = lab.nodes["m1"]
        m1.flota("network", "create", "back")
        what = ("service", "create", "--detach", "--network", "back")
        m1.flota(*what, "--name", "asker", "--mode", "global", "busybox", "sleep", "99999")
        m1.flota(*what, "--name", "web", "--replicas", str(REPLICAS), "--publish", "8080:80",
                 "--restart-delay", "1s", "busybox", "sleep", "99999")  # fmt: skip
        wait_until(lambda: swarm.running("web").total() == swarm.running("asker").total() == 3, "all run", 60)
        with watchers(swarm) as polling:
            return list(rounds(swarm, polling, count))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--watch", choices=CHECKS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.watch:
        watch(options.watch)
    with new_swarm.up(f"b{os.getpid()}", managers=1, workers=2) as lab:
        found = measure(lab, options.rounds)
    print(
        f"load {os.getloadavg()[0]:.1f}, {len(found)} tasks killed; until none of three nodes leads there any longer:"
    )
    for kind in CHECKS:
        times = sorted(one[kind] for one in found)
        within = sum(one <= GOAL_MS for one in times)
        print(
            f"{kind:16} median {statistics.median(times):4.0f} ms, worst {times[-1]:4.0f} ms, "
            f"{within} of {len(times)} within {GOAL_MS:.0f} ms"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
