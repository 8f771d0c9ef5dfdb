"""Seeded orchestrator and scheduler bugs. The simulation's invariants must detect every one of them.

A bug is a list of patches, each given as (object, attribute name, new value).
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from flota.manager.dispatcher.networks.backends import Backends
from flota.manager.eligibility import demand as demands
from flota.manager.eligibility import filters
from flota.manager.ipam import addresses
from flota.manager.operations.changes import commit
from flota.manager.orchestrator import loop, reaper
from flota.manager.orchestrator.model.decisions import Slot
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.moves import enforcer, relocation
from flota.manager.orchestrator.supervision import replacement, slots
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.lost_nodes import replacing
from flota.specs.task_states import is_ready
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeAvailability, TaskState

type Replacement = tuple[Any, str, Any]
_SHUTDOWN = TaskState.TASK_STATE_SHUTDOWN


def _asks_for_less(**less: Any) -> list[Replacement]:
    """Make the scheduler ignore some of the tasks' resource requirements."""
    read: Callable[..., demands.Demand] = demands.Demand.of
    return [(demands.Demand, "of", staticmethod(lambda *args, **kwargs: replace(read(*args, **kwargs), **less)))]


def _plan_of(**other: Any) -> list[Replacement]:
    """Make the updater use wrong configuration values."""
    read = UpdatePlan.of
    return [(UpdatePlan, "of", staticmethod(lambda service: replace(read(service), **other)))]


def _one_more_at_once() -> list[Replacement]:
    read = UpdatePlan.of

    def more(service: Any) -> UpdatePlan:
        plan = read(service)
        return replace(plan, parallelism=plan.parallelism + 1 if plan.parallelism else 0)

    return [(UpdatePlan, "of", staticmethod(more))]


def _deletes_what_runs() -> list[Replacement]:
    def surplus(slot: list[Task], limit: int, tables: Any) -> list[Task]:
        return [task for task in slot if task.desired_state > TaskState.TASK_STATE_COMPLETE]

    return [(reaper, "surplus", surplus)]


class _StoppedTimers(loop.Timers):
    def set(self, id: str, at: float) -> None:
        pass


def _stays_when_down(node: Any) -> bool:
    return node is None or node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN


# Bugs that the chaos scenario must detect, through the invariants in rules.py or a failure to converge.
STORMS: dict[str, Callable[[], list[Replacement]]] = {
    "StartsBeforeTheOldOneHasStopped": lambda: [(slots, "may_start_at", lambda *_: 0.0)],
    "ForgetsReservedCpu": lambda: _asks_for_less(cpu=0),
    "ForgetsReservedMemory": lambda: _asks_for_less(memory=0),
    "ForgetsGenericResources": lambda: _asks_for_less(generic=()),
    "ForgetsHostPorts": lambda: _asks_for_less(ports=()),
    "ForgetsMaxReplicas": lambda: _asks_for_less(max_replicas=0),
    "ForgetsConstraints": lambda: [
        (filters, "node_fits", lambda *_: True),
    ],
    "NeverEvicts": lambda: [(enforcer, "evicted", lambda *_: [])],
    "DeletesWhatRuns": _deletes_what_runs,
    "GivesAddressesTwice": lambda: [(addresses.Subnet, "give", _always_the_tenth)],
    "LeavesTasksOnNodesThatAreDown": lambda: [(slots, "must_leave", _stays_when_down)],
    "NeverWakes": lambda: [(loop, "Timers", _StoppedTimers)],
    "NeverEndsAnUpdate": lambda: [(replacement, "hand_over", lambda *_: [])],
}
# Bugs that violate the update configuration's disruption budget (test_budget.py).
BUDGETS: dict[str, Callable[[], list[Replacement]]] = {
    "OneMoreAtOnceThanAllowed": _one_more_at_once,
    "StopsFirstAlways": lambda: _plan_of(start_first=False),
    "MovesStopFirst": lambda: [(relocation, "starts_first", lambda service: False)],
    "MovesAllAtOnce": lambda: [(relocation, "_has_turn", lambda *_: True)],
}
# Bugs that random scenarios rarely show. Each has a scenario of its own in test_bugs.py.
RARE: dict[str, Callable[[], list[Replacement]]] = {
    "ForgetsWhatConsensusRefused": lambda: [(loop, "commit", _commit_and_forget)],
    "AnUpdateForgetsTheOneBefore": lambda: [
        (Slot, "has_healthy_task", property(lambda slot: True)),
        (Budget, "_awaited_until", lambda *_: 0.0),
    ],
}


# Bugs that appear only with unreachable nodes (promises.py).
NODE_FAULT_BUGS: dict[str, Callable[[], list[Replacement]]] = {
    "StopsWhatIsSilent": lambda: [(replacing, "set_aside", lambda *_: None)],
    "ForgetsLostAfter": lambda: [(replacing, "lost_after", lambda *_: 0.0)],
    "SendsTrafficToSilentNodes": lambda: [(Backends, "gets_traffic", lambda self, task: is_ready(task))],
}


def _always_the_tenth(subnet: addresses.Subnet) -> str:
    return f"{subnet.network[10]}/{subnet.network.prefixlen}"


async def _commit_and_forget(store: Any, groups: Any) -> tuple[set[str], set[str]]:
    await commit(store, groups)
    return set(), set()
