"""The constraint enforcer: evicts tasks from nodes that no longer meet their constraints or resource reservations.

When a node's labels, role or resources change, each of its tasks is checked against the task's own spec. A running
replica that no longer fits is marked (`Task.evicted`), and the orchestrator moves or stops it as in a drain. Other
tasks are shut down. Either way, the task becomes REJECTED once it has stopped. A task is also evicted if it reads a
volume whose data has moved to another node.

Only active nodes are checked: a drained node is emptied anyway, and a paused node keeps its tasks. Based on SwarmKit's
manager/orchestrator/constraintenforcer, which stops all tasks at once and uses the service's newest constraints.
"""

from collections.abc import Iterable, Iterator

from flota.manager.clocks.clock import Clock
from flota.manager.eligibility.demand import GenericPool
from flota.manager.homes.placement.homes import read_elsewhere
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.operations.changes import Group, commit
from flota.manager.operations.updates.decision_log import ENFORCER
from flota.manager.orchestrator.model.task_version import fits_its_node
from flota.manager.orchestrator.model.tasks import is_active, is_news_for_tasks, with_desired_state
from flota.manager.orchestrator.supervision.relocation_policy import limit_per_node
from flota.manager.store import Event, ReadTables, Store
from flota.specs.constraints import node_fits
from flota.specs.rollout.lifecycle import (
    is_desired_to_run,
    is_down,
    is_started_and_wanted,
    occupies_node,
    serves_or_runs_job,
)
from flota.specs.sort_keys import creation_order
from flota.specs.task_states import is_replica
from flota.specs.volumes.claims import all_mounts
from flota.v1.objects_pb2 import Node, Service, Task, VolumeHome
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import RestartPolicy, TaskState

# Tasks checked per iteration, which takes a few milliseconds.
_TASK_BATCH_SIZE = 500
MESSAGE = "assigned node no longer meets constraints"


def evicted(node: Node, tables: ReadTables, now: float) -> list[Group]:
    """Return the writes that evict tasks from `node`, or that cancel evictions which no longer apply."""
    if not is_active(node) or is_down(node):
        return []
    resources = node.description.resources
    # Do not subtract the resources reserved for the system. Upgrading flota introduces that reserve, and promoting the
    # node to manager increases it. Neither change may evict a task.
    cpu, memory = resources.nano_cpus, resources.memory_bytes
    generic = GenericPool(resources)
    groups: list[Group] = []
    tasks = sorted(tables.tasks.by("node", node.id), key=lambda task: (creation_order(task.meta), task.id))
    for task in tasks:
        # A debug task must stay on its target's node, and stops with its target.
        if not occupies_node(task) or not is_desired_to_run(task) or task.one_off.target_id:
            continue
        service = tables.services.get(task.service_id)
        if not fits_its_node(service, task, node):
            is_reserved = node_fits(task.spec.placement.constraints, node)
            why = f"assigned node is reserved for {node.spec.reserved_for}" if is_reserved else MESSAGE
            groups += _evict(service, task, why, now)
            continue
        reserved = task.spec.resources.reservations
        held = [(item.kind, 1 if item.name else item.count) for item in task.assigned_generic]
        if reserved.nano_cpus > cpu or reserved.memory_bytes > memory or not generic.has(held):
            groups += _evict(service, task, "assigned node no longer has the resources reserved for it", now)
            continue
        if _can_move(task) and (home := read_elsewhere(task, tables)) is not None:
            groups += _evict(service, task, f"volume {home.name}, which it reads, is on {home.hostname}", now)
        elif task.evicted:
            stays = with_desired_state(
                task, task.desired_state, now, "stays: its node meets its requirements again", ENFORCER
            )
            stays.evicted = stays.status.error = ""
            groups.append(Group(node.id, update=[stays]))
        cpu -= reserved.nano_cpus
        memory -= reserved.memory_bytes
        generic.take(task.assigned_generic)
    return groups


def _can_move(task: Task) -> bool:
    """Whether the task is serving, has mounts, and could get a replacement on a node that runs other replicas."""
    if not all_mounts(task) or not is_started_and_wanted(task):
        return False
    return task.spec.restart.condition != RestartPolicy.CONDITION_NONE and not limit_per_node(task)


def _evict(service: Service | None, task: Task, why: str, now: float) -> list[Group]:
    # The orchestrator stops a running replica, once its service can spare it.
    is_paced = (
        service is not None and is_replica(task) and (is_started_and_wanted(task) or serves_or_runs_job(task, None))
    )
    if is_paced and task.evicted == why:
        return []
    desired = task.desired_state if is_paced else TaskState.TASK_STATE_SHUTDOWN
    leaving = with_desired_state(task, desired, now, why, ENFORCER)
    leaving.evicted = leaving.status.error = why
    leaving.status.ClearField("causes")
    return [Group(task.node_id, update=[leaving])]


class ConstraintEnforcer(WatchLoop):
    """The leader loop that evicts tasks from nodes that no longer fit them."""

    name = "constraint enforcer"
    kinds = ("node", "task", "volume_home")

    def __init__(self, store: Store, clock: Clock) -> None:
        super().__init__(store, clock)
        self._dirty: dict[str, None] = {}

    def _begin(self) -> Iterator[None]:
        self._dirty = {node.id: None for node in self._store.nodes}
        yield

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            obj, old = event.object, event.old
            if event.kind == StoreAction.KIND_REMOVE:
                continue
            if isinstance(obj, Task):
                if _can_move(obj) and read_elsewhere(obj, self._store) is not None:
                    self._dirty[obj.node_id] = None
            elif isinstance(obj, VolumeHome):
                if not isinstance(old, VolumeHome) or old.used_in_epoch != obj.used_in_epoch:
                    self._dirty |= {node.id: None for node in self._store.nodes.by("volume", obj.name)}
            elif isinstance(obj, Node) and (not isinstance(old, Node) or is_news_for_tasks(old, obj)):
                self._dirty[obj.id] = None

    def _is_due(self) -> bool:
        return bool(self._dirty)

    async def _reconcile(self) -> float:
        now = self._clock.now()
        groups: list[Group] = []
        checked = 0
        for node_id in list(self._dirty):
            if checked >= _TASK_BATCH_SIZE:
                break
            del self._dirty[node_id]
            checked += 1 + self._store.tasks.count("node", node_id)
            node = self._store.nodes.get(node_id)
            if node is not None:
                groups += evicted(node, self._store, now)
        stale, failed = await commit(self._store, groups)
        self._dirty |= dict.fromkeys(stale | failed)
        return RETRY_DELAY if failed else 0.0
