"""Remembers on which nodes each version of a service has failed recently."""

from flota.manager.clock import seconds
from flota.manager.scheduler.demand import Demand, version_of
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_one_off, is_terminal

# Seconds for which a failure counts (SwarmKit's monitorFailures).
FAILURES_COUNT_FOR = 300.0


class Failures:
    """The recent failures. A task that had been running stably counts half, as it has shown that its node works."""

    def __init__(self) -> None:
        # (service id, version) → task id → (node id, Unix time, weight)
        self._failures: dict[tuple[str, int], dict[str, tuple[str, float, float]]] = {}

    def note(self, task: Task) -> None:
        """Count the task against its node if it has failed. One that was stopped, or lost with its node, has not."""
        if not is_terminal(task) or is_one_off(task) or classify(task) is not Phase.FAILED:
            return
        status = task.status
        ended = seconds(status.applied_at if status.HasField("applied_at") else status.timestamp)
        was_stable = task.HasField("running_since") and ended - seconds(task.running_since) >= STABLE_AFTER
        # Limited restart attempts are too precious for a second try on the same node.
        failure = task.node_id, ended, 0.5 if was_stable and not task.spec.restart.max_attempts else 1.0
        self._failures.setdefault((task.service_id, version_of(task)), {})[task.id] = failure

    def by_node(self, demand: Demand, now: float) -> dict[str, float]:
        """Return the weighted number of failures on each node that has any."""
        weights: dict[str, float] = {}
        for node_id, ended, weight in self._failures.get((demand.service_id, demand.version), {}).values():
            if ended >= now - FAILURES_COUNT_FOR:
                weights[node_id] = weights.get(node_id, 0.0) + weight
        return weights

    def purge(self, now: float) -> None:
        """Drop the failures that are too old to count."""
        for version, failures in list(self._failures.items()):
            for task_id, (_, ended, _) in list(failures.items()):
                if ended < now - FAILURES_COUNT_FOR:
                    del failures[task_id]
            if not failures:
                del self._failures[version]
