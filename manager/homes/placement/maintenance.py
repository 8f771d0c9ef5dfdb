"""Keeps a maintenance task (`flota run --volumes SERVICE.SLOT`) and the writers of its storage apart. Pure.

From its creation to its end, a maintenance task keeps new writers from getting a node. It gets its own node only when
the earlier writers have ended. Every task passes through the scheduler, so this rule holds for restarts, updates,
scaling and moves alike. orchestrator/modes/maintenance.py stops the slot's earlier tasks.
"""

from flota.manager.homes.placement.homes import own_home
from flota.manager.store import ReadTables
from flota.manager.store.schema import ANY_MAINTENANCE
from flota.specs.rollout.lifecycle import is_desired_to_run, is_down, occupies_node
from flota.specs.rollout.monitoring import stopped_at
from flota.specs.rollout.slots import name_of
from flota.specs.services.service_tasks import place_of
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_maintenance, is_replica, is_terminal, template_slot
from flota.specs.volumes.claims import all_mounts, claims_of
from flota.v1.objects_pb2 import Node, Task, VolumeHome


def written_sources(task: Task, node: Node | None) -> list[str]:
    """Return the names of the volumes and the host paths in which the task can leave data."""
    return [expand(claim.source, task, node) for claim in claims_of(task).written]


def slot_of(run: Task) -> int | str:
    """Return the slot that a maintenance task works on. For a global service, this is the node's id."""
    return template_slot(run) or run.node_id


def is_in_slot(run: Task, task: Task) -> bool:
    """Whether `task` is a replica in the slot that the maintenance task `run` works on."""
    return task.service_id == run.service_id and is_replica(task) and place_of(task) == slot_of(run)


def conflicts(run: Task, task: Task, tables: ReadTables) -> bool:
    """Whether `task` must not run beside the maintenance task `run`."""
    if task.id == run.id:
        return False
    written = written_sources(task, tables.nodes.get(run.node_id))
    if is_in_slot(run, task):
        return bool(written)
    # A task without a node follows a slot's volume. Each node has its own volume for a global service.
    may_be_there = task.node_id == run.node_id if task.node_id else bool(template_slot(run))
    return may_be_there and any(name in run.one_off.sole_volumes for name in written)


def unfinished(tables: ReadTables) -> list[Task]:
    """Return the maintenance tasks that have not ended, except those that were given up with their node."""
    runs = tables.tasks.by("maintenance", ANY_MAINTENANCE)
    return [run for run in runs if not _is_unreachable(run, tables) or keeps_slot(run, tables)]


def keeps_slot(run: Task, tables: ReadTables) -> bool:
    """Whether a maintenance task was not told to stop, and its node is still the home of its volumes."""
    return is_desired_to_run(run) and moved_home(run, tables) is None


def moved_home(run: Task, tables: ReadTables) -> VolumeHome | None:
    """Return the home of a volume that has left the maintenance task's node, as in a failover."""
    found = (own_home(name, run.service_annotations.name, tables) for name in run.one_off.sole_volumes)
    return next((home for home in found if home is not None and home.node_id != run.node_id), None)


def holder_of(task: Task, tables: ReadTables) -> Task | None:
    """Return the maintenance task that keeps `task` from getting a node."""
    return next((run for run in unfinished(tables) if conflicts(run, task, tables)), None)


def writers(run: Task, tables: ReadTables) -> list[Task]:
    """Return the tasks on reachable nodes that have to end before the maintenance task `run` can start."""
    nearby = (*tables.tasks.by("slot", (run.service_id, slot_of(run))), *tables.tasks.by("node", run.node_id))
    placed = {task.id: task for task in nearby if occupies_node(task) and not _is_unreachable(task, tables)}
    return [task for task in placed.values() if conflicts(run, task, tables)]


def why_waits(task: Task, tables: ReadTables) -> str:
    """Return why the task gets no node yet because of maintenance, or an empty string."""
    if not all_mounts(task):
        return ""
    if is_maintenance(task):
        others = writers(task, tables)
        return f"{name_of(others[0], tables.nodes.get(others[0].node_id))} has yet to stop" if others else ""
    run = holder_of(task, tables)
    return "" if run is None else f"waits for {name_of(run)}, which has {storage_name(run, tables)}"


def held_until(task: Task, tables: ReadTables, now: float) -> float:
    """Return the latest Unix time at which the task's slot was under maintenance, or 0."""
    runs = (run for run in tables.tasks.by("maintenance", task.service_id) if is_in_slot(run, task))
    return max((stopped_at(run) if is_terminal(run) else now for run in runs), default=0.0)


def storage_name(run: Task, tables: ReadTables) -> str:
    """Name the storage of a maintenance task for a message, such as `volume db-2`."""
    source = (run.one_off.sole_volumes or written_sources(run, tables.nodes.get(run.node_id)))[0]
    return f"{'bind source' if source.startswith('/') else 'volume'} {source}"


def _is_unreachable(task: Task, tables: ReadTables) -> bool:
    node = tables.nodes.get(task.node_id)
    return node is None or is_down(node)
