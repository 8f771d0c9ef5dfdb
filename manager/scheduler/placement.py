"""Places each task on the node with the best score (score.py). Pure, except that it updates the `NodeSet`.

Identical tasks are placed as a group. Each zone has a heap of its nodes or inner zones, so a group costs at most one
pass over the nodes, and one heap operation per task and spread preference. Complete ties are broken randomly.
"""

import heapq
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.filters import Causes, dynamic_checks, explain_with_causes, first_refusal, passing
from flota.manager.eligibility.nodes import NodeInfo, NodeSet
from flota.manager.scheduler.candidates import CandidateCache, Zone
from flota.manager.scheduler.score import Scorer
from flota.specs.limits import DEFAULT_REPLICAS_PER_NODE
from flota.specs.messages.diagnostics import Diagnostic, quoting
from flota.v1.types_pb2 import GenericResource

# The figures that explain a placement: (number of candidate nodes, the service's tasks on the chosen node, all tasks on
# that node). Tasks are counted before the placement.
type Why = tuple[int, int, int]
type Placed = tuple[str, NodeInfo, tuple[GenericResource, ...], Why]
# A heap entry: the terms of a score, then a position that makes it unique, then the node or zone.
type _Entry = tuple[Any, ...]
# The penalty for moving to a node with less memory than the task's limit. An actual failure is worse.
_BELOW_LIMIT = 0.5


@dataclass
class Group:
    """Identical tasks: same service, same spec version."""

    demand: Demand
    task_ids: list[str]
    # Task id → the node of the task that it replaces. The task stays there regardless of the load.
    former: dict[str, str] = field(default_factory=dict)
    # Whether former nodes only win complete ties.
    afresh: bool = False
    # Former nodes on which other services must be beside this one. A task stays there regardless of the spread.
    anchors: set[str] = field(default_factory=set)


@dataclass
class Outcome:
    """The placed tasks with their nodes, and the unplaced tasks with the reasons."""

    placed: list[Placed] = field(default_factory=list)
    unplaced: list[tuple[str, str]] = field(default_factory=list)
    # By task id: the codes of these reasons.
    causes: dict[str, Causes] = field(default_factory=dict)
    # By task id: the filters' part of these reasons.
    records: dict[str, Diagnostic] = field(default_factory=dict)

    def with_steps(self, task_id: str, why: str) -> Diagnostic:
        """Return the reason why a task is unplaced as a record."""
        return quoting(why, self.records.get(task_id, ""))


class Placement:
    """Places groups of tasks."""

    def __init__(self, nodes: NodeSet, rng: Random) -> None:
        self._nodes = nodes
        self._candidates = CandidateCache(nodes, rng)

    def scorer(self, demand: Demand, now: float) -> Scorer:
        """Return a scorer for the current state. `now` is the Unix time, used to ignore old task failures."""
        return Scorer(self._nodes, self._candidates.of(demand), demand, now)

    def best(self, group: Group, now: float) -> NodeInfo | None:
        """Return the node that the group's first task would get."""
        return _Ranking(self._nodes, self.scorer(group.demand, now), group).best()

    def place(self, groups: Iterable[Group], now: float) -> Outcome:
        """Place the groups in order."""
        outcome = Outcome()
        for group in groups:
            placed = self._place_group(group, now)
            outcome.placed += placed
            if len(placed) < len(group.task_ids):
                why, causes = explain_with_causes(group.demand, self._nodes.nodes.values(), self._nodes)
                unplaced = [id for id in group.task_ids if not self._nodes.holds(id)]
                outcome.unplaced += [(id, str(why)) for id in unplaced]
                outcome.records |= dict.fromkeys(unplaced, why)
                outcome.causes |= dict.fromkeys(unplaced, causes)
        return outcome

    def place_on(self, task_id: str, demand: Demand, node_id: str, outcome: Outcome) -> None:
        """Place a task on a fixed node, as for a global service, if it fits there."""
        info = self._nodes.nodes.get(node_id)
        if info is None:
            outcome.unplaced.append((task_id, "no suitable node (its node is gone)"))
        elif first_refusal(demand, info, self._nodes) is not None:
            why, outcome.causes[task_id] = explain_with_causes(demand, [info], self._nodes)
            outcome.unplaced.append((task_id, str(why)))
            outcome.records[task_id] = why
        else:
            outcome.placed.append(self._assume(task_id, info, demand, 1))

    def _assume(self, task_id: str, info: NodeInfo, demand: Demand, candidates: int) -> Placed:
        why = (candidates, self._nodes.replicas(demand.service_id, info.id), info.active)
        return task_id, info, self._nodes.assume(task_id, info, demand), why

    def _place_group(self, group: Group, now: float) -> list[Placed]:
        ranking = _Ranking(self._nodes, self.scorer(group.demand, now), group)
        placed = []
        for task_id in group.task_ids:
            info = ranking.best()
            if info is None:
                break
            placed.append(self._assume(task_id, info, group.demand, ranking.considered))
            ranking.count(info)
        return self._match_former_nodes(group, placed) if group.former else placed

    def _match_former_nodes(self, group: Group, placed: list[Placed]) -> list[Placed]:
        """Redistribute the chosen nodes among the group's tasks, so that as many as possible stay where they were."""
        returning: dict[str, list[str]] = {}
        for task_id, node_id in reversed(group.former.items()):
            returning.setdefault(node_id, []).append(task_id)
        staying = [returning[info.id].pop() if returning.get(info.id) else "" for _, info, _, _ in placed]
        matched = set(staying)
        others = (task_id for task_id in group.task_ids if task_id not in matched)
        task_ids = [task_id or next(others) for task_id in staying]
        for task_id, *_ in placed:
            self._nodes.release(task_id, is_news=False)
        return [
            (task_id, info, self._nodes.assume(task_id, info, group.demand), why)
            for task_id, (_, info, _, why) in zip(task_ids, placed, strict=True)
        ]


class _Ranking:
    """The nodes that can take a task of one group, best first. A zone's nodes are scored only once it can win."""

    def __init__(self, nodes: NodeSet, scorer: Scorer, group: Group) -> None:
        self._nodes = nodes
        self._scorer = scorer
        self._is_one_task = len(group.task_ids) == 1
        self._afresh = group.afresh
        self._anchors = set(group.anchors)
        self._returning = Counter(group.former.values())
        demand = group.demand
        self._follows_first_task = demand.service_id in demand.near
        most = max(nodes.by_service.get(demand.service_id, {}).values(), default=0)
        if most + len(group.task_ids) <= DEFAULT_REPLICAS_PER_NODE:
            # No node can reach the limit, which leaves most groups without any check per node.
            demand = replace(demand, despite_default_maximum=True)
        self._checks = dynamic_checks(demand)
        self._heaps: dict[Zone, list[_Entry]] = {}
        # The number of fitting nodes that were scored.
        self.considered = 0

    def best(self) -> NodeInfo | None:
        entry = self._best_in(self._scorer.candidates.root)
        return None if entry is None else entry[-1]

    def count(self, info: NodeInfo) -> None:
        """Note that the best node has got a task."""
        self._scorer.count(info.id, 1)
        if self._returning.get(info.id):
            self._returning[info.id] -= 1
            self._anchors.discard(info.id)
        if self._follows_first_task:
            # This is the only way in which a task changes whether other nodes fit.
            self._follows_first_task = False
            self._heaps.clear()
            self.considered = 0
            return
        candidates = self._scorer.candidates
        heap = self._heaps[candidates.zones[info.id][-1] if candidates.zones else candidates.root]
        if not passing(self._checks, [info], self._nodes):
            heapq.heappop(heap)
            return
        entry = *self._scorer.terms(info), heap[0][-2], info
        heapq.heapreplace(heap, self._with_former_nodes(entry) if self._returning else entry)

    def _best_in(self, zone: Zone) -> _Entry | None:
        """Return the terms of the zone's best node within the zone, followed by its position and the node."""
        heap = self._heaps.get(zone)
        if heap is None:
            heap = self._heaps[zone] = self._entries(zone)
            heapq.heapify(heap)
        if zone.children:
            return self._best_of_zones(heap)
        return heap[0] if heap else None

    def _best_of_zones(self, heap: list[_Entry]) -> _Entry | None:
        """The entry of a zone is a lower bound of its terms, and is corrected when it comes first."""
        while heap:
            _, position, zone = heap[0]
            best = self._best_in(zone)
            if best is None:
                heapq.heappop(heap)
                continue
            terms = (best[0], self._scorer.in_zone[zone], *best[1:-2])
            heapq.heapreplace(heap, (terms, position, zone))
            if heap[0][-1] is zone:
                return terms + best[-2:]
        return None

    def _entries(self, zone: Zone) -> list[_Entry]:
        if zone.children:
            penalty = -1 if self._anchors else 0
            children = enumerate(zone.children.values())
            return [((penalty, self._scorer.in_zone[child]), position, child) for position, child in children]
        infos = passing(self._checks, zone.nodes, self._nodes)
        self.considered += len(infos)
        if self._is_one_task and not self._returning and (best := self._scorer.best_unused(infos)):
            infos = [best]
        entries: Iterable[_Entry] = self._scorer.all_terms(infos)
        if self._returning:
            entries = map(self._with_former_nodes, entries)
        return heapq.nsmallest(1, entries) if self._is_one_task else list(entries)

    def _with_former_nodes(self, entry: _Entry) -> _Entry:
        """Add to a node's terms whether a task would have to move there."""
        penalty, replicas, failures, singles, load, tasks, position, info = entry
        if info.id in self._anchors and not penalty:
            penalty = -1
        moves = not self._returning.get(info.id)
        if moves and 0 < info.allocatable < self._scorer.size.expected:
            # Without a measurement, a limit above the node's memory is reason enough not to move there.
            penalty = max(penalty, _BELOW_LIMIT)
        if self._afresh:
            return penalty, replicas, failures, singles, load, tasks, moves, position, info
        return penalty, replicas, failures, moves, singles, load, tasks, position, info
