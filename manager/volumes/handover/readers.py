"""Handles tasks of global services that only read a volume. Pure.

Such tasks are not tied to the volume's home. They use a directory on their own node, and delay neither a move nor a
promotion. When the volume moves to or from their node, they still have the old directory mounted, so they are replaced.
"""

from collections.abc import Collection

from flota.manager.operations.updates.decision_log import MOVE
from flota.manager.orchestrator.model.tasks import with_desired_state
from flota.manager.store import ReadTables, Transaction
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_terminal
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def is_global_reader(task: Task | None, names: Collection[str], tables: ReadTables) -> bool:
    """Whether the task belongs to a global service, mounts one of these volumes, and can write to none of them."""
    service = tables.services.get(task.service_id) if task is not None else None
    if task is None or service is None or not service.spec.HasField("global"):
        return False
    mounts = [one for one in claims_of(task).volumes.mounts if expand(one.source, task, None) in names]
    return bool(mounts) and all(mount.read_only for mount in mounts)


def replace_readers(tx: Transaction, node_id: str, names: Collection[str], why: str, now: float) -> None:
    """Stop the global readers of these volumes on the node. The orchestrator creates their replacements."""
    for task in list(tx.tasks.by("node", node_id)):
        is_live = task.desired_state <= TaskState.TASK_STATE_COMPLETE and not is_terminal(task)
        if is_live and is_global_reader(task, names, tx):
            tx.update(with_desired_state(task, TaskState.TASK_STATE_SHUTDOWN, now, why, MOVE))
