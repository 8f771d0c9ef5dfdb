"""Remembers on which nodes each version of a service has failed recently."""

from typing import NamedTuple

from flota.manager.clocks.clock import seconds
from flota.manager.eligibility.demand import Demand, version_of
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.task_states import is_one_off, is_terminal
from flota.v1.objects_pb2 import Task

# Seconds for which a failure counts (SwarmKit's monitorFailures).
FAILURES_COUNT_FOR = 300.0
# Clients know a single replica with a host-mode port by its node's address. It leaves that node only if it does not run
# there for this many seconds, or after this many short runs (SwarmKit's maxFailures).
_MIN_RUN, _MAX_SHORT_RUNS = 1.0, 5


class _Failure(NamedTuple):
    node_id: str
    ended: float
    weight: float
    # What it adds towards _MAX_SHORT_RUNS.
    short_runs: int


class Failures:
    """The recent failures. A task that had been running stably counts half, as it has shown that its node works."""

    def __init__(self) -> None:
        # (service id, version) → task id → its failure
        self._failures: dict[tuple[str, int], dict[str, _Failure]] = {}

    def note(self, task: Task) -> None:
        """Count the task against its node if it has failed. One that was stopped, or lost with its node, has not."""
        if not is_terminal(task) or is_one_off(task) or classify(task) is not Phase.FAILED:
            return
        status = task.status
        ended = seconds(status.applied_at if status.HasField("applied_at") else status.timestamp)
        run = ended - seconds(task.running_since) if task.HasField("running_since") else 0.0
        was_stable = run >= STABLE_AFTER
        # Limited restart attempts are too precious for a second try on the same node.
        weight = 0.5 if was_stable and not task.spec.restart.max_attempts else 1.0
        blames_node = status.container.node_was_full or run < (
            STABLE_AFTER if task.spec.restart.max_attempts else _MIN_RUN
        )
        failure = _Failure(task.node_id, ended, weight, _MAX_SHORT_RUNS if blames_node else int(not was_stable))
        self._failures.setdefault((task.service_id, version_of(task)), {})[task.id] = failure

    def by_node(self, demand: Demand, now: float) -> dict[str, float]:
        """Return the weighted number of failures on each node that has any."""
        weights: dict[str, float] = {}
        stays = demand.is_single and bool(demand.ports)
        for node_id, ended, weight, short_runs in self._failures.get((demand.service_id, demand.version), {}).values():
            if ended >= now - FAILURES_COUNT_FOR:
                weights[node_id] = weights.get(node_id, 0.0) + (short_runs if stays else weight)
        if stays:
            return {node_id: runs // _MAX_SHORT_RUNS for node_id, runs in weights.items() if runs >= _MAX_SHORT_RUNS}
        return weights

    def purge(self, now: float) -> None:
        """Drop the failures that are too old to count."""
        for version, failures in list(self._failures.items()):
            for task_id, failure in list(failures.items()):
                if failure.ended < now - FAILURES_COUNT_FOR:
                    del failures[task_id]
            if not failures:
                del self._failures[version]
