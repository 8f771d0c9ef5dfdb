"""Decides which task runs the steps of `pre_start` that run once for a service. Pure.

As a rule the task of the release command does. It has no volumes of a node, and must not write beside a
replica. So a service's only task runs the steps itself if it has a volume, after its predecessor has stopped.
"""

from flota.specs.services.replicas import max_replicas
from flota.specs.volumes.writers import is_on_server, lasting_volumes
from flota.v1.specs_pb2 import Hook, ServiceSpec
from flota.v1.types_pb2 import Mount

# The fields of a container, and the keys of a Compose service.
HOOKS = ("pre_start", "post_start", "pre_stop")


def service_steps(spec: ServiceSpec) -> list[Hook]:
    """The steps that run once for the service."""
    return [step for step in spec.task.container.pre_start if not step.per_replica]


def local_volumes(spec: ServiceSpec) -> list[Mount]:
    """The named volumes that differ from node to node."""
    return [one for one in lasting_volumes(spec.task.container.mounts) if not is_on_server(one.volume_driver.options)]


def runs_service_steps_in_task(spec: ServiceSpec) -> bool:
    """Whether the service's own task runs them. Validation has made sure that it has at most one."""
    if not service_steps(spec):
        return False
    if spec.HasField("replicated_job") or spec.HasField("global_job") or local_volumes(spec):
        return True
    return not spec.HasField("global") and max_replicas(spec) == 1 and bool(lasting_volumes(spec.task.container.mounts))


def has_release_task(spec: ServiceSpec) -> bool:
    """Whether each new version begins with a task for its release command, or for its steps."""
    return bool(spec.release.command) or (bool(service_steps(spec)) and not runs_service_steps_in_task(spec))
