"""Determines from a spec whether a service's tasks are members of a quorum. Pure. See docs/reference/quorums.md."""

from flota.specs.access.ownership import STACK
from flota.specs.services.service_tasks import has_job_mode
from flota.specs.volumes.writers import has_storage_per_slot
from flota.v1.specs_pb2 import ServiceSpec


def declared_quorum(spec: ServiceSpec) -> tuple[str, str] | None:
    """Return the stack and the name of the service's quorum. A job is no member, because its tasks end."""
    if not spec.quorum or has_job_mode(spec):
        return None
    return spec.annotations.labels.get(STACK, ""), spec.quorum


def has_members(spec: ServiceSpec) -> bool:
    """Whether the service's tasks are not interchangeable: it declares a quorum, or each slot has its own data."""
    return declared_quorum(spec) is not None or has_storage_per_slot(spec)
