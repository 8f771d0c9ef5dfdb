"""The state transitions of a service's gate. Transitions return a modified copy of the service. Pure.

The gate is the set of checks that a new version must pass before its update begins: first the release command
(release_command.py), then the canary (canary.py). Meanwhile the update counts as in progress, and the replicas keep the
old version.
"""

import copy
import hashlib

from flota.manager.clocks.clock import timestamp
from flota.manager.operations.updates import update_status
from flota.manager.operations.updates.decision_log import UPDATE, note
from flota.specs.services.hooks import has_release_task
from flota.specs.services.service_tasks import comparable, is_another
from flota.stacks.translation.names import RESTARTS
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec

# How many versions that did not pass the gate are remembered. More than the revisions that a service or stack keeps.
_MAX_UNPASSED = 20


def is_closed(service: Service) -> bool:
    """Whether the service's current version has not passed its gate yet."""
    return service.gate.stage != Gate.STAGE_OPEN


def is_new_version(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether `new` changes the tasks, as opposed to only restarting them."""
    return is_another(_without_restarts(old.task), _without_restarts(new.task))


def _without_restarts(task: TaskSpec) -> TaskSpec:
    """Return the spec without the counters of `service restart` and `depends_on.restart`."""
    if not task.force_update and RESTARTS not in task.container.labels:
        return task
    plain = copy.deepcopy(task)
    plain.force_update = 0
    plain.container.labels.pop(RESTARTS, None)
    return plain


def close(service: Service) -> None:
    """Close the gate for a new version, if its spec has a release command or canary. Mutates `service`."""
    spec = service.spec
    after_release = Gate.STAGE_CANARY if spec.canary.steps else Gate.STAGE_OPEN
    stage = Gate.STAGE_RELEASE if has_release_task(spec) else after_release
    if not stage and not service.HasField("gate"):
        return
    digest, unpassed = _digest(spec), _other_unpassed(service)
    # Do not list the previous version as unpassed when an update returns to it: the replicas still run that version.
    is_previous = service.HasField("previous_spec") and _digest(service.previous_spec) == digest
    if stage and (not is_previous or digest in service.gate.unpassed):
        unpassed.append(digest)
    service.gate.CopyFrom(Gate(stage=stage, attempt=service.gate.attempt + 1, unpassed=unpassed[-_MAX_UNPASSED:]))


def has_not_passed(service: Service, spec: ServiceSpec) -> bool:
    """Whether the release command or canary of the version in `spec` failed, was abandoned or is still pending."""
    return bool(service.gate.unpassed) and _digest(spec) in service.gate.unpassed


def _other_unpassed(service: Service) -> list[str]:
    own = _digest(service.spec)
    return [digest for digest in service.gate.unpassed if digest != own]


def _digest(spec: ServiceSpec) -> str:
    """Return a hash that identifies a version. It ignores restarts and the ids of secrets and configs."""
    task = comparable(_without_restarts(spec.task), spec.task)
    for secret in task.container.secrets:
        secret.secret_id = ""
    for config in task.container.configs:
        config.config_id = ""
    return hashlib.sha256(task.SerializeToString(deterministic=True)).hexdigest()[:16]


def at_step(service: Service, step: int, verdict: str, now: float) -> Service:
    """Advance to canary step `step`, or open the gate if no step is left.

    If the stack's release blocks that step (`is_at_barrier`), the service waits instead.
    """
    changed = copy.deepcopy(service)
    gate = changed.gate
    if verdict:
        gate.verdict = verdict
        note(changed, UPDATE, verdict, now)
    if is_at_barrier(service, step):
        gate.stage, gate.step, gate.percent = Gate.STAGE_WAITING, step, 0
        gate.ClearField("counted_since")
    elif step >= len(service.spec.canary.steps):
        gate.stage, gate.percent = Gate.STAGE_OPEN, 0
        gate.unpassed[:] = _other_unpassed(service)
        # The update's deadlines count from here.
        changed.update_status.resumed_at.CopyFrom(timestamp(now))
    else:
        gate.stage, gate.step = Gate.STAGE_CANARY, step
        gate.since.CopyFrom(timestamp(now))
        gate.ClearField("counted_since")
    return changed


def is_at_barrier(service: Service, step: int) -> bool:
    """Whether the stack's release blocks the service from advancing to this step."""
    barrier = service.gate.barrier
    return barrier == Gate.STAGE_RELEASE or (barrier == Gate.STAGE_CANARY and step >= len(service.spec.canary.steps))


def has_passed_canary(service: Service) -> bool:
    """Whether the gate is open, or the service has passed all its checks and only waits for the rest of its stack."""
    gate = service.gate
    return not gate.stage or (gate.stage == Gate.STAGE_WAITING and gate.step >= len(service.spec.canary.steps))


def opened(service: Service, verdict: str, now: float) -> Service:
    """Return the service with its gate open, so that the update can begin."""
    return at_step(service, len(service.spec.canary.steps), verdict, now)


def telling(service: Service, message: str, now: float) -> Service:
    """Return the service with `message` as its update message, unless the update is paused."""
    if update_status.is_paused(service) or service.update_status.message == message:
        return service
    return update_status.with_message(service, message, now)
