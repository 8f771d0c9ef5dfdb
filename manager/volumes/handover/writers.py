"""Stops the tasks that use a group of volumes. Pure."""

from collections.abc import Sequence
from random import Random

from flota.manager.clocks.clock import timestamp
from flota.manager.operations.updates.decision_log import MOVE, short
from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.model.task_version import awaits_gate
from flota.manager.orchestrator.model.tasks import with_desired_state
from flota.manager.orchestrator.supervision.restart import schedule
from flota.manager.orchestrator.supervision.slots import new_replacement_task
from flota.manager.store import Transaction
from flota.manager.volumes.handover.groups import Group
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.task_states import is_one_off, is_release
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def replace_tasks(
    tx: Transaction, group: Group, why: str, now: float, rng: Random, failed: Sequence[Task] = ()
) -> None:
    """Stop the group's tasks and create their replacements. This does not count as a restart.

    The `failed` tasks have ended already. Their slots start afresh, even if their restart policy has given up.
    """
    world, afresh = World(tx, now, rng), {(task.service_id, task.slot) for task in failed}
    replaced_slots = {
        (task.service_id, task.slot) for task in group.tasks if runs_or_will_run(task) and not task.node_id
    }
    for task in (*filter(runs_or_will_run, group.placed), *failed):
        if task.desired_state < TaskState.TASK_STATE_SHUTDOWN:
            tx.update(with_desired_state(task, TaskState.TASK_STATE_SHUTDOWN, now, why, MOVE))
        service = tx.services.get(task.service_id)
        # The job orchestrator creates a job's replacement tasks itself.
        if service is None or task.HasField("job_iteration") or (task.service_id, task.slot) in replaced_slots:
            continue
        if is_one_off(task) or is_release(task) or awaits_gate(service, task, tx):
            continue
        replaced_slots.add((task.service_id, task.slot))
        successor = new_replacement_task(service, task, world, f"replaces {short(task.id)}: {why}", MOVE)
        schedule(successor, task, now)
        if (task.service_id, task.slot) in afresh:
            successor.restarts.Clear()
            successor.not_before.CopyFrom(timestamp(now))
        tx.create(successor)
