"""A manager's metrics under the names of Docker's daemon, so that existing dashboards and alerts keep working."""

from prometheus_client import REGISTRY, CollectorRegistry, Gauge

from flota.base.metrics.metric_aliases import MetricAliases, Source
from flota.manager.dispatcher.metrics import START
from flota.manager.metrics.store import StoreMetrics
from flota.manager.raft.metrics import RaftMetrics


def show(
    store: StoreMetrics, raft: RaftMetrics, cluster_id: str, node_id: str, registry: CollectorRegistry = REGISTRY
) -> None:
    """Register the Docker-named metrics for the lifetime of the process."""
    sources: dict[str, Source] = {
        "swarm_manager_nodes": store.nodes,
        "swarm_manager_tasks_total": store.tasks,
        **{f"swarm_manager_{word}s_total": gauge for word, gauge in store.plain.items()},
        "swarm_manager_leader": raft.leader,
        "swarm_raft_transaction_latency_seconds": raft.commit_seconds,
        "swarm_raft_snapshot_latency_seconds": raft.snapshot_seconds,
        "swarm_dispatcher_scheduling_delay_seconds": START,
    }
    registry.register(MetricAliases(sources))
    Gauge("swarm_node_manager", "Whether this node is a manager.", registry=registry).set(1)
    names = ["swarm_id", "node_id"]
    Gauge("swarm_node_info", "1, with the cluster's and this node's id.", names, registry=registry).labels(
        cluster_id, node_id
    ).set(1)
