"""Decides which release commands and jobs run again, because a recovery has restored older data. Pure.

The swarm is backed up after each deploy, and a database perhaps once a day. Without a rerun, a recovery would start
today's version on data that lacks today's migration.
"""

from collections.abc import Callable, Collection, Iterable

from flota.specs.access.ownership import STACK
from flota.specs.services.hooks import has_release_task
from flota.specs.services.service_tasks import is_job, is_scheduled, may_end
from flota.specs.task_states import is_release, is_replica
from flota.v1.objects_pb2 import Service, Task
from flota.v1.recovery_pb2 import LostVolume, Recovery, Rerun
from flota.v1.stack_pb2 import Stack
from flota.v1.types_pb2 import Dependency, RestartPolicy, TaskState


def awaited_jobs(service: Service) -> list[str]:
    """The names of the services that `service` awaits with `service_completed_successfully`."""
    return [one.service for one in service.spec.depends_on if one.condition == Dependency.CONDITION_COMPLETED]


def is_awaited_job(service: Service, services: Iterable[Service]) -> bool:
    """Whether the service runs to completion, without a schedule, and another one waits for that."""
    if not may_end(service) or is_scheduled(service) or service.spec.stopped:
        return False
    return any(service.spec.annotations.name in awaited_jobs(other) for other in services)


def is_at_most_once(job: Service, stacks: Iterable[Stack]) -> bool:
    """Whether the user has given the job the restart condition `none`.

    A one-shot service of a Compose file also has that condition by default, so there the file must set it. Only the
    leader's deploys record that. Without a record, the condition counts as given.
    """
    annotations = job.spec.annotations
    stack = next((one for one in stacks if one.name == annotations.labels.get(STACK)), None)
    is_explicit = stack is None or not stack.run_id or annotations.name in stack.explicit_restarts
    return is_explicit and job.spec.task.restart.condition == RestartPolicy.CONDITION_NONE


def may_run_again(service: Service, services: Iterable[Service], stacks: Iterable[Stack]) -> bool:
    """Whether a recovery may repeat the job, or else the service's release command."""
    return not (is_awaited_job(service, services) and is_at_most_once(service, stacks))


def last_success(service: Service, tasks: Iterable[Task], services: Iterable[Service]) -> int:
    """When the awaited job, or else the release command, last succeeded, in nanoseconds. 0 if it never did.

    `tasks` are those of `service`.
    """
    completed = (one for one in tasks if one.status.state == TaskState.TASK_STATE_COMPLETE)
    if is_awaited_job(service, services):
        iteration = service.job_status.iteration.index
        return max(
            (_end(one) for one in completed if is_replica(one) and one.job_iteration.index == iteration), default=0
        )
    if not has_release_task(service.spec):
        return 0
    # Later attempts may have pushed the success out of the task history.
    return max(map(_end, filter(is_release, completed)), default=service.gate.since.ToNanoseconds())


def _end(task: Task) -> int:
    return max(task.status.timestamp.ToNanoseconds(), task.status.applied_at.ToNanoseconds())


def reachable_volumes(service: Service, services: Iterable[Service], recovery: Recovery) -> list[LostVolume]:
    """The volumes of the service, and of all services on its networks."""
    networks = {one.target for one in service.spec.task.networks}
    ids = {other.id for other in services if any(one.target in networks for one in other.spec.task.networks)}
    return [one for one in recovery.volumes if not (ids | {service.id}).isdisjoint(one.service_ids)]


def awaited_volumes(
    service: Service,
    tasks_of: Callable[[str], Iterable[Task]],
    services: Collection[Service],
    stacks: Collection[Stack],
    recovery: Recovery,
) -> list[LostVolume]:
    """The volumes whose age decides whether the service, or a job that it awaits, has a rerun."""
    names = {service.spec.annotations.name, *awaited_jobs(service)}
    return [
        volume
        for one in services
        if one.spec.annotations.name in names
        and not recovery.drill
        and may_run_again(one, services, stacks)
        and (is_pending(one) or last_success(one, tasks_of(one.id), services))
        for volume in reachable_volumes(one, services, recovery)
    ]


def outdated_volumes(
    service: Service, tasks: Iterable[Task], services: Collection[Service], recovery: Recovery
) -> list[LostVolume]:
    """The reachable volumes whose restored data is older than the service's `last_success`."""
    succeeded = last_success(service, tasks, services)

    def is_older(volume: LostVolume) -> bool:
        if volume.source == LostVolume.SOURCE_COPY:
            return volume.synced_at.ToNanoseconds() < succeeded
        return volume.HasField("taken_at") and volume.taken_at.ToNanoseconds() < succeeded

    return list(filter(is_older, reachable_volumes(service, services, recovery))) if succeeded else []


def run_of(job: Service) -> int:
    """The number that changes when a user runs the job anew."""
    return job.job_status.iteration.index if is_job(job) else job.spec_version.index


def rerun_of(service: Service) -> Rerun | None:
    """The service's unfinished or failed rerun. A run that a user has begun since takes its place."""
    rerun = service.rerun
    is_replaced = rerun.HasField("job_run") and rerun.job_run != run_of(service)
    return rerun if service.HasField("rerun") and not is_replaced else None


def is_pending(service: Service) -> bool:
    """Whether the service has a rerun that has not ended."""
    return (rerun := rerun_of(service)) is not None and not rerun.failure
