"""Decides whether a service's current version may become the target of a rollback.

`update_status` describes only the last change, and a stop or a scale to zero clears it. `Service.standing` therefore
carries the result from one change of the spec to the next.
"""

from flota.manager.store import ReadTables, Transaction, tasks_of
from flota.specs.rollout import updates
from flota.specs.rollout.monitoring import Result, monitor, ran_for
from flota.specs.rollout.status import is_about
from flota.specs.services.replicas import max_replicas
from flota.specs.services.service_tasks import ended_as_expected, is_another, is_job, is_outdated
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def standing_of(tables: ReadTables, service: Service) -> Service.Standing.ValueType:
    """Return what is known about the service's current version."""
    is_retried = updates.is_unfinished(service) and service.update_status.HasField("retried_at")
    if is_retried or (updates.has_failed(service) and not updates.awaits_user(service)):
        return Service.STANDING_FAILED
    if updates.is_unfinished(service) or service.gate.stage:
        return service.standing or Service.STANDING_UNPROVEN
    if updates.is_rolling_back(service):
        return service.standing
    if service.update_status.state or is_job(service):
        return Service.STANDING_PROVEN
    if service.standing == Service.STANDING_UNPROVEN and _has_run(tables, service):
        return Service.STANDING_PROVEN
    return service.standing


def is_proven(tables: ReadTables, service: Service) -> bool:
    """Whether a later rollback may return to the service's current version."""
    return standing_of(tables, service) == Service.STANDING_PROVEN


def has_failed_in_replicas(tables: ReadTables, service: Service, now: float) -> bool:
    """Whether the version has failed beyond its gate. A rollback to one that failed there meets the gate again."""
    standing = standing_of(tables, service)
    if service.gate.stage or is_job(service):
        return False
    if standing != Service.STANDING_PROVEN:
        return standing == Service.STANDING_FAILED or Result.FAILED in _results(tables, service, now, strict=True)
    if service.update_status.state or _has_run(tables, service):
        return False
    # No update judges a first version. It may crash until its database is up, so one task that has passed is enough.
    results = _results(tables, service, now, strict=False)
    return Result.FAILED in results and Result.PASSED not in results


def has_passed_replica(tables: ReadTables, service: Service, now: float) -> bool:
    """Whether a stored replica of the current version has passed the monitor time."""
    return Result.PASSED in _results(tables, service, now, strict=False)


def may_be_restored(tables: ReadTables, service: Service, now: float) -> bool:
    """Whether a second rollback may undo the rollback of the current version, as in Swarm."""
    is_halted = service.gate.stage or (updates.is_paused(service) and not updates.is_rolling_back(service))
    return not is_halted and not has_failed_in_replicas(tables, service, now)


def _results(tables: ReadTables, service: Service, now: float, *, strict: bool) -> set[Result]:
    """Return what the stored replicas of the current version have shown."""
    period = updates.monitor_of(service.spec.update)
    results = set()
    for task in tasks_of(tables, service.id, REPLICAS):
        if is_outdated(service, task, None):
            continue
        result = monitor(task, period, now, strict=strict).result
        was_stopped_late = result is Result.UNKNOWN and (ran_for(task) or 0.0) > period
        results.add(Result.PASSED if was_stopped_late or ended_as_expected(service, task) else result)
    return results


def _has_run(tables: ReadTables, service: Service) -> bool:
    """Whether the version's tasks have passed the monitor time without an update, as after a start."""
    rollout = tables.rollouts.get(service.id)
    return (
        rollout is not None and is_about(rollout, service) and rollout.HasField("succeeded_at") and rollout.desired > 0
    )


def carry_standing(tx: Transaction, changed: Service, stored: Service) -> None:
    """Set the standing of `changed`, which is `stored` with the spec of an update."""
    changed.standing = standing_of(tx, stored)
    if _differ(stored.spec, changed.spec):
        # Edits of a service that runs nothing can be undone one by one.
        is_tried = asks_for_tasks(changed.spec) and bool(tx.tasks.by("service", stored.id))
        if is_tried or changed.standing:
            changed.standing = Service.STANDING_UNPROVEN
    elif is_first_run(stored, changed.spec):
        changed.standing = changed.standing or Service.STANDING_UNPROVEN


def is_first_run(stored: Service, spec: ServiceSpec) -> bool:
    """Whether `spec` starts a service whose version was set while it was stopped or scaled to zero."""
    is_untried = stored.HasField("previous_spec") and not stored.update_status.state and not is_job(stored)
    starts = asks_for_tasks(spec) and not asks_for_tasks(stored.spec)
    return starts and is_untried and _differ(stored.previous_spec, stored.spec)


def asks_for_tasks(spec: ServiceSpec) -> bool:
    """Whether the service is neither stopped nor scaled to zero."""
    return not spec.stopped and max_replicas(spec) > 0


def _differ(old: ServiceSpec, new: ServiceSpec) -> bool:
    return is_another(old.task, new.task) or old.endpoint != new.endpoint
