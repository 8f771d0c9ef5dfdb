"""The rebalancer's loop: starts the moves from rebalance/plan.py at the pace of each service's update configuration.

A service is rebalanced when `Service.rebalance_asked` is set, either by a user or, with the policy on-join, by this
loop when a node arrives (new_nodes.py). With the policy always, it is rebalanced after any change. Moves start only
while all tasks of the service are running and healthy, at most `parallelism` at a time, and `delay` after the previous
batch. relocation.py completes them in the service's update order. If no policy is set, this loop only records node
arrivals.
"""

import copy
import math
from collections.abc import Iterable, Iterator
from random import Random

from flota.manager.changes import Group, commit
from flota.manager.clock import Clock, timestamp
from flota.manager.orchestrator import decision_log
from flota.manager.orchestrator.first_move import unproven_moves
from flota.manager.orchestrator.rebalance.new_nodes import Arrivals
from flota.manager.orchestrator.rebalance.plan import MAX_MOVES, Move, plan, settled
from flota.manager.orchestrator.relocation import begin
from flota.manager.orchestrator.slots import World
from flota.manager.orchestrator.update.plan import Plan
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.manager.store import Event, Store
from flota.manager.watch_loop import RETRY_DELAY, WatchLoop
from flota.specs.node_names import node_name
from flota.specs.rollout.monitoring import ran_since
from flota.v1.objects_pb2 import Cluster, Node, Service, Task
from flota.v1.store_pb2 import StoreAction
from flota.v1.task_states import is_wanted
from flota.v1.types_pb2 import RebalancePolicy, TaskState

# Seconds between two polls.
GAP = 1.0
# Seconds between checks of services with the policy always, which need no request.
ALWAYS_GAP = 5.0

_Policy = RebalancePolicy


def policy_of(service: Service, cluster: Cluster | None) -> "RebalancePolicy.ValueType":
    """Return the service's rebalance policy. It defaults to the cluster's policy, and then to off."""
    own = service.spec.rebalance
    if own == _Policy.REBALANCE_POLICY_UNSPECIFIED and cluster is not None:
        own = cluster.spec.rebalance
    return own or _Policy.REBALANCE_POLICY_OFF


class Rebalancer(WatchLoop):
    """The leader loop that starts rebalancing moves."""

    name = "rebalancer"
    kinds = ("service", "node", "task", "cluster")

    def __init__(self, store: Store, clock: Clock, rng: Random) -> None:
        super().__init__(store, clock)
        self._rng = rng
        # Whether a relevant event has arrived since the last poll.
        self._dirty = True
        self._alarm = math.inf
        self._checked_at = 0.0

    def _begin(self) -> Iterator[None]:
        self._dirty = True
        self._arrivals = Arrivals()
        for node in self._store.nodes:
            self._arrivals.note(node, self._clock.now())
            yield

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            thing, old = event.object, event.old
            if isinstance(thing, Task):
                # Only creation and transitions to RUNNING or a terminal state affect the balance.
                if not isinstance(old, Task) or old.status.state != thing.status.state >= TaskState.TASK_STATE_RUNNING:
                    self._dirty = True
                continue
            self._dirty = True
            if isinstance(thing, Node) and event.kind == StoreAction.KIND_REMOVE:
                self._arrivals.forget(thing.id)
            elif isinstance(thing, Node):
                self._arrivals.note(thing, self._clock.now())

    def _is_due(self) -> bool:
        at = self._wake_at()
        return self._dirty or (at is not None and at <= self._clock.now())

    def _wake_at(self) -> float | None:
        at = min(self._arrivals.due_at or math.inf, self._alarm)
        return None if at == math.inf else at

    async def _reconcile(self) -> float:
        """Request rebalancing for newly arrived nodes, and start the requested moves."""
        self._dirty = False
        self._alarm = math.inf
        failed = await self._commit(self._arrivals.departed(self._store))
        if self._arrivals.is_due(self._clock.now()) and not failed:
            failed = await self._commit(self._due_requests()) or await self._commit(self._arrivals.handled(self._store))
        if not failed:
            failed = await self._commit(await self._moves(self._due()))
        return GAP + (RETRY_DELAY if failed else 0.0)

    async def _commit(self, groups: list[Group]) -> bool:
        """Commit the groups. If any is rejected, schedule another poll and return True."""
        stale, failed = await commit(self._store, groups)
        self._dirty |= bool(stale or failed)
        return bool(stale or failed)

    def _due_requests(self) -> list[Group]:
        """Return the writes that request a rebalance of every on-join service after a node has arrived."""
        return [
            _asked(service, self._clock.now())
            for service in self._store.services
            if policy_of(service, self._store.cluster) == _Policy.REBALANCE_POLICY_ON_JOIN
            and not service.HasField("rebalance_asked")
        ]

    def _due(self) -> list[Service]:
        """Return the services with a rebalance request and, periodically, the services with the policy always."""
        now = self._clock.now()
        check_all = now >= self._checked_at + ALWAYS_GAP
        due = []
        for service in self._store.services:
            always = policy_of(service, self._store.cluster) == _Policy.REBALANCE_POLICY_ALWAYS
            if service.HasField("rebalance_asked") or (always and check_all):
                due.append(service)
            elif always:
                self._alarm = min(self._alarm, self._checked_at + ALWAYS_GAP)
        if check_all:
            self._checked_at = now
        return due

    async def _moves(self, due: list[Service]) -> list[Group]:
        """Return the writes that start each service's next moves, or clear its request if nothing is left to move."""
        now = self._clock.now()
        ready = []
        for service in due:
            if not settled(service, self._store):
                continue
            moved = [ran_since(task) for task in self._store.tasks.by("service", service.id) if task.moves]
            calm = max(moved, default=0.0) + Plan.of(service).delay
            if calm > now:
                self._alarm = min(self._alarm, calm)
                continue
            ready.append(service)
        if not ready:
            return []
        snapshot = await snapshot_of(self._store)
        moves = await plan(ready, self._store, snapshot, now, at_once)
        groups: list[Group] = []
        for service in ready:
            mine = [move for move in moves if move.task.service_id == service.id]
            now_there = self._store.services.get(service.id)
            if now_there is None or now_there.meta.version != service.meta.version or not settled(service, self._store):
                # The service changed during planning, so plan again in the next iteration.
                self._dirty = True
            elif mine:
                unproven = unproven_moves(service, filter(is_wanted, self._store.tasks.by("service", service.id)), now)
                self._alarm = min(self._alarm, unproven.until)
                groups += [] if unproven.slots else [self._start(service, move) for move in mine]
            elif not moves and service.HasField("rebalance_asked"):
                # Keep the request while other services are moving, because overall balancing may still move this one.
                groups.append(_done(service, now))
        return groups

    def _start(self, service: Service, move: Move) -> Group:
        world = World(self._store, self._clock.now(), self._rng)
        old = move.task
        name = node_name(move.target.node)
        why = f"rebalance: moves {decision_log.short(old.id)} to {name}, as {move.why}"
        return begin(service, old, world, move.target.id, why)


def at_once(service: Service) -> int:
    """How many tasks of the service may be moved at the same time."""
    return Plan.of(service).parallelism or MAX_MOVES


def _asked(service: Service, now: float) -> Group:
    changed = copy.deepcopy(service)
    changed.rebalance_asked.CopyFrom(timestamp(now))
    return Group(service.id, update=[changed])


def _done(service: Service, now: float) -> Group:
    changed = copy.deepcopy(service)
    changed.ClearField("rebalance_asked")
    decision_log.note(changed, decision_log.MOVE, "rebalanced: nothing is left to move", now)
    return Group(service.id, update=[changed])
