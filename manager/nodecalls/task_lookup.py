"""Finds the task that a user names in the store, or explains why there is none.

flota/specs/services/task_names.py has the forms of names, and the order of preference.
"""

from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.store import ReadTables
from flota.rpc.auth.callers import current_caller
from flota.rpc.auth.rights import may_read_logs
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.specs.messages.wording import readable
from flota.specs.services.task_names import BadTaskName, Match, TaskResolver
from flota.specs.task_states import is_ready, is_running, short_name, task_name
from flota.stacks.hidden_output import stack_named_by, without_output
from flota.v1.objects_pb2 import Task


def resolver_of(tables: ReadTables) -> TaskResolver:
    """A resolver for all tasks of the swarm."""
    return TaskResolver(
        tables.tasks,
        tables.tasks.get,
        lambda name: tables.services.get(name) or tables.services.by_name(name),
        lambda service_id: tables.tasks.by("service", service_id),
        tables.nodes.get,
    )


def any_task(tables: ReadTables, wanted: str) -> Task:
    """The task named `wanted`, in any state. Raises InvalidArgument, NotFound."""
    if tasks := _resolve(tables, wanted).tasks:
        return tasks[0]
    raise NotFound.of("task", wanted)


def running_task(tables: ReadTables, wanted: str) -> Task:
    """The running task named `wanted`. Raises InvalidArgument, NotFound, FailedPrecondition."""
    match = _resolve(tables, wanted)
    if task := next(filter(is_running, match.tasks), None):
        return task
    if not match.tasks and not match.service:
        raise NotFound.of("service", wanted, f"no such task or service: {wanted}")
    if not match.tasks and match.slot:
        raise NotFound(f"service {match.service} has no task {wanted.removeprefix(f'{match.service}.')}")
    if not match.service:
        raise FailedPrecondition(f"task {task_name(match.tasks[0])} is not running: {_state(match.tasks[0])}")
    why = f": {_state(match.tasks[0])}" if match.tasks else ""
    message = f"{'task' if match.slot else 'service'} {wanted} has no running task{why}"
    # With the reason, the command line would add a second command.
    has_command = bool(match.tasks) and diagnostic_of_status(match.tasks[0].status).names_command
    reason = None if match.slot or has_command else Reason.NO_RUNNING_TASK
    raise FailedPrecondition(message, reason=reason, names={"name": wanted})


def ready_task(tables: ReadTables, wanted: str) -> Task:
    """Like `running_task`, but a service name resolves to a replica that receives the service's traffic."""
    match = _resolve(tables, wanted)
    if match.slot or not match.service:
        return running_task(tables, wanted)
    for task in match.tasks:
        if is_ready(task) and is_node_ready(tables.nodes.get(task.node_id)):
            return task
    raise FailedPrecondition(f"service {wanted} has no ready task: see flota service ps {shell_words(match.service)}")


def _resolve(tables: ReadTables, wanted: str) -> Match:
    try:
        return resolver_of(tables).resolve(wanted)
    except BadTaskName as error:
        raise InvalidArgument(str(error)) from None


def _state(task: Task) -> str:
    words = [f"it is {short_name(task.status.state).lower()}"]
    if error := task.status.error:
        # Redaction does not cover the errors of calls, and any user can cause this one.
        may_read = may_read_logs(current_caller(), stack_named_by(task) or "")
        words.append(readable(error if may_read else without_output(error)))
    return ", ".join(words)
