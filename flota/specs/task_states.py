"""The meaning and order of task states (SwarmKit's design/task_model.md).

States are a Lamport-like order: a task only moves to a larger state. Managers move a task up to ASSIGNED and own its
desired state; from there its worker moves it.
"""

from collections.abc import Collection, Iterable

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeAvailability, NodeState, TaskState

# protobuf finds an enum's values through `__getattr__`, which is many times slower than a plain attribute. The control
# loops compare these states for every task on every pass.
for _enum in (TaskState, NodeState, NodeAvailability):
    for _name, _value in _enum.items():
        setattr(_enum, _name, _value)

# Slot numbers above those of replicas (specs/limits.py). The release command has RELEASE_SLOT, and canary n has
# CANARY_SLOTS + n.
RELEASE_SLOT, CANARY_SLOTS = 2_000_000, 3_000_000
# The base slot numbers of the tasks of `flota run` and `flota debug`.
RUN_SLOTS, DEBUG_SLOTS = 2_100_000, 2_200_000
_NAMED_SLOTS = ((CANARY_SLOTS, "canary"), (DEBUG_SLOTS, "debug"), (RUN_SLOTS, "run"))

type TaskKind = Task.Kind.ValueType
REPLICAS = frozenset({Task.KIND_REPLICA})
# The tasks that a user requests with `flota run` or `flota debug`.
ONE_OFFS = frozenset({Task.KIND_RUN, Task.KIND_DEBUG})
# The tasks that the orchestrator creates from a service's spec. Only these show how the service is doing.
ORCHESTRATED = frozenset({Task.KIND_REPLICA, Task.KIND_RELEASE_COMMAND, Task.KIND_CANARY})


def kind_of_slot(slot: int) -> TaskKind:
    """The kind of a service's tasks in a slot."""
    if slot < RELEASE_SLOT:
        return Task.KIND_REPLICA
    if slot > CANARY_SLOTS:
        return Task.KIND_CANARY
    if slot > DEBUG_SLOTS:
        return Task.KIND_DEBUG
    return Task.KIND_RUN if slot > RUN_SLOTS else Task.KIND_RELEASE_COMMAND


def kind_of(task: Task) -> TaskKind:
    """The task's kind. For a task of an older release it is derived from the slot."""
    return task.kind or (Task.KIND_NETWORK_ATTACHMENT if task.attachment_of else kind_of_slot(task.slot))


def of_kinds(tasks: Iterable[Task], kinds: Collection[TaskKind]) -> list[Task]:
    """The tasks that have one of these kinds."""
    return [task for task in tasks if kind_of(task) in kinds]


def is_release(task: Task) -> bool:
    """True when the task runs its service's release command."""
    return kind_of(task) == Task.KIND_RELEASE_COMMAND


def is_canary(task: Task) -> bool:
    """True when the task tries a new version beside the replicas."""
    return kind_of(task) == Task.KIND_CANARY


def is_one_off(task: Task) -> bool:
    """True when a user has asked for the task with `flota run` or `flota debug`."""
    return kind_of(task) in ONE_OFFS


def is_maintenance(task: Task) -> bool:
    """True when the task works on the storage of one slot, as in `flota run --volumes SERVICE.SLOT`."""
    return task.slot > RUN_SLOTS and task.one_off.HasField("replica_slot")


def template_slot(task: Task) -> int:
    """The slot for which the task's templates are expanded: its own, or the one that a maintenance task works on."""
    return task.one_off.replica_slot if is_maintenance(task) else task.slot


def is_replica(task: Task) -> bool:
    """True for a replica, and for a network attachment, which gets DNS names and traffic as a replica does."""
    return kind_of(task) in (Task.KIND_REPLICA, Task.KIND_NETWORK_ATTACHMENT)


def slot_name(slot: int) -> str:
    """Return a slot's display name: `3`, `release`, `run-1` or `canary-1`; empty for the tasks of global services."""
    if slot < RELEASE_SLOT:
        return str(slot or "")
    return next((f"{word}-{slot - first}" for first, word in _NAMED_SLOTS if slot > first), "release")


def is_terminal(task: Task) -> bool:
    """True when the task has stopped, in whatever way, and will never run again."""
    return task.status.state > TaskState.TASK_STATE_RUNNING


def is_wanted(task: Task) -> bool:
    """True when the task's desired state is RUNNING, or READY to run later."""
    return task.desired_state <= TaskState.TASK_STATE_RUNNING


def is_unhealthy(task: Task) -> bool:
    """Whether the task's health check fails, whichever action follows from that."""
    return task.status.container.unhealthy or task.status.unready


def is_ready(task: Task) -> bool:
    """Whether the task receives traffic for its service's name.

    A task is not ready if it is unhealthy, on trial, or ordered to stop, even before its worker sends the signal. The
    desired state COMPLETE, which a job's task has from the start, is not an order to stop.
    """
    runs = task.status.state == TaskState.TASK_STATE_RUNNING and not is_unhealthy(task)
    return runs and task.desired_state <= TaskState.TASK_STATE_COMPLETE and not task.on_trial


def is_running(task: Task) -> bool:
    """Whether the task's program was starting or running when its node last reported, healthy or not."""
    return TaskState.TASK_STATE_STARTING <= task.status.state <= TaskState.TASK_STATE_RUNNING


def has_run(task: Task) -> bool:
    """Whether the task's program is known to have been started."""
    return task.status.state == TaskState.TASK_STATE_RUNNING or bool(task.status.container.container_id)


def is_sent_as_set_aside(task: Task) -> bool:
    """For a worker: whether the managers presume the task lost, so that a replacement may be running."""
    return task.HasField("set_aside") and not task.set_aside.only_asks


def is_presumed_lost(task: Task) -> bool:
    """True when the task is unwanted only because its node became unreachable: its worker is not told to stop it."""
    return task.desired_state == TaskState.TASK_STATE_SHUTDOWN and task.HasField("set_aside")


def may_advance(old: TaskState.ValueType, new: TaskState.ValueType) -> bool:
    """True when the state `new` comes after the state `old`."""
    return new > old


def short_name(state: TaskState.ValueType) -> str:
    """Return the state's name without its prefix, such as "RUNNING"."""
    return TaskState.Name(state).removeprefix("TASK_STATE_")


def task_name(task: Task) -> str:
    """`service.slot.taskid`, or `service.nodeid.taskid` for tasks of global services (SwarmKit's api/naming).

    For a standalone container, return its name, or else its id.
    """
    if not task.service_id:
        return task.service_annotations.name or task.id
    place = slot_name(task.slot) or task.node_id
    return f"{task.service_annotations.name}.{place}.{task.id}"
