"""Keeps the homes of volumes up to date after the placement that created them (placement/homes.py).

A home is the node on which the volume's writer ran last. This rule creates homes for the volumes of an upgraded swarm,
and moves a home back if a presumed-lost task keeps running instead of its replacement. A node that was removed and has
rejoined under the same hostname gets its homes back. A home without a volume is deleted.
"""

import copy
from collections.abc import Callable, Iterable, Iterator

import structlog

from flota.manager.clocks.clock import Clock
from flota.manager.homes.placement import home_writes, homes, shared_volumes
from flota.manager.homes.placement.users import services_naming
from flota.manager.homes.states import forgotten_copies, lineages
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.store import Event, ReadTables, Store, StoreError, Transaction
from flota.rpc.errors import FlotaError
from flota.specs.services.replicas import max_replicas
from flota.specs.task_states import has_run, is_terminal
from flota.specs.volumes.claims import all_mounts
from flota.specs.volumes.writers import is_only_writer, written_alone
from flota.v1.objects_pb2 import Node, Service, Task, VolumeHome
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import TaskState

_log = structlog.get_logger("homes")


def follow_writer(tx: Transaction, task_id: str) -> None:
    """Set the homes of the task's volumes to its node, if it is the last task that ran with them."""
    task = tx.tasks.get(task_id)
    if task is None or not has_run(task) or task.desired_state == TaskState.TASK_STATE_REMOVE:
        return
    service, node = tx.services.get(task.service_id), tx.nodes.get(task.node_id)
    if service is None or node is None:
        return
    writer = service.spec.annotations.name
    for name, mount in homes.local_volumes(task, tx).items():
        own = homes.own_home(name, writer, tx)
        if not is_only_writer(service.spec, mount) or (own is not None and own.node_id == node.id):
            continue
        tasks = homes.mounting_in(name, service, tx)
        if own is None:
            last = homes.last_run(name, service, tx)
            is_last = last is not None and last.id == task.id
        else:
            is_last = _is_live(task) and all(other.node_id in ("", node.id) for other in tasks if _is_live(other))
        # After a scale-down to one replica, wait until the others have stopped: only then is the survivor known.
        if is_last and len({other.slot for other in tasks if _is_live(other)}) <= 1:
            tx.require(task)
            home_writes.settle(tx, name, writer, node, task.id)


def follow_replicas(tx: Transaction, service_id: str) -> None:
    """Record which volumes the replicas share, and give those a home. Earlier releases have recorded neither."""
    if (stored := tx.services.get(service_id)) is None:
        return
    service = copy.deepcopy(stored)
    service.shared_volumes[:] = shared_volumes.observed(stored, tx)
    if service.shared_volumes != stored.shared_volumes:
        tx.update(service)
    writer = service.spec.annotations.name
    for name in service.shared_volumes:
        known = {home.node_id for home in tx.volume_homes.by("name", name)}
        if known and name in stored.shared_volumes:
            continue
        task = homes.last_run(name, service, tx)
        if task is not None and _is_live(task) and task.node_id not in known and (node := tx.nodes.get(task.node_id)):
            home_writes.settle(tx, name, writer, node, task.id)


def _is_live(task: Task) -> bool:
    return task.desired_state <= TaskState.TASK_STATE_COMPLETE and not is_terminal(task)


def tend(tx: Transaction, home_id: str) -> None:
    """Reconcile a home: record its lineage, delete it if it has no volume, or move it to its rejoined node's new id."""
    home = tx.volume_homes.get(home_id)
    if home is None:
        return
    changed = copy.deepcopy(home)
    if (node := tx.nodes.get(home.node_id)) is not None:
        changed.used_in_epoch = _used_in_epoch(home, tx)
        lineages.follow(changed, node)
        is_removed = lineages.was_removed(changed, node) and lineages.reported(node, home.name) is None
        # If the volume went missing while a service referenced it, it counts as lost and keeps its home.
        if is_removed or (changed == home and homes.is_void(home, tx)):
            forgotten_copies.mark_obsolete(tx, home.name)
            tx.remove(home)
        elif changed != home:
            (tx.remove if homes.is_void(changed, tx) else tx.update)(changed)
    elif (node := _joined_again(home, tx)) is not None:
        home_writes.place(changed, node)
        changed.lineage_node_id = node.id if home.HasField("lineage") else ""
        tx.update(changed)
    elif not services_naming({home.name}, tx.services, None):
        tx.remove(home)


def _used_in_epoch(home: VolumeHome, tables: ReadTables) -> int:
    """Return the epoch in which the volume is known to have been used.

    Only a task that has run proves use, because a node's report may predate a `volume rm`.
    """
    writers = [service for name in home.writers if (service := tables.services.by_name(name)) is not None]
    if not services_naming({home.name}, writers, None):
        return 0
    if home.used_in_epoch == home.epoch or all(
        node.id != home.node_id for node in tables.nodes.by("volume", home.name)
    ):
        return home.used_in_epoch
    tasks = (task for writer in writers for task in homes.mounting_in(home.name, writer, tables))
    ran_on_home = any(task.node_id == home.node_id and has_run(task) for task in tasks)
    return home.epoch if ran_on_home else home.used_in_epoch


def _joined_again(home: VolumeHome, tables: ReadTables) -> Node | None:
    same = [node for node in tables.nodes.by("volume", home.name) if node.description.hostname == home.hostname]
    return same[0] if len(same) == 1 else None


def _may_drop_volumes(old: Service, service: Service) -> bool:
    """Whether the service may have stopped using a volume. The previous spec's volumes are in use until the update
    ends.
    """
    mounts = [one.task.container.mounts for one in (old.spec, service.previous_spec) if one.task.container.mounts]
    has_other_mounts = any(one != service.spec.task.container.mounts for one in mounts)
    return has_other_mounts or old.implicit_volumes != service.implicit_volumes


def _is_unconfirmed(home: VolumeHome) -> bool:
    return home.used_in_epoch != home.epoch or home.lineage_node_id != home.node_id


def _volumes_of(node: Node) -> tuple[object, object]:
    return node.description.volumes, node.description.removed_volumes


class Homes(WatchLoop):
    """The control loop that maintains volume homes. Runs on the leader."""

    name = "homes"
    kinds = ("task", "node", "service", "volume_home")

    def __init__(self, store: Store, clock: Clock) -> None:
        super().__init__(store, clock)
        self._tasks: dict[str, None] = {}
        self._homes: dict[str, None] = {}
        self._services: dict[str, None] = {}

    def _begin(self) -> Iterator[None]:
        self._homes = {home.id: None for home in self._store.volume_homes}
        for service in self._store.services:
            self._touch_service(service)
            yield

    def _touch_replicas(self, service: Service) -> None:
        if service.shared_volumes or shared_volumes.of_replicas(service, self._store):
            self._services[service.id] = None

    def _touch_service(self, service: Service) -> None:
        self._touch_replicas(service)
        if written_alone(service):
            self._tasks |= {task.id: None for task in self._store.tasks.by("service", service.id)}

    def _touch_homes(self, index: str, key: str) -> None:
        self._homes |= {home.id: None for home in self._store.volume_homes.by(index, key)}

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            obj, old, removed = event.object, event.old, event.kind == StoreAction.KIND_REMOVE
            if isinstance(obj, Task) and all_mounts(obj):
                self._note_task(obj, removed)
            elif isinstance(obj, Node):
                self._note_node(obj, old, removed)
            elif isinstance(obj, Service) and removed:
                nodes = self._store.nodes
                self._homes |= {
                    home.id: None
                    for home in self._store.volume_homes
                    if nodes.get(home.node_id) is None or obj.spec.annotations.name in home.writers
                }
            elif isinstance(obj, Service):
                self._touch_service(obj)
                if isinstance(old, Service) and _may_drop_volumes(old, obj):
                    name = obj.spec.annotations.name
                    self._homes |= {home.id: None for home in self._store.volume_homes if name in home.writers}
            elif isinstance(obj, VolumeHome) and not removed and _is_unconfirmed(obj):
                self._homes[obj.id] = None

    def _note_task(self, task: Task, removed: bool) -> None:
        self._tasks[task.id] = None
        if (service := self._store.services.get(task.service_id)) is not None:
            self._touch_replicas(service)
        if has_run(task):
            node_homes = self._store.volume_homes.by("node", task.node_id)
            self._homes |= {home.id: None for home in node_homes if home.used_in_epoch != home.epoch}
        if removed or not _is_live(task):
            self._touch_homes("node", task.node_id)
            if service is not None and max_replicas(service.spec) <= 1:
                self._touch_service(service)
            else:
                self._tasks |= {one.id: None for one in self._store.tasks.by("slot", (task.service_id, task.slot))}

    def _note_node(self, node: Node, old: object, removed: bool) -> None:
        is_same = isinstance(old, Node) and _volumes_of(old) == _volumes_of(node)
        if removed or not is_same or (isinstance(old, Node) and old.status.state != node.status.state):
            self._touch_homes("node", node.id)
            for volume in node.description.volumes:
                self._touch_homes("name", volume.name)

    def _is_due(self) -> bool:
        return bool(self._services or self._tasks or self._homes)

    async def _reconcile(self) -> float:
        queues: list[tuple[dict[str, None], Callable[[Transaction, str], None]]] = [
            (self._tasks, follow_writer),
            (self._services, follow_replicas),
            (self._homes, tend),
        ]
        dirty, change = next(queue for queue in queues if queue[0])
        id = next(iter(dirty))
        del dirty[id]
        try:
            await self._store.update(lambda tx: change(tx, id))
        except (StoreError, FlotaError) as error:
            _log.warning("cannot commit", reason=str(error))
            dirty[id] = None
            return RETRY_DELAY
        return 0.0
