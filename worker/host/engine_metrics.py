"""Metrics of the machine under the names of Docker's daemon and cAdvisor."""

import os
import platform
from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from flota.base.metrics.metric_aliases import MetricAliases
from flota.base.own_version import release
from flota.rpc.auth.identity import Identity
from flota.worker.metrics import START


class EngineMetrics(Collector):
    """Collects engine metrics. `states` counts containers by Docker state. Both callbacks may run in another thread."""

    def __init__(self, states: Callable[[], Mapping[str, int]], identity: Callable[[], Identity | None]) -> None:
        self._states = states
        self._identity = identity
        self._actions = MetricAliases({"engine_daemon_container_actions_seconds": START}, action="start")

    def describe(self) -> Iterable[Metric]:
        """Return no metrics, which skips the registry's check for duplicate names."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Called in the thread that answers /metrics."""
        states = GaugeMetricFamily(
            "engine_daemon_container_states_containers", "Containers by state.", labels=["state"]
        )
        for state, count in self._states().items():
            states.add_metric([state], count)
        yield states
        yield from self._actions.collect()
        processors, memory = os.cpu_count() or 1, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        for names, text, value in (
            (("engine_daemon_engine_cpus_cpus", "machine_cpu_cores"), "Number of CPUs.", processors),
            (("engine_daemon_engine_memory_bytes", "machine_memory_bytes"), "Total memory, in bytes.", memory),
        ):
            for name in names:
                yield GaugeMetricFamily(name, text, value=value)
        identity = self._identity()
        yield self._engine(identity)
        if identity is not None and not identity.is_manager:
            # Managers export these metrics on their own endpoint.
            yield GaugeMetricFamily("swarm_node_manager", "Whether this node is a manager.", value=0)
            node = GaugeMetricFamily(
                "swarm_node_info", "The ids of the cluster and of this node; always 1.", labels=["swarm_id", "node_id"]
            )
            node.add_metric([identity.cluster_id, identity.node_id], 1)
            yield node

    @staticmethod
    def _engine(identity: Identity | None) -> GaugeMetricFamily:
        facts = {
            "version": release(),
            "architecture": platform.machine(),
            "graphdriver": "overlay2",
            "kernel": platform.release(),
            "os": _system(),
            "os_type": platform.system().lower(),
            "daemon_id": identity.node_id if identity is not None else "",
        }
        family = GaugeMetricFamily(
            "engine_daemon_engine_info", "Information about this engine; always 1.", labels=list(facts)
        )
        family.add_metric(list(facts.values()), 1)
        return family


def _system() -> str:
    try:
        return platform.freedesktop_os_release().get("PRETTY_NAME", "Linux")
    except OSError:
        return "Linux"
