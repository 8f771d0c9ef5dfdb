"""The desired replica count of a replicated service, from its spec or, with autoscaling, from its status. Pure."""

from flota.specs.messages.diagnostics import Diagnostic, setting
from flota.specs.services.service_tasks import is_job
from flota.v1.control_pb2 import ServiceStatus
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def replicas_of(service: Service) -> int:
    """Return the current desired replica count, ignoring whether the service is stopped or asleep."""
    spec = service.spec
    given = spec.replicated.replicas if spec.replicated.HasField("replicas") else 1
    return within_bounds(spec, service.scale.replicas or given) if spec.autoscale.max_replicas else given


def tasks_to_run(service: Service, status: ServiceStatus) -> int:
    """Return the number of tasks that should be running now.

    Unless the service is a job, this excludes replicas that have completed and will not be restarted.
    """
    return status.desired_tasks if is_job(service) else max(0, status.desired_tasks - status.completed_tasks)


def scale_refusal(service: Service) -> Diagnostic:
    """Return the error message for setting the replica count of an autoscaled service."""
    return (
        f"the replicas of service {service.spec.annotations.name} follow its load, and are {replicas_of(service)} now: "
        + setting(
            "change --replicas-min or --replicas-max, or end that with --replicas-max 0",
            "change or remove x-flota.replicas_min and x-flota.replicas_max in its Compose file",
        )
    )


def within_bounds(spec: ServiceSpec, replicas: int) -> int:
    """Clamp `replicas` to the autoscaling bounds. The minimum is 1, because scaling to zero is done by sleeping."""
    return min(max(replicas, spec.autoscale.min_replicas, 1), spec.autoscale.max_replicas)


def max_replicas(spec: ServiceSpec) -> int:
    """Return the highest replica count that the spec allows."""
    return spec.autoscale.max_replicas or (spec.replicated.replicas if spec.replicated.HasField("replicas") else 1)


def has_one_replica(spec: ServiceSpec) -> bool:
    """Whether the service or job has at most one slot."""
    if spec.HasField("replicated_job"):
        return max(spec.replicated_job.total_completions, spec.replicated_job.max_concurrent) <= 1
    return not (spec.HasField("global") or spec.HasField("global_job")) and max_replicas(spec) <= 1


def cpu_base(spec: ServiceSpec) -> float:
    """Return the number of CPUs that an autoscaling target's percentage refers to, or 0 if the spec sets none."""
    resources = spec.task.resources
    return (resources.reservations.nano_cpus or resources.limits.nano_cpus) / 1e9
