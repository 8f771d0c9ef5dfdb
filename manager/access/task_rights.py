"""Authorizes access to a task by `exec`, `run`, `debug`, `cp` or `forward`.

Operators may access the tasks of their stacks that have no privileged settings (privileged_settings.py). The task's
spec is checked rather than the service's, because an older task keeps the settings that it was created with.
"""

from flota.manager.access.permissions import acting_for, check_stack, is_admin, needs_role, stack_of
from flota.manager.access.privileged_settings import holds
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.specs.task_states import task_name
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec


def check_own_task(tx: Transaction, caller: Caller, task: Task) -> None:
    """Raise PermissionDenied unless the caller may change the task's stack."""
    service = tx.services.get(task.service_id)
    annotations = service.spec.annotations if service is not None else task.service_annotations
    check_stack(caller, stack_of(annotations), f"the task {task_name(task)}")


def check_entry(tx: Transaction, caller: Caller, task: Task, command: str) -> None:
    """Raise PermissionDenied unless the caller may access the task. `command` names the command for the error."""
    if is_admin(caller):
        return
    check_own_task(tx, caller, task)
    spec = ServiceSpec(annotations=task.service_annotations, task=task.spec)
    if hold := next(holds(tx, acting_for(caller, stack_of(spec.annotations)), spec), ""):
        raise needs_role(caller, f"this task of {spec.annotations.name} has {hold.rstrip(',')}, so {command}")
    if task.one_off.target_id:
        # A debug task reaches its target's mounts and devices through /proc.
        target = tx.tasks.get(task.one_off.target_id)
        if target is None:
            raise needs_role(caller, f"the task that {task_name(task)} debugs is gone, so {command}")
        check_entry(tx, caller, target, command)
