"""Plans the fewest task moves that spread services evenly.

Pure: it works on a snapshot of the nodes, which `plan` restores before it returns. There are two goals, in this order:

Goal 1 balances each service. Nodes are grouped by each spread preference in turn, and finally compared individually. If
one group has at least two more of the service's tasks than a sibling group, a task moves there if it fits. Every move
reduces that difference, so no move is wasted.

Goal 2 balances the total number of tasks per node, using only moves that preserve goal 1. This lets single-task
services use a new node too.

A target node must pass every scheduler filter and have no recently failed move of the service. Services that binpack,
follow their volumes or keep their addresses are not moved. Docker never moves a running task (moby#24103, open since
2016).
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from flota.manager.orchestrator.lost_nodes.replacing import is_away
from flota.manager.orchestrator.relocation import failed_to_move
from flota.manager.orchestrator.restart import stopping
from flota.manager.orchestrator.slots import by_slot
from flota.manager.scheduler.demand import Demand
from flota.manager.scheduler.filters import first_refusal
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.manager.scheduler.nodes import FAILURES_COUNT_FOR, NodeInfo, statically_fits
from flota.manager.scheduler.placement import is_label, label_of
from flota.manager.store import ReadTables
from flota.manager.volumes.homes import follows_volumes
from flota.specs.defaults import mode_of
from flota.specs.node_names import node_name
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.services.service_tasks import is_idle
from flota.v1.network_options import keeps_address
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateStatus

# The maximum number of moves in one plan. The next plan covers the rest.
MAX_MOVES = 1000

_RUNNING = TaskState.TASK_STATE_RUNNING
_BUSY = (UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_ROLLBACK_STARTED)


@dataclass(frozen=True)
class Move:
    """A planned move of one task between two nodes."""

    task: Task
    source: NodeInfo
    target: NodeInfo
    why: str


def settled(service: Service, tables: ReadTables) -> bool:
    """Whether the service can be rebalanced: each slot has one running, healthy task, and none is tied to a volume.

    False during an update, and while a replaced task is still running.
    """
    if mode_of(service.spec) != "replicated" or is_idle(service):
        return False
    if any(map(keeps_address, service.spec.task.networks)):
        return False
    if any(mount.volume_node_affinity for mount in service.spec.task.container.mounts):
        return False
    if service.update_status.state in _BUSY or service.update_status.paused_by_user or service.gate.stage:
        return False
    tasks = tables.tasks.by("service", service.id)
    if any(follows_volumes(task, tables) for task in tasks):
        return False
    if stopping("", tasks, tables.nodes.get):
        return False
    if any(task.desired_state == _RUNNING and is_away(tables.nodes.get(task.node_id)) for task in tasks):
        return False
    slots = by_slot(service, tasks, per_node=False)
    return all(len(slot.live) == 1 and classify(slot.live[0]) is Phase.READY for slot in slots.values())


async def plan(
    services: Iterable[Service],
    tables: ReadTables,
    snapshot: NodeSnapshot,
    now: float,
    most: Callable[[Service], int] = lambda service: MAX_MOVES,
) -> list[Move]:
    """Return the next moves for these services, in execution order.

    `most` limits the moves per service, to avoid planning more than will be started. The function yields to the event
    loop between moves. The plan reflects the state at the time of the call.
    """
    parts = [part for service in services if (part := _Part.of(service, tables, snapshot, now)) is not None]
    moves: list[Move] = []
    try:
        for part in parts:
            for move in islice(part.spread(), max(0, min(most(part.service), MAX_MOVES - len(moves)))):
                moves.append(move)
                await asyncio.sleep(0)
        # Goal 2 is considered only after goal 1 is reached.
        if not any(part.moves >= most(part.service) for part in parts):
            for move in islice(_spread_all(parts, most), max(0, MAX_MOVES - len(moves))):
                moves.append(move)
                await asyncio.sleep(0)
        return moves
    finally:
        for part in parts:
            part.undo()


class _Part:
    """The planning state of one service: its movable tasks and its planned moves."""

    def __init__(
        self, service: Service, tasks: list[Task], demand: Demand, snapshot: NodeSnapshot, avoided: set[str]
    ) -> None:
        """`avoided` are the nodes on which a move of this service failed recently."""
        self.service = service
        self.demand = demand
        self._nodes = snapshot.nodes
        self._counts = snapshot.nodes.by_service.setdefault(service.id, {})
        self._on: dict[str, list[Task]] = {}
        for task in sorted(tasks, key=lambda task: task.slot):
            self._on.setdefault(task.node_id, []).append(task)
        self.usable = [
            info
            for info in snapshot.nodes.nodes.values()
            if statically_fits(demand, info, snapshot.nodes) and info.id not in avoided
        ]
        self._usable_ids = {info.id for info in self.usable}
        self._levels = [one for one in demand.preferences if is_label(one)]
        self._moved: list[Task] = []
        # The number of tasks on usable nodes in each branch of the spread tree. The key is the branch's label values.
        self._in_branch: Counter[tuple[str, ...]] = Counter()
        for info in self.usable:
            self._count(info, self.count(info))

    @classmethod
    def of(cls, service: Service, tables: ReadTables, snapshot: NodeSnapshot, now: float) -> "_Part | None":
        """Build the service's planning state, or return None if its tasks cannot be moved."""
        if not settled(service, tables):
            return None
        all_tasks = tables.tasks.by("service", service.id)
        tasks = [task for task in all_tasks if task.desired_state == _RUNNING]
        if not tasks:
            return None
        demand = snapshot.demand_of(tasks[0])
        if demand.binpack:
            return None
        avoided = {task.node_id for task in all_tasks if failed_to_move(task, now - FAILURES_COUNT_FOR)}
        avoided |= snapshot.nodes.last_choice(demand, now)
        return cls(service, tasks, demand, snapshot, avoided)

    @property
    def moves(self) -> int:
        """The number of planned moves."""
        return len(self._moved)

    def can_use(self, info: NodeInfo) -> bool:
        """Whether the node is eligible for the service, ignoring its current load."""
        return info.id in self._usable_ids

    def _branches(self, info: NodeInfo) -> list[tuple[str, ...]]:
        """Return the node's branch at each level of the spread preferences, as label values, outermost first."""
        values = [label_of(level, info) for level in self._levels]
        return [tuple(values[: depth + 1]) for depth in range(len(values))]

    def _count(self, info: NodeInfo, by: int) -> None:
        if self.can_use(info):
            for branch in self._branches(info):
                self._in_branch[branch] += by

    def count(self, info: NodeInfo) -> int:
        """Tasks of the service on a node."""
        return self._counts.get(info.id, 0)

    def spread(self) -> Iterator[Move]:
        """Yield the moves that balance this service (goal 1)."""
        while (pair := self._improvement(self.usable, self._levels)) is not None:
            source, target = pair
            gap = f"{self.count(source)} of its tasks are on {_name(source)}, {self.count(target)} on {_name(target)}"
            yield self.move(source, target, gap)

    def _improvement(self, infos: Sequence[NodeInfo], levels: Sequence[str]) -> tuple[NodeInfo, NodeInfo] | None:
        groups: dict[str, list[NodeInfo]] = {}
        for info in infos:
            groups.setdefault(label_of(levels[0], info) if levels else info.id, []).append(info)
        ordered = sorted(groups.values(), key=self._sum)
        for high in reversed(ordered):
            source = self._source(high)
            if source is None:
                continue
            for low in ordered:
                if self._sum(high) - self._sum(low) < 2:
                    break
                target = self._target(low)
                if target is not None:
                    return source, target
        if levels:
            for group in ordered:
                found = self._improvement(group, levels[1:])
                if found is not None:
                    return found
        return None

    def _sum(self, infos: Iterable[NodeInfo]) -> int:
        return sum(self.count(info) for info in infos)

    def _source(self, infos: Iterable[NodeInfo]) -> NodeInfo | None:
        there = [info for info in infos if self._on.get(info.id)]
        return max(there, key=lambda info: (self.count(info), info.active, info.id), default=None)

    def _target(self, infos: Iterable[NodeInfo]) -> NodeInfo | None:
        fit = [info for info in infos if self.fits(info)]
        return min(fit, key=lambda info: (self.count(info), info.active, info.id), default=None)

    def fits(self, info: NodeInfo) -> bool:
        """Whether one more task of the service fits on the node."""
        return first_refusal(self.demand, info, self._nodes) is None

    def has(self, info: NodeInfo) -> bool:
        """Whether the node has a movable task of the service."""
        return bool(self._on.get(info.id))

    def keeps_balance(self, source: NodeInfo, target: NodeInfo) -> bool:
        """Whether moving a task from `source` to `target` keeps the service at least as balanced."""
        for here, there in zip(self._branches(source), self._branches(target), strict=True):
            if here != there:
                return self._in_branch[here] > self._in_branch[there]
        return self.count(source) > self.count(target)

    def move(self, source: NodeInfo, target: NodeInfo, why: str) -> Move:
        """Move one task in the snapshot, and return the move."""
        task = self._on[source.id].pop()
        self._nodes.release(task.id)
        self._nodes.assume(_mark(task), target, self.demand)
        self._count(source, -1)
        self._count(target, 1)
        self._moved.append(task)
        return Move(task, source, target, why)

    def undo(self) -> None:
        """Revert all planned moves in the snapshot."""
        for task in self._moved:
            self._nodes.release(_mark(task))
        for task in self._moved:
            self._nodes.put_task(task)


def _spread_all(parts: Sequence[_Part], most: Callable[[Service], int]) -> Iterator[Move]:
    """Yield the moves that balance the total number of tasks per node (goal 2)."""
    usable = {info.id: info for part in parts for info in part.usable}
    infos: list[NodeInfo] = list(usable.values())
    while True:
        infos.sort(key=lambda info: (info.active, info.id))
        found = _next_move([part for part in parts if part.moves < most(part.service)], infos)
        if found is None:
            return
        part, source, target = found
        why = f"{source.active} tasks are on {_name(source)}, {target.active} on {_name(target)}"
        yield part.move(source, target, why)


def _next_move(parts: Sequence[_Part], infos: Sequence[NodeInfo]) -> tuple[_Part, NodeInfo, NodeInfo] | None:
    for source in reversed(infos):
        having = [part for part in parts if part.has(source)]
        for target in infos:
            if source.active - target.active < 2:
                break
            for part in having:
                if part.can_use(target) and part.keeps_balance(source, target) and part.fits(target):
                    return part, source, target
    return None


def _mark(task: Task) -> str:
    return f"moved {task.id}"


def _name(info: NodeInfo) -> str:
    return node_name(info.node)
