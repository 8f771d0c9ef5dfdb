"""Decides which task runs the `pre_start` steps that run once per service. Pure.

Normally the release command's task runs them. That task mounts no node-local volumes and must not write concurrently
with a replica. A service with a single task and a volume therefore runs the steps in that task, after its predecessor
has stopped.
"""

from flota.specs.services.replicas import max_replicas
from flota.specs.task_states import is_canary, is_release, is_replica
from flota.specs.volumes.claims import Kind, claims_of
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import Hook, ServiceSpec
from flota.v1.types_pb2 import Mount

# The hook names, used both as ContainerSpec fields and as Compose service keys.
HOOKS = ("pre_start", "post_start", "pre_stop")


def service_steps(spec: ServiceSpec) -> list[Hook]:
    """The steps that run once for the service."""
    return [step for step in spec.task.container.pre_start if not step.per_replica]


def local_volumes(spec: ServiceSpec) -> list[Mount]:
    """Return the mounts of named volumes that are local to a node."""
    return [claim.mount for claim in claims_of(spec).volumes if claim.kind is not Kind.SHARE]


def runs_service_steps_in_task(spec: ServiceSpec) -> bool:
    """Whether the once-per-service steps run in the service's own task. Validation allows only one such task."""
    if not service_steps(spec):
        return False
    if spec.HasField("replicated_job") or spec.HasField("global_job") or local_volumes(spec):
        return True
    return not spec.HasField("global") and max_replicas(spec) == 1 and bool(claims_of(spec).volumes)


def has_release_task(spec: ServiceSpec) -> bool:
    """Whether each new version first runs a separate task for its release command or its once-per-service steps."""
    return bool(spec.release.command) or (bool(service_steps(spec)) and not runs_service_steps_in_task(spec))


def runs_hooks(task: Task) -> bool:
    """Whether the task runs the service's own program. Hooks do not apply to one-off tasks."""
    return is_replica(task) or is_canary(task)


def steps_of(task: Task) -> list[Hook]:
    """The steps of `pre_start` that this task runs."""
    steps = task.spec.container.pre_start if runs_hooks(task) or is_release(task) else ()
    return [step for step in steps if step.per_replica or task.runs_service_steps]
