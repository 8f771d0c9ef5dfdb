"""One idle machine with ten services on one network, with default settings: the part "idle" of `bench.swarm`.

Processor time is that of the machine's cgroup. Wake-ups are the context switches of the threads that exist at the end
of the window. Memory includes the helper processes of each container. Each side is called through its own API: the
process for flota's Docker API would stay for ten minutes after the last call.
"""

import time

from bench.comparison import usage
from bench.processor import lab_seconds
from bench.workload import Cluster, Swarm, await_counts, form

SERVICES = 10


def start(cluster: Cluster) -> None:
    """Boot one machine, and wait until the services run on it."""
    cluster.up(1)
    if isinstance(cluster, Swarm):
        form(cluster, managers=1)
    cluster.create_on_network("apps", [f"app{number}" for number in range(SERVICES)])
    await_counts(cluster, [SERVICES])


class Window:
    """Measures a machine from now on. The windows of several machines may overlap."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._node = cluster.lab.nodes[cluster.hostname(0)]
        self._switches = usage.context_switches(self._node)
        self._used = lab_seconds(cluster.lab, [self._node.name])
        self._began = time.monotonic()

    def rows(self) -> dict[str, float]:
        """Return this part's rows. Raises RuntimeError if the services no longer run."""
        seconds = time.monotonic() - self._began
        used = lab_seconds(self._cluster.lab, [self._node.name]) - self._used
        switches = usage.context_switches(self._node)
        wakeups = sum(count - self._switches.get(thread, 0) for thread, count in switches.items())
        memory = usage.memory_mib(usage.processes(self._node))
        if (running := self._cluster.containers(0)) != SERVICES:
            raise RuntimeError(f"{running} of {SERVICES} containers run on the idle machine")
        return {
            "machine_processor": 100 * used / seconds,
            "machine_wakeups": wakeups / seconds,
            "machine_memory": memory,
        }
