"""Checks a request for a maintenance task (`flota run --volumes SERVICE.SLOT`), and ties the task to its slot.

The task may be created while its slot still has a task that does not serve. orchestrator/modes/maintenance.py stops
that one, and homes/placement/maintenance.py keeps the two apart.
"""

import re
from contextlib import suppress

from flota.manager.homes.placement import homes, maintenance
from flota.manager.operations.lookup import find
from flota.manager.orchestrator.model.tasks import is_active
from flota.manager.store import ReadTables, Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.limits import MAX_TASKS
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, offer
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import Phase, classify, is_desired_to_run, is_down, was_assigned
from flota.specs.rollout.monitoring import is_expected_to_crash
from flota.specs.rollout.slots import is_global, name_of
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_idle, is_job, task_order
from flota.specs.services.task_names import splits_of
from flota.specs.services.task_templates import example_task, expand, slice_ends_in
from flota.specs.task_states import is_one_off, is_terminal
from flota.specs.volumes.claims import all_mounts, claims_of, keeps_writes
from flota.specs.volumes.writers import is_only_writer, written_alone
from flota.v1.objects_pb2 import Node, Service, Task, VolumeMove
from flota.v1.types_pb2 import Mount


def find_service(tables: ReadTables, reference: str) -> tuple[Service, str]:
    """Return the service and the slot that SERVICE[.SLOT] names. A service's whole name wins. Raises as `find`."""
    try:
        return find(tables.services, "service", reference), ""
    except NotFound:
        for name, slot in splits_of(reference):
            if not slot:
                continue
            with suppress(NotFound):
                return find(tables.services, "service", name), slot
        raise


def tie_to_slot(tx: Transaction, service: Service, task: Task, slot: str, now: float) -> None:
    """Turn a new run task into the slot's maintenance task.

    Raises InvalidArgument, NotFound, FailedPrecondition.
    """
    name = service.spec.annotations.name
    if is_job(service):
        raise InvalidArgument(f"service {name} is a job, whose slots do not last: leave out .{slot}")
    if not claims_of(task).written:
        raise InvalidArgument(f"service {name} writes to no named volume or bind mount: leave out .{slot}")
    _check_own_storage(service, slot)
    if is_global(service):
        task.one_off.replica_slot = 0
        node = _node_of_global_slot(tx, service, slot)
    else:
        task.one_off.replica_slot = _slot_number(tx, service, slot)
        node = _node_of_slot(tx, service, task.one_off.replica_slot)
    task.node_id = node.id
    task.slice_ends = slice_ends_in(service, task.one_off.replica_slot, node.id)
    # The scheduler keeps the slot's resources for its next task. A full node has no room for them twice.
    task.spec.resources.ClearField("reservations")
    sole = (mount for mount in all_mounts(task) if _is_sole_volume(service, mount))
    task.one_off.sole_volumes.extend(expand(mount.source, task, node) for mount in sole)
    _check_node(tx, task, node)
    _check_other_runs(tx, task)
    for writer in maintenance.writers(task, tx):
        if writer.service_id != service.id or not is_idle(service):
            _check_writer(tx, task, writer, now)


def stop_first(service: str) -> Diagnostic:
    """Return the remedy for a run that a service's own tasks are in the way of."""
    return "first " + offer(f"flota service stop {shell_words(service)}", "run `{}`")


def _check_own_storage(service: Service, slot: str) -> None:
    """Refuse while other replicas may write to all of the slot's storage."""
    mounts = claims_of(service).written.mounts
    if is_global(service) or is_idle(service) or any(is_only_writer(service.spec, mount) for mount in mounts):
        return
    name = service.spec.annotations.name
    raise FailedPrecondition(
        f"the replicas of service {name} share {mounts[0].source}: "
        + stop_first(name)
        + f", or leave out .{slot} to run beside them"
    )


def _is_sole_volume(service: Service, mount: Mount) -> bool:
    is_volume = mount.type == Mount.TYPE_VOLUME and keeps_writes(mount)
    return is_volume and (is_global(service) or is_only_writer(service.spec, mount))


def _slot_number(tables: ReadTables, service: Service, slot: str) -> int:
    """Return the number of a slot that exists, or that has kept its volume after a scale-down."""
    name, replicas = service.spec.annotations.name, replicas_of(service)
    number = int(slot) if re.fullmatch("[0-9]{1,7}", slot) else 0
    if not 0 < number <= MAX_TASKS:
        raise InvalidArgument.of("slot", slot, f"a replica's number is needed, as in {name}.1")
    example = example_task(service, number)
    volumes = (expand(one.source, example, None) for one in written_alone(service) if one.is_per_slot)
    has_volume = any(homes.own_home(volume, name, tables) is not None for volume in volumes)
    if not tables.tasks.by("slot", (service.id, number)) and not has_volume and number > max(replicas, 1):
        raise NotFound(f"service {name} has no slot {number}: see flota service ps {shell_words(name)}")
    return number


def _node_of_global_slot(tables: ReadTables, service: Service, slot: str) -> Node:
    name = service.spec.annotations.name
    try:
        node = find(tables.nodes, "node", slot)
    except NotFound:
        raise NotFound(f"no such node: {slot}; name a task of the global service {name} as {name}.NODE") from None
    if not tables.tasks.by("slot", (service.id, node.id)):
        raise NotFound(
            f"service {name} has no task on node {node_name(node)}: see flota service ps {shell_words(name)}"
        )
    return node


def _node_of_slot(tables: ReadTables, service: Service, number: int) -> Node:
    """Return the node that has the slot's data. If its storage binds it to no node, return that of its last task."""
    example, name = example_task(service, number), service.spec.annotations.name
    tasks = sorted(tables.tasks.by("slot", (service.id, number)), key=task_order, reverse=True)
    used = [task.node_id if was_assigned(task) and task.node_id else task.former_node_id for task in tasks]
    bound = [home.node_id for home in homes.homes_of(example, tables) if name in home.writers]
    bound = bound or [id for binding in homes.bindings(example, tables) for id in binding.node_ids]
    candidates = [id for id in used if id and (id in bound or not bound)] + bound
    if not candidates:
        raise FailedPrecondition(
            f"task {name}.{number} has had no node yet: see flota service explain {shell_words(name)}"
        )
    if (node := tables.nodes.get(candidates[0])) is None:
        raise FailedPrecondition(
            f"the node of task {name}.{number} was removed: see flota service explain {shell_words(name)}"
        )
    return node


def _check_node(tables: ReadTables, run: Task, node: Node) -> None:
    name, storage = node_name(node), maintenance.storage_name(run, tables)
    if is_down(node):
        raise FailedPrecondition(f"node {name}, which has {storage}, is down")
    for home in homes.homes_of(run, tables):
        # A move that is still copying waits for the task. A later phase would take the wait for a failed start.
        if home.restore.active or home.move.phase in (VolumeMove.PHASE_STOPPING, VolumeMove.PHASE_ARRIVED):
            raise FailedPrecondition(f"volume {home.name} is being moved or restored: try again when that has finished")
    if not is_active(node):
        remedy = f"flota node update --availability active {shell_words(name)}"
        raise FailedPrecondition(f"node {name}, which has {storage}, takes no tasks: first run `{remedy}`")


def _check_other_runs(tables: ReadTables, run: Task) -> None:
    """Refuse while another one-off task has the storage, even one that has no node yet."""
    own = (task for task in tables.tasks.by("service", run.service_id) if is_one_off(task) and not is_terminal(task))
    others = [task for task in own if not task.one_off.HasField("replica_slot")] + maintenance.unfinished(tables)
    for other in others:
        is_same_slot = other.service_id == run.service_id and maintenance.slot_of(other) == maintenance.slot_of(run)
        if is_same_slot or maintenance.conflicts(run, other, tables):
            raise FailedPrecondition(
                f"{maintenance.storage_name(run, tables)} has one writer at a time: wait for the end of "
                f"{name_of(other)}, or run `flota task kill {shell_words(other.id)}`"
            )


def _check_writer(tables: ReadTables, run: Task, writer: Task, now: float) -> None:
    """Refuse unless the writer is stopping, or is the slot's own task and does not serve."""
    if not is_desired_to_run(writer):
        return
    node = tables.nodes.get(writer.node_id)
    name, storage = name_of(writer, node), maintenance.storage_name(run, tables)
    stop = stop_first(writer.service_annotations.name)
    if not maintenance.is_in_slot(run, writer):
        raise FailedPrecondition(f"{name} writes to {storage} too: " + stop)
    history = tables.tasks.by("slot", (run.service_id, maintenance.slot_of(run)))
    if classify(writer, node) in (Phase.READY, Phase.ON_TRIAL) and not is_expected_to_crash(writer, history, now):
        exec_command = f"flota exec {shell_words(name.removeprefix('task '))} COMMAND"
        raise FailedPrecondition(f"{name} is running and writes to {storage}: use `{exec_command}`, or " + stop)
