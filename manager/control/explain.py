"""Explains placement: why tasks are on their nodes, or on none; and what a rebalance would move (`service explain`)."""

import copy
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import batched
from typing import Any

from flota.manager.access.permissions import check_stack, may_change, stack_of
from flota.manager.clocks.clock import timestamp
from flota.manager.control.problems import ProblemCalls
from flota.manager.control.tasks import shown_with_node
from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.filters import refusals
from flota.manager.operations.lookup import find
from flota.manager.orchestrator.model.tasks import new_task
from flota.manager.orchestrator.moves.rebalance.movable import is_tied, settled_tasks, would_go_down
from flota.manager.orchestrator.moves.rebalance.plan import Move, Request, plan
from flota.manager.problems.model import each
from flota.manager.scheduler.flapping import avoided_by, avoiding
from flota.manager.scheduler.node_snapshot import NodeSnapshot, snapshot_of
from flota.manager.scheduler.shared_fate import ABOVE_TOLERANCE
from flota.manager.store import Store, Transaction
from flota.rpc.auth.callers import current_caller
from flota.specs.messages.notifications import alerts_about
from flota.specs.rollout.slots import is_global
from flota.specs.sort_keys import creation_order
from flota.v1.control_pb2 import (
    ExplainServiceRequest,
    ExplainServiceResponse,
    NodeVerdict,
    RebalanceServicesRequest,
    RebalanceServicesResponse,
    TaskExplanation,
    TaskMove,
)
from flota.v1.objects_pb2 import Service, Task
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import TaskState

# Keeps the response readable, and bounds its size in a large cluster.
MAX_NODES = 200
# The services that one transaction marks for a rebalance.
_BATCH_SIZE = 20


class Explaining(ProblemCalls):
    """The RPCs that explain the scheduler's decisions."""

    async def ExplainService(self, request: ExplainServiceRequest, context: Any) -> ExplainServiceResponse:
        """Return each task's placement decision, and whether each node could take one more task. Raises NotFound."""
        listed, store = await self._visible_problems(), self._store
        service = find(store.services, "service", request.service_id)
        tasks = store.tasks.by("service", service.id)
        snapshot = await snapshot_of(store)
        now = self._clock.now()
        one_more = new_task(store.cluster, service, 0, "", TaskState.TASK_STATE_RUNNING, now, self._rng)
        demand = replace(snapshot.demand_of(one_more), is_global=is_global(service))
        nodes, left_out = _verdicts(snapshot, demand, now)
        answer = ExplainServiceResponse(service=service, nodes=nodes, nodes_left_out=left_out)
        answer.alerts.extend(alerts_about(service.id, store.notifiers))
        answer.problems.extend(_of_service(service, listed, store))
        seen: set[tuple[int, str]] = set()
        for task in sorted(tasks, key=lambda task: (task.slot, task.node_id, creation_order(task.meta))):
            explanation = TaskExplanation(task=shown_with_node(task, store))
            alike = (task.spec_version.index, task.node_id)
            if _waits_for_a_node(task) and alike not in seen:
                # Other tasks with the same spec version and node are refused for the same reasons.
                seen.add(alike)
                demand = avoiding(snapshot.demand_of(task), avoided_by(task, snapshot.nodes, store, now))
                nodes, explanation.nodes_left_out = _verdicts(snapshot, demand, now, task.node_id)
                explanation.nodes.extend(nodes)
            answer.tasks.append(explanation)
        return answer

    async def RebalanceServices(self, request: RebalanceServicesRequest, context: Any) -> RebalanceServicesResponse:
        """Return the planned moves and, unless this is a dry run, start them. Raises NotFound, PermissionDenied."""
        store = await self._fresh()
        caller = current_caller()
        asked = [service for service in store.services if may_change(caller, stack_of(service.spec.annotations))]
        if request.service_ids:
            asked = [find(store.services, "service", id) for id in request.service_ids]
        for annotations in (service.spec.annotations for service in asked):
            check_stack(caller, stack_of(annotations), f"the service {annotations.name}")
        now = self._clock.now()
        snapshot = await snapshot_of(store)
        moves = await plan(map(Request, asked), store, snapshot, now)
        settled = [(service, tasks[0]) async for service in each(asked) if (tasks := settled_tasks(service, store))]
        tied = [Request(service, with_volumes=True) for service, task in settled if is_tied(task, store)]
        by_hand = [move for move in await plan(tied, store, snapshot, now) if move.volume]
        advice = [
            f"{_move(move).name} has its own volume, and {move.why}. To move it: {move.command}" for move in by_hand
        ]
        free = [service for service, task in settled if not is_tied(task, store)]
        if request.service_ids:
            names = (service.spec.annotations.name for service in free if would_go_down(service, store))
            advice += [f"{name} stays: its only replica moves only with --update-order start-first" for name in names]
        if moves and not request.dry_run:
            # Services without a move so far take part too, because the moves of others may open a gain for them.
            ids = [service.id for service in free if not would_go_down(service, store)]
            for batch in batched(ids, _BATCH_SIZE):
                await self._commit(partial(self._ask, service_ids=batch))
        return RebalanceServicesResponse(moves=map(_move, moves), advice=advice)

    def _ask(self, tx: Transaction, service_ids: Iterable[str]) -> None:
        for id in service_ids:
            service = tx.services.get(id)
            if service is not None and not service.HasField("rebalance_asked"):
                changed = copy.deepcopy(service)
                changed.rebalance_asked.CopyFrom(timestamp(self._clock.now()))
                tx.update(changed)


def _of_service(service: Service, problems: Iterable[Problem], store: Store) -> Iterator[Problem]:
    """The problems of the service itself, and of the volumes that it writes to."""
    name = service.spec.annotations.name
    for problem in problems:
        homes = store.volume_homes.by("name", problem.name) if problem.kind == "volume" else ()
        if (problem.kind, problem.name) == ("service", name) or any(name in home.writers for home in homes):
            yield problem


def _waits_for_a_node(task: Task) -> bool:
    return (
        task.status.state <= TaskState.TASK_STATE_PENDING and task.desired_state <= TaskState.TASK_STATE_COMPLETE
    )  # fmt: skip


def _verdicts(snapshot: NodeSnapshot, demand: Demand, now: float, node_id: str = "") -> tuple[list[NodeVerdict], int]:
    """Return the nodes' verdicts, fewest refusals first, and the number of nodes omitted beyond MAX_NODES."""
    counts = snapshot.nodes.by_service.get(demand.service_id, {})
    judged = [
        (refusals(demand, info, snapshot.nodes), info)
        for info in snapshot.nodes.nodes.values()
        if not node_id or info.id == node_id
    ]
    judged.sort(key=lambda one: (len(one[0]), one[1].node.description.hostname, one[1].id))
    scorer = snapshot.placement.scorer(demand, now)
    scores = {info.id: scorer.score(info) for refused, info in judged if not refused}
    ranked = sorted(scores.values())
    verdicts: list[NodeVerdict] = []
    for refused, info in judged[:MAX_NODES]:
        verdict = NodeVerdict(
            node_id=info.id,
            hostname=info.node.description.hostname,
            tasks_of_service=counts.get(info.id, 0),
            tasks=info.active,
        )
        for refusal in refused:
            verdict.refusals.add(filter=refusal.name, reason=refusal.reason(demand, info, snapshot.nodes))
        if (score := scores.get(info.id)) is not None:
            verdict.score.rank = bisect_left(ranked, score) + 1
            verdict.score.drawbacks.extend(scorer.drawbacks(info))
            verdict.score.tasks_in_zones.extend(score.zones)
            verdict.score.failures = score.failures
            if score.singles != ABOVE_TOLERANCE:
                verdict.score.singles.extend(map(int, score.singles))
            verdict.score.load = scorer.load(info, 1)
        verdicts.append(verdict)
    return verdicts, max(0, len(judged) - MAX_NODES)


def _move(move: Move) -> TaskMove:
    return TaskMove(
        task_id=move.task.id,
        name=f"{move.task.service_annotations.name}.{move.task.slot}",
        from_node_id=move.source.id,
        to_node_id=move.target.id,
        reason=move.why,
    )
