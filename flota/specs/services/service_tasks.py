"""Compares a service's tasks with its spec. Shared by managers and clients.

Decides whether a task is outdated, and which slots have a terminated task that will not be replaced.
"""

from collections.abc import Collection

from flota.specs.messages.diagnostics import Diagnostic, quoting
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.specs.rollout.lifecycle import is_desired_to_run
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_replica
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import ConfigChange, ConfigReference, RestartPolicy, TaskState

# The `by` value in `Task.decisions` for a task that was shut down by `service stop`.
STOP = "stop"
# The job mode that corresponds to each mode of long-running services.
JOB_MODES = {"replicated": "replicated_job", "global": "global_job"}
_ENDED_BY_ITSELF = (TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)


def is_outdated(service: Service, task: Task, node: Node | None) -> bool:
    """Whether the task must be replaced to match the service's spec (SwarmKit's IsTaskDirty).

    These changes need no replacement: constraints or platforms that the task's node still satisfies, registry
    credentials (used only for pulls), and new configs at the same targets if the service updates them in place
    (`takes_configs`).
    """
    if task.spec_version == service.spec_version:
        return False
    if task.endpoint.spec != service.spec.endpoint:
        return True
    if service.spec.allow_from and not task.allow_from and not (node and node.description.enforces_policy):
        # The task's node cannot enforce `allow_from`, or the task is unassigned and might be placed on such a node.
        return True
    if service.spec.routes and len(task.networks) == len(task.spec.networks):
        # The reverse proxy cannot reach the task, which is attached only to the networks in its spec.
        return True
    if task.spec == service.spec.task:
        return False
    wanted = service.spec.task
    placement = wanted.placement
    if not task.node_id and task.spec.placement != placement:
        # The scheduler would place the task according to its old placement spec.
        return True
    if is_another(task.spec, wanted):
        return True
    # Imported lazily: the commands that list or scale services do not need it.
    from flota.specs.constraints import placement_selects

    return not (node is None or placement_selects(service.spec, node))


def takes_configs(service: Service, task: Task) -> bool:
    """Whether an otherwise up-to-date task needs its configs updated in place."""
    wanted, has = service.spec.task.container, task.spec.container
    return wanted.on_config_change != has.on_config_change or (
        wanted.on_config_change != ConfigChange.CONFIG_CHANGE_RESTART and wanted.configs != has.configs
    )


def is_another(old: TaskSpec, new: TaskSpec) -> bool:
    """Whether changing the spec from `old` to `new` replaces running tasks, ignoring constraints and platforms."""
    # The most common changes are recognized without copying the specs.
    if old.container.image != new.container.image or old.force_update != new.force_update:
        return True
    return comparable(old, new) != comparable(new, new)


def comparable(spec: TaskSpec, wanted: TaskSpec) -> TaskSpec:
    """Return a normalized copy of `spec` with only the fields whose change to `wanted` would replace tasks."""
    copy = TaskSpec()
    copy.CopyFrom(spec)
    copy.container.registry_auth = ""
    copy.container.ClearField("on_config_change")
    # Docker's client and flota's client encode these fields differently, with the same meaning.
    copy.resources.limits.SetInParent()
    copy.resources.reservations.SetInParent()
    for config in copy.container.configs:
        if config.file.name and not config.file.name.startswith("/"):
            config.file.name = f"/{config.file.name}"
    if wanted.container.on_config_change:
        files = sorted((reference.file for reference in copy.container.configs), key=lambda file: file.name)
        del copy.container.configs[:]
        copy.container.configs.extend(ConfigReference(file=file) for file in files)
    del copy.placement.constraints[:]
    del copy.placement.platforms[:]
    if copy.placement == type(copy.placement)():
        copy.ClearField("placement")
    return copy


def is_idle(service: Service) -> bool:
    """Whether no task should run, regardless of the mode: the service was stopped, or sleeps until a request comes."""
    return service.spec.stopped or is_asleep(service)


def is_asleep(service: Service) -> bool:
    """Whether the service was scaled to zero after receiving no requests for `sleep_after`."""
    return service.HasField("asleep_since") and not service.spec.stopped


def is_job(service: Service) -> bool:
    """Whether the service's tasks run to completion."""
    return has_job_mode(service.spec) or is_scheduled(service)


def has_job_mode(spec: ServiceSpec) -> bool:
    """Whether the mode is replicated-job or global-job."""
    return spec.WhichOneof("mode") in JOB_MODES.values()


def becomes_job(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a service turns into a job, which is the only change of mode that a stack's release may make."""
    return has_job_mode(new) and JOB_MODES.get(old.WhichOneof("mode") or "") == new.WhichOneof("mode")


def is_scheduled(service: Service) -> bool:
    """Whether only a schedule or `service run` starts the service's tasks.

    A service that is scheduled by swarm-cronjob's labels need not have a job mode.
    """
    return service.HasField("schedule_status")


def place_of(task: Task) -> int | str:
    """The slot, or the node of a global service's task."""
    return task.slot or task.node_id


def was_stopped_with_its_service(task: Task) -> bool:
    """Whether `service stop` ended this task."""
    return any(decision.by == STOP for decision in task.decisions)


def may_end(service: Service) -> bool:
    """Whether a task of the service that exits successfully is not restarted."""
    return is_job(service) or service.spec.task.restart.condition != RestartPolicy.CONDITION_ANY


def has_done_its_work(service: Service, task: Task) -> bool:
    """Whether the task exited successfully and needs no restart."""
    return task.status.state == TaskState.TASK_STATE_COMPLETE and may_end(service)


def ended_as_expected(service: Service, task: Task) -> bool:
    """Whether the task exited successfully and needs no restart.

    False if it replaced a long-running task, because it should then have kept running too.
    """
    return has_done_its_work(service, task) and not task.replaces_running


def given_up(service: Service, tasks: Collection[Task]) -> list[Task]:
    """Return the failed tasks that their restart policy does not restart. `tasks` must be all tasks of the service."""
    return [task for task in at_rest(service, tasks).values() if _will_not_restart(service, task)]


def _will_not_restart(service: Service, task: Task) -> bool:
    policy = task.spec.restart
    limited = policy.condition == RestartPolicy.CONDITION_NONE or policy.max_attempts > 0
    return limited and not has_done_its_work(service, task)


def at_rest(service: Service, tasks: Collection[Task]) -> dict[int | str, Task]:
    """Return the last task of each slot (or node) whose task terminated on its own and was not replaced.

    A replacement is created in the transaction that shuts down its predecessor. A terminated task without a replacement
    is therefore final: it is complete, or its restart policy is exhausted.
    """
    wanted = {place_of(task) for task in tasks if is_desired_to_run(task)}
    last: dict[int | str, Task] = {}
    for task in tasks:
        place = place_of(task)
        if place in wanted or task.desired_state == TaskState.TASK_STATE_REMOVE or not is_replica(task):
            continue
        if place not in last or task_order(task) > task_order(last[place]):
            last[place] = task
    return {
        place: task
        for place, task in last.items()
        if task.status.state in _ENDED_BY_ITSELF
        and task.job_iteration == service.job_status.iteration
        and not was_stopped_with_its_service(task)
        and not is_outdated(service, task, None)
    }


def task_order(task: Task) -> tuple[int, int, int]:
    """The sort key that puts the oldest task of a slot first."""
    return *slot_order(task), task.meta.version.index


def is_to_restart(task: Task) -> bool:
    """Whether the task replaces a terminated task and is waiting to start, whether or not it is prepared yet."""
    is_held = task.desired_state == TaskState.TASK_STATE_READY
    return is_held and task.restarts.attempts > 0 and not task.moves and not task.standby


def awaits_restart(task: Task) -> bool:
    """Whether the task replaces a terminated task, is prepared, and is waiting to start.

    The state READY means "prepared", not "healthy".
    """
    return is_to_restart(task) and task.status.state == TaskState.TASK_STATE_READY


def reason(task: Task) -> str:
    """Why a task has ended, in one line."""
    status = task.status
    text = status.error or status.message
    if not text and status.container.exit_code:
        text = f"exit code {status.container.exit_code}"
    return " ".join(text.split()) or "no reason given"


def quoting_task(text: str, task: Task) -> Diagnostic:
    """Return the record of a text that may quote the task's error."""
    return quoting(text, diagnostic_of_status(task.status))


def undoes_scaling(before: Service, after: Service) -> bool:
    """Whether a deploy returns to the replicas that the last one left, and replaces no task."""
    is_return = 0 < before.scaled_from == after.spec.replicated.replicas and not after.scaled_from
    return is_return and not is_another(before.spec.task, after.spec.task)
