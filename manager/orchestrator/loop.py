"""The orchestrator's loop: marks the services that events affect, decides for each, and commits the results.

service_decision.py makes the decisions. They use the current state of the store, never the content of an event, so
startup, failover and duplicate events need no special handling.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from random import Random

from flota.manager.clocks.clock import Clock
from flota.manager.eligibility.quorums import peer_services
from flota.manager.loops.timers import Timers
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.operations.changes import Group, commit
from flota.manager.operations.updates import update_status
from flota.manager.orchestrator.inline_scheduling import InlineScheduler
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.tasks import is_gone, is_news_for_tasks
from flota.manager.orchestrator.readiness import task_ports
from flota.manager.orchestrator.rollout.new_stacks import awaits_other_services
from flota.manager.orchestrator.service_decision import decide
from flota.manager.orchestrator.supervision.relocation_policy import has_leaving_task
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.manager.store import Event, Store
from flota.specs.rollout.lifecycle import awaits_ports, classify
from flota.specs.rollout.slots import is_global
from flota.specs.task_states import is_presumed_lost, is_replica, is_terminal
from flota.specs.volumes import kept_paths
from flota.specs.volumes.image_volumes import ending_volumes
from flota.v1.objects_pb2 import Cluster, Node, Service, Task
from flota.v1.store_pb2 import StoreAction

# Services decided together, so that one transaction can carry many small decisions.
_SERVICE_BATCH_SIZE = 100
# Tasks examined or created per iteration. More would block the event loop, which sends Raft heartbeats.
_TASK_BATCH_SIZE = 1000
# The maximum number of new tasks that are allocated and scheduled inline per commit.
_INLINE_BATCH_SIZE = 100
# Seconds before rechecking a service that waits for its endpoint or for the rest of its deploy. A store event usually
# ends the wait sooner.
_RECHECK_INTERVAL = 0.1
# The minimum interval between decisions for a service, in seconds per task. Without it, a service with 1,000 tasks on
# flapping nodes would keep this loop permanently busy.
_PAUSE_PER_TASK = 0.000_1


def _parts(groups: list[Group]) -> Iterator[list[Group]]:
    """Split the groups, in order, into batches small enough to schedule inline without blocking the event loop."""
    part: list[Group] = []
    new = 0
    for group in groups:
        if new + len(group.create) > _INLINE_BATCH_SIZE and part:
            yield part
            part, new = [], 0
        part.append(group)
        new += len(group.create)
    if part:
        yield part


class Orchestrator(WatchLoop):
    """The leader loop that reconciles services with their tasks."""

    name = "orchestrator"
    kinds = ("service", "task", "node", "cluster")

    def __init__(
        self,
        store: Store,
        clock: Clock,
        rng: Random,
        inline: InlineScheduler | None = None,
        rollback_refusal: Callable[[Service], str] = lambda _: "",
    ) -> None:
        super().__init__(store, clock)
        self._rollback_refusal = rollback_refusal
        self._rng = rng
        self._inline = inline
        # Services whose last commit was refused. Their next decision skips inline scheduling, which may have caused the
        # refusal.
        self._refused: set[str] = set()
        # The ids of services that need a decision, as an ordered set.
        self._dirty: dict[str, None] = {}
        self._timers = Timers()
        # The start of this manager's leadership, on the monotonic clock so that wall clock jumps do not affect it.
        self._began: float | None = None
        self._decided_at: dict[str, float] = {}
        # Maps the id of a service that waits for its dependencies, or for its peers in a quorum, to their names.
        self._waiting: dict[str, set[str]] = {}
        # The services in which a planned stop waits for other tasks.
        self._paced: set[str] = set()
        # The services with a task that has to leave its node. Whether it runs on depends on all other nodes.
        self._leaving: set[str] = set()

    def _begin(self) -> Iterator[None]:
        if self._began is None:
            self._began = asyncio.get_running_loop().time()
        for service in self._store.services:
            self._enqueue(service.id)
            yield
        for task in self._store.tasks:
            yield
            self._enqueue(task.service_id)

    def _enqueue(self, service_id: str) -> None:
        if service_id:
            self._dirty[service_id] = None

    def _is_due(self) -> bool:
        self._dirty |= dict.fromkeys(self._timers.pop_expired(self._clock.now()))
        return bool(self._dirty)

    def _wake_at(self) -> float | None:
        return self._timers.next_at

    async def _reconcile(self) -> float:
        """Decide some of the dirty services and commit."""
        assert self._began is not None
        now = self._clock.now()
        world = World(self._store, now, self._rng, now - (asyncio.get_running_loop().time() - self._began))
        world.found_by = world.leads_since + LEADER_FOUND_WITHIN
        world.rollback_refusal = self._rollback_refusal
        if self._inline is not None:
            world.scheduler_view = self._inline.view
        groups: list[Group] = []
        examined = 0
        # The services whose budget depends on writes in `groups`. They stay dirty until these are committed.
        deferred: set[str] = set()
        for service_id in list(self._dirty)[:_SERVICE_BATCH_SIZE]:
            if examined >= _TASK_BATCH_SIZE:
                break
            if service_id in deferred:
                continue
            del self._dirty[service_id]
            tasks = self._tasks_to_read(service_id)
            not_before = self._decided_at.get(service_id, 0.0) + tasks * _PAUSE_PER_TASK
            # Rate-limit the service, unless the clock was set back since its last decision.
            if self._decided_at.get(service_id, 0.0) <= world.now < not_before:
                self._timers.set(service_id, not_before)
                continue
            if self._is_too_early(service_id, world.now):
                self._timers.set(service_id, world.now + _RECHECK_INTERVAL)
                continue
            decision = decide(service_id, world)
            examined += max(tasks, len(decision.groups))
            # A decision that asks to continue immediately is incomplete, so it is not rate-limited.
            is_whole = decision.wake_at is None or decision.wake_at > world.now
            self._decided_at[service_id] = world.now if is_whole else 0.0
            if not tasks and self._store.services.get(service_id) is None:
                del self._decided_at[service_id]
            groups += decision.groups
            if decision.groups:
                deferred.update(peer.id for peer in self._peers_of(service_id))
            self._follow_up(service_id, decision)
        refused, failed = await self._commit(groups)
        for service_id in sorted(refused | failed):
            self._enqueue(service_id)
        return RETRY_DELAY if failed else 0.0

    def _follow_up(self, service_id: str, decision: Decision) -> None:
        """Record the time and the events that call for the service's next decision."""
        self._waiting.pop(service_id, None)
        self._paced.discard(service_id)
        self._leaving.discard(service_id)
        if decision.wake_at is not None:
            self._timers.set(service_id, decision.wake_at)
        if decision.waits and (service := self._store.services.get(service_id)) is not None:
            dependencies = (dependency.service for dependency in service.spec.depends_on)
            self._waiting[service_id] = {*dependencies, *service.rerun.data_services}
        if decision.is_paced:
            self._paced.add(service_id)
            for peer in self._peers_of(service_id):
                self._waiting.setdefault(service_id, set()).add(peer.spec.annotations.name)
        if has_leaving_task(service_id, self._store):
            self._leaving.add(service_id)

    def _peers_of(self, service_id: str) -> list[Service]:
        service = self._store.services.get(service_id)
        return [] if service is None else peer_services(service, self._store)

    def _tasks_to_read(self, service_id: str) -> int:
        """Count the tasks that a decision for the service reads, including those of dependencies it waits for."""
        others = filter(None, map(self._store.services.by_name, self._waiting.get(service_id, ())))
        return sum(self._store.tasks.count("service", id) for id in (service_id, *(other.id for other in others)))

    def _is_too_early(self, service_id: str, now: float) -> bool:
        if (service := self._store.services.get(service_id)) is None:
            return False
        is_endpoint_coming = self._inline is not None and self._inline.is_coming(service)
        return is_endpoint_coming or awaits_other_services(service, self._store, now)

    async def _commit(self, groups: list[Group]) -> tuple[set[str], set[str]]:
        if self._inline is None:
            return await commit(self._store, groups)
        refused: set[str] = set()
        failed: set[str] = set()
        for part in _parts(groups):
            with self._inline.scheduled([group for group in part if group.owner not in self._refused]):
                stale, dropped = await commit(self._store, part)
            refused |= stale
            failed |= dropped
        self._refused = refused
        return refused, failed

    def _on_events(self, events: Iterable[Event]) -> None:
        names = set()
        for event in events:
            if isinstance(event.object, Task):
                self._note_task(event.object, event)
                names.add(event.object.service_annotations.name)
            elif isinstance(event.object, Service):
                self._enqueue(event.object.id)
                names.add(event.object.spec.annotations.name)
            elif isinstance(event.object, Node):
                self._note_node(event.object, event)
            elif isinstance(event.object, Cluster) and isinstance(event.old, Cluster):
                self._note_cluster(event.object, event.old)
        self._dirty |= dict.fromkeys(id for id, awaited in self._waiting.items() if awaited & names)

    def _note_cluster(self, cluster: Cluster, old: Cluster) -> None:
        before, now = ((one.spec.lost_after, one.spec.volume_on_loss, one.feature_level) for one in (old, cluster))
        if before != now:
            for service in self._store.services:
                self._enqueue(service.id)

    def _note_task(self, task: Task, event: Event) -> None:
        old = event.old
        if event.kind == StoreAction.KIND_REMOVE or not isinstance(old, Task):
            self._enqueue(task.service_id)
            return
        moved = old.status.state != task.status.state
        ended = moved and is_terminal(task)
        # Moves and updates react to these changes in a task's state, scheduling error and health.
        has_news = (
            moved
            or old.status.error != task.status.error
            or old.status.boot_id != task.status.boot_id
            or old.recovered_at != task.recovered_at
            or classify(old) is not classify(task)
            or awaits_ports(task)
            or old.status.container.pid != task.status.container.pid
            or old.room_after != task.room_after
            or old.confirmed_until != task.confirmed_until
        )
        is_moved = task.moves or task.failed_move
        awaited = has_news and (is_moved or task.standby or task.on_trial or self._is_changing(task.service_id))
        # After an unreachable node returns, the states of both the presumed-lost task and its replacement decide which
        # of them keeps running.
        contested = old.HasField("set_aside") or (moved and bool(task.replaces) and self._is_contested(task))
        decided = (
            old.desired_state != task.desired_state or old.evicted != task.evicted or old.on_trial != task.on_trial
        )
        reported = task_ports.is_news(old, task) or (_volumes_of(old) != _volumes_of(task))
        if ended or awaited or contested or decided or reported or not is_replica(task):
            self._enqueue(task.service_id)

    def _is_contested(self, task: Task) -> bool:
        in_slot = self._store.tasks.by("slot", (task.service_id, task.slot or task.node_id))
        return any(
            is_presumed_lost(other) and not is_gone(other, self._store.nodes.get(other.node_id)) for other in in_slot
        )

    def _is_changing(self, service_id: str) -> bool:
        service = self._store.services.get(service_id)
        return service_id in self._paced or (service is not None and update_status.is_under_way(service))

    def _note_node(self, node: Node, event: Event) -> None:
        old = event.old
        matters = not isinstance(old, Node) or event.kind != StoreAction.KIND_UPDATE or is_news_for_tasks(old, node)
        for task in self._store.tasks.by("node", node.id):
            # Moves, presumed-lost tasks and non-replica tasks depend on every change to their node, such as its
            # readiness.
            if matters or task.moves or is_presumed_lost(task) or not is_replica(task):
                self._enqueue(task.service_id)
        if matters:
            # A dependency's slots on a node that is down or paused no longer hold up its dependents.
            for service_id in sorted(self._leaving.union(self._waiting)):
                self._enqueue(service_id)
            for service in self._store.services:
                if is_global(service):
                    self._enqueue(service.id)


def _volumes_of(task: Task) -> tuple[object, ...]:
    """Return what the task reports of its image's VOLUMEs."""
    status = task.status.container
    return ending_volumes(status), [
        (kept.path, kept.volume, kept_paths.is_held(kept)) for _, kept in sorted(kept_paths.reported(status).items())
    ]
