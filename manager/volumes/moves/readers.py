"""Tasks of global services that only read a volume. Pure.

They follow no home, so each node has a directory for them, and they hold up neither a move nor a promotion. Where the
volume has come or gone they still have the former directory mounted, and are replaced.
"""

from collections.abc import Collection

from flota.manager.orchestrator.decision_log import MOVE
from flota.manager.orchestrator.tasks import wanted
from flota.manager.store import ReadTables, Transaction
from flota.specs.services.task_templates import expand
from flota.specs.volumes.writers import lasting_volumes
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_terminal
from flota.v1.types_pb2 import TaskState


def is_global_reader(task: Task | None, names: Collection[str], tables: ReadTables) -> bool:
    """Whether it is of a global service, mounts one of these volumes, and can write to none of them."""
    service = tables.services.get(task.service_id) if task is not None else None
    if task is None or service is None or not service.spec.HasField("global"):
        return False
    mounts = [one for one in lasting_volumes(task.spec.container.mounts) if expand(one.source, task, None) in names]
    return bool(mounts) and all(mount.read_only for mount in mounts)


def replace_readers(tx: Transaction, node_id: str, names: Collection[str], why: str, now: float) -> None:
    """Stop them on that node; the orchestrator makes their successors."""
    for task in list(tx.tasks.by("node", node_id)):
        is_live = task.desired_state <= TaskState.TASK_STATE_COMPLETE and not is_terminal(task)
        if is_live and is_global_reader(task, names, tx):
            tx.update(wanted(task, TaskState.TASK_STATE_SHUTDOWN, now, why, MOVE))
