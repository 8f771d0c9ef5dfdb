"""Turns one-shot services into jobs. Pure.

A service is one-shot if another service of its stack waits for it to complete. It is converted during planning, not
translation, because the result depends on the existing service and on the managers' version.
"""

import copy
from collections.abc import Collection

from flota.specs.defaults import mode_of
from flota.specs.errors import SpecError
from flota.specs.rules.service import check_service
from flota.specs.services.replicas import max_replicas
from flota.specs.services.schedules import asks_for_runs
from flota.specs.services.service_tasks import JOB_MODES, has_job_mode
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Dependency, HealthConfig, RestartPolicy

_NO_CHECK = HealthConfig(test=["NONE"])


def run_once(specs: Collection[ServiceSpec]) -> set[str]:
    """The names of a stack's services that run once per change: jobs without a schedule, and one-shot services."""
    dependencies = (one for spec in specs for one in spec.depends_on)
    awaited = {one.service for one in dependencies if one.condition == Dependency.CONDITION_COMPLETED}
    ending = (one for one in specs if has_job_mode(one) or (one.annotations.name in awaited and _may_end(one)))
    return {spec.annotations.name for spec in ending if not asks_for_runs(spec)}


def as_job(spec: ServiceSpec) -> ServiceSpec:
    """Convert the service to a job. Return `spec` unchanged if it already is a job or cannot become one."""
    if mode_of(spec) not in JOB_MODES or not _may_end(spec) or not max_replicas(spec):
        return spec
    job = copy.deepcopy(spec)
    if spec.HasField("global"):
        job.global_job.SetInParent()
    else:
        job.replicated_job.total_completions = job.replicated_job.max_concurrent = max_replicas(spec)
    job.ClearField("update")
    job.ClearField("rollback")
    if job.task.placement.max_replicas:
        if max_replicas(spec) != 1:
            # A completed task of a job would free its node for the next one.
            return spec
        job.task.placement.max_replicas = 0
    # Disable the health check. A migration often uses a server's image, and would fail the server's check.
    job.task.container.healthcheck.CopyFrom(_NO_CHECK)
    try:
        check_service(job)
    except SpecError:
        return spec
    return job


def may_be_converted(job: ServiceSpec) -> bool:
    """Whether a job looks like a result of `as_job`. Such a job stays a job when no service awaits it any more."""
    return job.task.container.healthcheck == _NO_CHECK


def _may_end(spec: ServiceSpec) -> bool:
    return spec.task.restart.condition != RestartPolicy.CONDITION_ANY
