"""How many replicas a replicated service wants: its spec's number, or with autoscaling its status'. Pure."""

from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def replicas_of(service: Service) -> int:
    """The number that counts now, unless the service is stopped or asleep."""
    spec = service.spec
    given = spec.replicated.replicas if spec.replicated.HasField("replicas") else 1
    return within_bounds(spec, service.scale.replicas or given) if spec.autoscale.max_replicas else given


def scale_refusal(service: Service) -> str:
    """Why a service that autoscales takes no number of replicas."""
    return (
        f"the replicas of service {service.spec.annotations.name} follow its load, and are {replicas_of(service)} now: "
        "change --replicas-min or --replicas-max, or end that with --replicas-max 0"
    )


def within_bounds(spec: ServiceSpec, replicas: int) -> int:
    """The nearest number that autoscaling allows. Never 0: a service without tasks sleeps."""
    return min(max(replicas, spec.autoscale.min_replicas, 1), spec.autoscale.max_replicas)


def max_replicas(spec: ServiceSpec) -> int:
    """The largest number that this spec can lead to."""
    return spec.autoscale.max_replicas or (spec.replicated.replicas if spec.replicated.HasField("replicas") else 1)


def cpu_base(spec: ServiceSpec) -> float:
    """The CPUs that a target's percentage refers to; 0 = there are none."""
    resources = spec.task.resources
    return (resources.reservations.nano_cpus or resources.limits.nano_cpus) / 1e9
