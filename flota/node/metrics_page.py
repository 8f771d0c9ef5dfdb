"""Writes docs/reference/metrics.md from the code: `python -m flota.node.metrics_page docs/reference/metrics.md`."""

import re
import sys
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from types import SimpleNamespace
from typing import Any, NamedTuple

from prometheus_client import CollectorRegistry
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.registry import Collector

import flota.manager
import flota.worker
from flota.base.metrics.exposition import WrittenFamily
from flota.manager.alerts.loop import MESSAGES
from flota.manager.clocks.clock import SteadyClock
from flota.manager.controllers.git_sync.loop import metric_families
from flota.manager.metrics import docker_names as swarm_metrics
from flota.manager.metrics.store import StoreMetrics
from flota.manager.problems.loop import Problems
from flota.manager.problems.metrics import ProblemMetrics
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.store import Store
from flota.reverse_proxy.metrics import ProxyMetrics
from flota.v1.objects_pb2 import Task
from flota.v1.tasks_pb2 import TaskStats
from flota.v1.types_pb2 import TaskStatus
from flota.worker.host.container_metrics import ContainerMetrics, Running, labels_of
from flota.worker.host.engine_metrics import EngineMetrics
from flota.worker.metrics import TaskStates

_INTRODUCTION = """# Metrics

A manager serves its metrics on port 9323 (`flota daemon --manager-metrics`), and the worker of every node on port 9324
(`--worker-metrics`). Both also export `process_*` and `python_*`. For the setup, see
[Monitor with Prometheus and Grafana](../guides/monitoring.md). `make docs` generates this page.

Names that begin with `flota_` are flota's own. `swarm_*` and `engine_daemon_*` are the names of Docker's daemon, and
`container_*` and `machine_*` those of cAdvisor, so existing dashboards and alerts keep working. flota has no
`swarm_store_*`.
"""
_CONTAINERS = """
Every `container_*` series has the labels `id`, `name`, `image` and `container_label_*`: one for each label of the
container, and those that Swarm gives it (`container_label_com_docker_swarm_service_name`, `…_service_id`,
`…_task_name`, `…_task_id`, `…_node_id`).
"""
# The columns of a sample HAProxy statistics row for one route.
_COLUMNS = (
    "pxname",
    "svname",
    "bin",
    "bout",
    "wretr",
    "wredis",
    "ttime",
    "act",
    *(f"hrsp_{one}xx" for one in range(1, 6)),
)
_STATISTICS = f"# {','.join(_COLUMNS)}\nb,BACKEND{',1' * (len(_COLUMNS) - 2)}\n"
_LABEL = re.compile(r'\b(\w+)="')


class _Registry(CollectorRegistry):
    """A registry that records its collectors, so that their label names can be read."""

    def __init__(self) -> None:
        super().__init__()
        self.collectors: list[Collector] = []

    def register(self, collector: Collector) -> None:
        self.collectors.append(collector)
        super().register(collector)


class Row(NamedTuple):
    """One metric."""

    name: str
    kind: str
    labels: tuple[str, ...]
    text: str


def manager_rows() -> list[Row]:
    """Return the rows of a manager's metrics."""
    registry = _Registry()
    swarm_metrics.show(StoreMetrics(Store(), registry), RaftMetrics(registry), "swarm", "node", registry)
    registry.register(ProblemMetrics(Problems(Store(), SteadyClock())))
    followed_stacks: Any = SimpleNamespace(collect=metric_families)
    return _rows([*registry.collectors, MESSAGES, followed_stacks, *_of_modules(flota.manager)])


def worker_rows() -> list[Row]:
    """Return the rows of a worker's metrics."""
    stats = TaskStats()
    stats.networks.add()
    stats.blocks.add()
    task = Task()
    task.spec.resources.limits.nano_cpus = 1
    identity: Any = SimpleNamespace(is_manager=False, cluster_id="swarm", node_id="node")
    collectors = (
        TaskStates(lambda: {"running": 1}),
        EngineMetrics(lambda: {"running": 1}, lambda: identity),
        ProxyMetrics(lambda: _STATISTICS, lambda: {"b": "shop.example.com"}),
        ContainerMetrics(lambda: [Running(task, TaskStatus(), stats)]),
    )
    return _rows([*collectors, *_of_modules(flota.worker)])


def _of_modules(package: Any) -> Iterator[Collector]:
    """Yield the module-level metrics of a package's `*metrics` modules."""
    for found in walk_packages(package.__path__, f"{package.__name__}."):
        if found.name.endswith("metrics"):
            for obj in vars(import_module(found.name)).values():
                if isinstance(obj, MetricWrapperBase):
                    yield obj


def _rows(collectors: Iterable[Collector]) -> list[Row]:
    rows = set()
    for collector in collectors:
        for family in collector.collect():
            declared = getattr(collector, "_labelnames", ()) or getattr(family, "_labelnames", ())
            labels = [*declared, *(key for one in family.samples for key in one.labels)]
            name = f"{family.name}_total" if family.type == "counter" else family.name
            if isinstance(family, WrittenFamily):
                labels += [key for line in family.lines for key in _LABEL.findall(line) if key not in labels_of(Task())]
            kept = tuple(dict.fromkeys(label for label in labels if label != "le"))
            rows.add(Row(name, family.type, kept, family.documentation))
    return sorted(rows)


def page() -> str:
    """Render the page as Markdown."""
    parts = [_INTRODUCTION]
    for title, rows, more in (("Manager", manager_rows(), ""), ("Worker", worker_rows(), _CONTAINERS)):
        parts += [f"\n## {title}\n{more}\n| name | kind | labels | what |\n| --- | --- | --- | --- |\n"]
        parts += [f"| `{row.name}` | {row.kind} | {' '.join(map(_code, row.labels))} | {row.text} |\n" for row in rows]
    return "".join(parts)


def _code(word: str) -> str:
    return f"`{word}`"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(page())
