"""Which volumes and tasks of a node move together: a task needs all its volumes on one node. Pure."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from flota.manager.eligibility.eligibility import next_task
from flota.manager.homes.placement import homes
from flota.manager.store import ReadTables
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.services.replicas import replicas_of
from flota.specs.sort_keys import creation_order
from flota.specs.task_states import is_release, is_replica, is_terminal
from flota.specs.volumes.claims import all_mounts, claims_of
from flota.v1.objects_pb2 import Service, Task, VolumeHome
from flota.v1.types_pb2 import TaskState


@dataclass
class Group:
    """Volume homes on one node that must move together, and the tasks that use those volumes."""

    homes: list[VolumeHome]
    # The next task of each slot: its newest wanted task, or a hypothetical one from the spec, which has no id.
    future: list[Task] = field(default_factory=list)
    # Stored tasks that have not ended, on the homes' node or still without a node.
    tasks: list[Task] = field(default_factory=list)

    @property
    def names(self) -> list[str]:
        return sorted(home.name for home in self.homes)

    @property
    def node_id(self) -> str:
        return self.homes[0].node_id

    @property
    def placed(self) -> list[Task]:
        """The tasks that may have the volumes mounted."""
        return [task for task in self.tasks if task.status.state >= TaskState.TASK_STATE_ASSIGNED]


def group_of(home: VolumeHome, tables: ReadTables) -> Group:
    """Return the group that contains the home. The home need not be stored."""
    groups = groups_on(home.node_id, tables)
    return next((group for group in groups if any(one.id == home.id for one in group.homes)), Group([home]))


def groups_on(node_id: str, tables: ReadTables) -> list[Group]:
    """Partition the node's homes into groups that must move together."""
    here = sorted(tables.volume_homes.by("node", node_id), key=lambda home: home.id)
    by_home = {home.id: Group([home]) for home in here}
    for service in services_of(here, tables):
        for future, tasks in _slots(service, node_id, tables):
            ids = [home.id for task in (future, *tasks) for home in homes.homes_of(task, tables) if home.id in by_home]
            if not ids:
                continue
            group = by_home[ids[0]]
            for id in ids:
                if (other := by_home[id]) is not group:
                    group.homes += other.homes
                    group.future += other.future
                    group.tasks += other.tasks
                    by_home.update((home.id, group) for home in other.homes)
            group.future.append(future)
            group.tasks += tasks
    return [group for id, group in by_home.items() if group.homes[0].id == id]


def services_of(some: list[VolumeHome], tables: ReadTables) -> list[Service]:
    """The services that may mount these volumes."""
    found: dict[str, Service] = {}
    for home in some:
        writers = filter(None, map(tables.services.by_name, home.writers))
        found.update((service.id, service) for service in (*writers, *tables.services.by("volume", home.name)))
    # Also scan the node's tasks: the index lacks volume names with a slot template, and the mounts of earlier specs.
    for node_id in {home.node_id for home in some}:
        tasks = (task for task in tables.tasks.by("node", node_id) if all_mounts(task))
        services = (tables.services.get(task.service_id) for task in tasks if not is_terminal(task))
        found.update((service.id, service) for service in services if service is not None)
    return [found[id] for id in sorted(found)]


def _slots(service: Service, node_id: str, tables: ReadTables) -> Iterator[tuple[Task, list[Task]]]:
    replicas = replicas_of(service) if service.spec.HasField("replicated") else 1
    slots: dict[int, list[Task]] = {slot: [] for slot in range(1, max(replicas, 1) + 1)}
    for task in tables.tasks.by("service", service.id):
        # A canary or a command gets no replacement in its slot.
        if (not is_replica(task) and is_terminal(task)) or (is_release(task) and not claims_of(task).volumes):
            continue
        # A slot that was removed by scaling down keeps its volume.
        in_slot = slots.setdefault(task.slot, [])
        if not is_terminal(task) and task.node_id in ("", node_id):
            in_slot.append(task)
    for slot, tasks in sorted(slots.items()):
        tasks.sort(key=lambda task: (creation_order(task.meta), task.id))
        wanted = [task for task in tasks if runs_or_will_run(task)]
        yield wanted[-1] if wanted else next_task(service, slot), tasks
