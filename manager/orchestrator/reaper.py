"""The task reaper: deletes stopped tasks that are marked for removal, and task history beyond the retention limit.

A slot (or node, for global services) keeps as many tasks as the cluster's limit, including the live one. With a restart
limit it keeps `max_attempts` + 1. Only terminated tasks are deleted, oldest first. Tasks that a decision depends on are
kept (`_still_needed`), so the limit never affects scheduling. Based on SwarmKit's manager/orchestrator/taskreaper.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from flota.manager.clocks.clock import Clock, seconds
from flota.manager.clocks.time_slicing import do_at_once
from flota.manager.eligibility.failures import FAILURES_COUNT_FOR
from flota.manager.homes.placement import image_volumes
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.operations.changes import Group, commit
from flota.manager.orchestrator.model.task_history import limit_for
from flota.manager.orchestrator.moves.relocation import failed_to_move
from flota.manager.orchestrator.update.verdicts import first_new_task
from flota.manager.store import Event, ReadTables, Store
from flota.specs.rollout.lifecycle import is_desired_to_run, was_assigned
from flota.specs.services.service_tasks import is_job, is_scheduled
from flota.specs.sort_keys import creation_order, slot_order
from flota.specs.task_states import is_one_off, is_terminal
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import TaskState

# Seconds for which deletions are batched. Deletions are not urgent.
_GATHER = 0.25
# Slots checked per iteration.
_SLOT_BATCH_SIZE = 2000

type SlotKey = tuple[str, int | str]


def slot_of(task: Task) -> SlotKey:
    """The key of the store's "slot" index."""
    return task.service_id, task.slot or task.node_id


def may_go(task: Task, node: Node | None) -> bool:
    """Whether the task can be deleted because no further status report can arrive for it."""
    has_no_worker = not was_assigned(task) or (node is None and not task.holds_lease)
    return is_terminal(task) or (not is_desired_to_run(task) and has_no_worker)


def surplus(slot: Sequence[Task], limit: int, tables: ReadTables) -> list[Task]:
    """Return the tasks to delete from a slot's history, oldest first."""
    too_many = len(slot) - limit
    if limit < 0 or too_many <= 0:
        return []
    oldest_first = sorted(slot, key=lambda task: (creation_order(task.meta), task.meta.version.index))
    # No decision depends on one-off tasks.
    service = None if is_one_off(slot[0]) else tables.services.get(slot[0].service_id)
    if service is not None and is_scheduled(service):
        # runs.py removes a scheduled job's tasks one run at a time.
        return []
    holders = image_volumes.needed_tasks(service, tables) if service is not None else set()
    too_many = max(0, too_many - sum(task.id in holders and not is_desired_to_run(task) for task in slot))
    needed = _still_needed(service, oldest_first) | holders if service is not None else set()
    # A terminated task that is still wanted must be kept, because its replacement has not been created yet.
    old = [
        task
        for task in oldest_first
        if not is_desired_to_run(task) and task.id not in needed and may_go(task, tables.nodes.get(task.node_id))
    ]
    return old[:too_many]


def _still_needed(service: Service, slot: Sequence[Task]) -> set[str]:
    """Return the ids of the tasks that are kept regardless of the limit. `slot` is sorted oldest first."""
    # The newest task shows whether the slot has failed permanently, completed or been stopped.
    needed = {slot[-1].id, service.update_status.failed_task_id}
    resumed = [task for task in slot if task.HasField("resumed_at")]
    if resumed:
        # A resumed task ranks after its replacement, although it was created earlier.
        needed.add(max(resumed, key=slot_order).id)
    if (first := first_new_task(service, slot)) is not None:
        needed.add(first.id)
    if is_job(service):
        needed |= {task.id for task in slot if task.status.state == TaskState.TASK_STATE_COMPLETE}
    # The rebalancer avoids nodes on which a move failed recently.
    lately = seconds(slot[-1].meta.created_at) - FAILURES_COUNT_FOR
    needed |= set({task.node_id: task.id for task in slot if failed_to_move(task, lately)}.values())
    return needed


class TaskReaper(WatchLoop):
    """The leader loop that deletes old tasks."""

    name = "task reaper"
    kinds = ("task", "node", "cluster", "service")

    def __init__(self, store: Store, clock: Clock) -> None:
        super().__init__(store, clock)
        # Dicts are used as ordered sets, so that simulations are deterministic.
        self._to_remove: dict[str, None] = {}
        self._slots: dict[SlotKey, None] = {}

    def _begin(self) -> Iterator[None]:
        for task in self._store.tasks:
            self._note_task(task)
            self._slots[slot_of(task)] = None
            yield

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            if isinstance(event.object, Task):
                if event.kind == StoreAction.KIND_CREATE:
                    self._slots[slot_of(event.object)] = None
                elif event.kind == StoreAction.KIND_UPDATE:
                    self._note_task(event.object)
                    if is_terminal(event.object):
                        self._slots[slot_of(event.object)] = None
            elif isinstance(event.object, Node):
                if event.kind == StoreAction.KIND_REMOVE:
                    for task in self._store.tasks.by("node", event.object.id):
                        self._note_task(task)
            elif isinstance(event.object, Service):
                if isinstance(event.old, Service) and event.old.update_status != event.object.update_status:
                    # The tasks that were kept to evaluate the update may no longer be needed.
                    self._slots |= {slot_of(task): None for task in self._store.tasks.by("service", event.object.id)}
            elif event.kind == StoreAction.KIND_UPDATE:
                do_at_once(self._begin())

    def _note_task(self, task: Task) -> None:
        # A terminated network attachment task of a standalone container is removed immediately.
        is_left = bool(task.attachment_of) and is_terminal(task)
        if task.desired_state == TaskState.TASK_STATE_REMOVE or is_left:
            self._to_remove[task.id] = None

    def _is_due(self) -> bool:
        return bool(self._to_remove or self._slots)

    async def _reconcile(self) -> float:
        """Delete the tasks that are no longer needed."""
        tables = self._store
        slots = list(islice(self._slots, _SLOT_BATCH_SIZE))
        for key in slots:
            del self._slots[key]
        to_remove, self._to_remove = self._to_remove, {}
        going: dict[str, Task] = {}
        for task_id in to_remove:
            task = tables.tasks.get(task_id)
            if task is not None and may_go(task, tables.nodes.get(task.node_id)):
                going[task.id] = task
        for key in slots:
            limit = limit_for(tables.cluster, tables.services.get(key[0]))
            for task in surplus(tables.tasks.by("slot", key), limit, tables):
                going[task.id] = task
        stale, failed = await commit(self._store, [Group(task.id, remove=[task]) for task in going.values()])
        for task_id in sorted(stale | failed):
            self._to_remove[task_id] = None
            self._slots[slot_of(going[task_id])] = None
        return RETRY_DELAY if failed else _GATHER
