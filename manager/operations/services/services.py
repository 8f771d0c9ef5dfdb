"""Create, update, roll back and remove services, inside a transaction. No function changes the spec it is given."""

from collections.abc import Collection
from enum import Enum, auto

from google.protobuf.duration_pb2 import Duration

from flota.manager.access.fields import first_difference
from flota.manager.access.owners import owner_of
from flota.manager.access.permissions import stack_of
from flota.manager.access.service_rights import may_change_service
from flota.manager.access.webhooks import remove_webhooks
from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.homes.placement.lost_writers import note_declared
from flota.manager.operations.admission.image_volumes import check_files_kept, check_may_prune, keep_one_replica
from flota.manager.operations.admission.lost_images import check_images_exist
from flota.manager.operations.admission.service_admission import admit, complete, service_to_change
from flota.manager.operations.admission.spec_limits import (
    check_size,
    check_templates_and_patterns,
    record_template_limits,
    restore_template_limits,
)
from flota.manager.operations.admission.volumes import check_volume_options
from flota.manager.operations.images.registry_logins import keep_admins_login, login_for
from flota.manager.operations.operation import Operation, check_version
from flota.manager.operations.rules import check_not_misread, check_service
from flota.manager.operations.services import runs
from flota.manager.operations.services.revisions import go_to, is_scaling, record, revision_of
from flota.manager.operations.services.rollback_targets import (
    carry_standing,
    has_failed_in_replicas,
    is_first_run,
    is_proven,
    may_be_restored,
    standing_of,
)
from flota.manager.operations.services.rollbacks import has_unsigned_target
from flota.manager.operations.updates import gate_status, update_status
from flota.manager.operations.updates.load import keep_scale, scale_rollback_target
from flota.manager.store import Transaction, tasks_of
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unsupported
from flota.specs.access.ownership import HOOK_SERVICE
from flota.specs.defaults import MONITOR_SECONDS, UPDATE_CONFIGS, mode_of, omits_defaults, with_defaults
from flota.specs.generated_names import made_up_name
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.policy import inherit_allow
from flota.specs.networks.port_conflicts import defers_ports, ingress_ports, is_published_by_docker
from flota.specs.rollout.followed_images import record_rollback, record_update
from flota.specs.rollout.port_setting import keep_choice
from flota.specs.rollout.slots import is_failed_job
from flota.specs.rollout.updates import is_unsuccessful
from flota.specs.services.service_tasks import (
    becomes_job,
    has_job_mode,
    is_another,
    is_asleep,
    is_job,
    is_scheduled,
)
from flota.specs.task_states import REPLICAS
from flota.stacks import lost_writers
from flota.stacks.last_deploys import DockerDeploy
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import ReleaseConfig
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import UpdateStatus, Version

_LARGEST_AS_GIVEN = 256 << 10


def create_service(
    tx: Transaction,
    op: Operation,
    spec: ServiceSpec,
    id: str = "",
    as_given: bytes = b"",
    *,
    goes_back: bool = False,
    has_passed: bool = False,
    replaces_docker: bool = False,
    deployed: Collection[str] = (),
    awaits_former_writer: bool = False,
) -> Service:
    """Create a service, with a random name if `spec` has none. If `id` exists, this is a retry and nothing changes.

    `goes_back`: the spec was stored before, so the limits of new specs do not apply.

    `has_passed`: the spec has run before, so its release command does not run again, and it waits for no job.

    `replaces_docker`: the replicas keep the directories that they had under Docker. A stopped service leaves its ports
    to Docker until its first start, if Docker publishes one.

    `deployed`: the names of the services that the file of a `docker stack deploy` is known to have. With
    `awaits_former_writer`, a second copy of another one waits for that one, instead of being refused.

    Raises InvalidArgument, PermissionDenied, NotFound (a reference), AlreadyExists (name, port, route), Unsupported.
    """
    if id and (existing := tx.services.get(id)) is not None:
        return existing
    asked = ServiceSpec()
    asked.CopyFrom(spec)
    name = asked.annotations.name or made_up_name(op.rng, lambda name: tx.services.by_name(name) is not None)
    asked.annotations.name = name
    op.record("CreateService", name)
    if not goes_back:
        check_size(tx, asked, None)
        check_not_misread(asked, ServiceSpec())
    check_service(asked)
    if (holder := tx.services.by_name(name)) is not None:
        raise AlreadyExists.of("service", name, holder.id)
    service = Service(id=id or op.new_id(), spec=with_defaults(asked), as_given=_storable(as_given))
    _note_explicit_monitors(service, asked, () if has_passed else UPDATE_CONFIGS)
    service.takes_additions = True
    _note_release_command(service, asked if goes_back else ServiceSpec())
    complete(tx, op, service.spec, None)
    if goes_back:
        restore_template_limits(tx, service)
    else:
        check_templates_and_patterns(tx, service.spec, None)
        record_template_limits(tx, service, None)
    admit(tx, op, service, None)
    service.spec_version.index = op.next_version()
    runs.follow_spec(tx, op, service, None)
    if is_job(service):
        _begin_run(service, op.now())
    service.restored = has_passed
    if replaces_docker:
        del service.shared_volumes[:]
    if deployed:
        others = lost_writers.undeclared(tx.services.by("stack", stack_of(service.spec.annotations)), deployed)
        if not awaits_former_writer and (why := lost_writers.refusal_of_copy(service, others)):
            raise FailedPrecondition(why, reason=Reason.FORMER_WRITER)
        service.undeclared_writers.extend(one.id for one in others if lost_writers.common_storage(service, one))
    if replaces_docker and service.spec.stopped:
        ports = ingress_ports(service.spec.endpoint.ports)
        service.defers_ports = any(is_published_by_docker(port, tx.nodes) for port in ports)
    if not has_passed:
        gate_status.close(service)
    _note_follower(tx, op, service, None)
    tx.create(service)
    record(tx, service, "created", op.now())
    return service


class Origin(Enum):
    """Where the spec of an update comes from."""

    # A user's request, or a loop that acts as a user would.
    REQUEST = auto()
    # A rollback to a version that must first pass its release command or canary, or that a large stack's client sends.
    UNPASSED_VERSION = auto()
    # A stack's files.
    FILES = auto()
    # A stack's revision that was not deployed completely.
    REVISION = auto()
    # A stack's revision whose jobs have run, so that the service does not wait for them.
    COMPLETED_REVISION = auto()
    # The running commit of a followed stack, which overwrites changes by hand.
    RUNNING_COMMIT = auto()

    @property
    def is_stored(self) -> bool:
        """Whether the spec was accepted before. It skips new limits, and a release command or canary that it passed."""
        return self in (Origin.REVISION, Origin.COMPLETED_REVISION, Origin.RUNNING_COMMIT)

    @property
    def is_rollback(self) -> bool:
        """Whether the present version is rejected, so that no poll may bring its digest back."""
        return self in (Origin.UNPASSED_VERSION, Origin.REVISION, Origin.COMPLETED_REVISION)

    @property
    def is_stack(self) -> bool:
        """Whether a stack gives the spec. Only a stack can turn a service into a job."""
        return self is Origin.FILES or self.is_stored


def update_service(
    tx: Transaction,
    op: Operation,
    reference: str,
    spec: ServiceSpec,
    version: Version | None = None,
    as_given: bytes = b"",
    *,
    origin: Origin = Origin.REQUEST,
    explicit_monitors: Collection[str] = (),
    deployed: Collection[str] = (),
) -> Service:
    """Update a service's spec. Any update runs a failed job again.

    An unchanged spec resumes a paused update, clears the result of one that was rolled back, and changes nothing else.

    `as_given` is the spec as a Docker API client sent it. Docker shows even a no-op update, so a no-op with `as_given`
    is stored, but keeps the rollback target.
    `deployed`: as in `create_service`, for a deploy by any client.

    Raises the errors of `create_service`, OutOfSequence, Unsupported (a changed name or mode), FailedPrecondition.
    """
    stored = service_to_change(tx, op, "UpdateService", reference)
    _check_update(tx, stored, spec, version, origin)
    # Only a deploy by Docker's client renews its record; other updates repeat the stored one.
    docker = DockerDeploy.of(Service(as_given=_storable(as_given)))
    is_dockers_deploy = docker is not None and bool(docker.deployed_at) and docker != DockerDeploy.of(stored)
    is_deploy = origin is Origin.FILES or is_dockers_deploy
    changed = _with_spec(tx, op, stored, spec, origin, explicit_monitors, is_deploy)
    if as_given:
        changed.as_given = as_given
        changed.repeated_spec_version.CopyFrom(stored.spec_version)
    if is_deploy:
        note_declared(changed, deployed, tx)
    runs_again = (
        is_job(changed)
        and not changed.spec.stopped
        and is_failed_job(stored, tasks_of(tx, stored.id, REPLICAS), tx.nodes)
    )
    if changed.spec != stored.spec or is_unsuccessful(stored):
        changed = _with_update_status(changed, stored, op.now())
    elif not as_given and not runs_again and _has_same_notes(changed, stored):
        return stored
    elif not update_status.is_under_way(stored):
        # Docker's client would take the result of the previous update for the result of this one.
        changed.ClearField("update_status")
    carry_standing(tx, changed, stored)
    if changed.spec != stored.spec:
        changed = _as_new_revision(tx, op, changed, stored, origin)
    if runs_again and changed.job_status == stored.job_status:
        _begin_run(changed, op.now())
    tx.update(changed)
    return changed


def _has_same_notes(changed: Service, stored: Service) -> bool:
    notes = ("explicit_monitors", "declared_with", "undeclared_writers")
    return all(getattr(changed, name) == getattr(stored, name) for name in notes)


def _check_update(tx: Transaction, stored: Service, spec: ServiceSpec, version: Version | None, origin: Origin) -> None:
    """Refuse a spec that is invalid, based on an outdated version, or that changes the service's name or mode."""
    name = stored.spec.annotations.name
    if not origin.is_stored:
        check_size(tx, spec, stored)
    if not (origin.is_stored or origin.is_rollback):
        check_not_misread(spec, stored.spec)
    check_service(spec)
    check_version(f"service {name}", runs.based_on(stored, version), stored.meta.version)
    if spec.annotations.name != name:
        raise Unsupported(f"service {name} cannot be renamed to {spec.annotations.name!r}: create another one")
    if not (origin.is_stack and becomes_job(stored.spec, spec)):
        _check_same_mode(spec, stored)


def _with_spec(
    tx: Transaction,
    op: Operation,
    stored: Service,
    spec: ServiceSpec,
    origin: Origin,
    explicit_monitors: Collection[str],
    is_deploy: bool,
) -> Service:
    """Return a copy of the service with the completed and admitted spec.

    Admission pins signed images, so the result may equal the stored spec although `spec` does not.
    """
    changed = Service()
    changed.CopyFrom(stored)
    changed.spec.CopyFrom(with_defaults(spec))
    changed.defers_ports = defers_ports(stored) and spec.stopped
    _note_explicit_monitors(changed, spec, {*stored.explicit_monitors, *explicit_monitors})
    changed.spec.task.container.registry_auth = login_for(spec, stored.spec)
    complete(tx, op, changed.spec, stored.spec)
    keep_admins_login(tx, op.caller_in(tx), changed.spec, stored.spec)
    if is_deploy or origin.is_stack:
        changed.scaled_from = 0
    elif changed.spec.replicated != stored.spec.replicated:
        changed.scaled_from = stored.scaled_from or stored.spec.replicated.replicas
    if changed.spec != stored.spec:
        if not origin.is_stored:
            check_templates_and_patterns(tx, changed.spec, stored)
            record_template_limits(tx, changed, stored)
        admit(tx, op, changed, stored)
        check_volume_options(tx, changed.spec, stored)
        goes_back = origin.is_stored or origin.is_rollback
        if not goes_back:
            check_files_kept(tx, stored, changed.spec)
        if is_another(stored.spec.task, changed.spec.task):
            changed.went_back = goes_back
    return changed


def _as_new_revision(tx: Transaction, op: Operation, changed: Service, stored: Service, origin: Origin) -> Service:
    """Begin the update to a changed spec, and record both specs in the history."""
    _begin_update(tx, op, changed, stored)
    if not (origin.is_stored or origin.is_rollback):
        _note_release_command(changed, stored.spec)
    _note_follower(tx, op, changed, stored)
    record_update(changed)
    if origin.is_rollback:
        record_rollback(changed, stored)
    is_new_version = gate_status.is_new_version(stored.spec, changed.spec)
    if origin.is_stored and not gate_status.has_not_passed(stored, changed.spec):
        update_status.leave_gate(changed)
    elif is_new_version:
        gate_status.close(changed)
    if is_asleep(stored) and is_another(stored.spec.task, changed.spec.task):
        # No outdated task will begin the update, and only an update runs the failure action.
        changed = update_status.begun(changed, "update in progress", op.now())
    if origin is Origin.COMPLETED_REVISION:
        changed.restored = True
    elif is_new_version:
        changed.restored = False
    record(tx, stored, "created", seconds(stored.meta.created_at))
    record(tx, changed, "updated", op.now())
    return changed


def _check_same_mode(spec: ServiceSpec, stored: Service) -> None:
    if mode_of(spec) != (mode := mode_of(stored.spec)):
        message = f"the mode of service {stored.spec.annotations.name} cannot be changed: it is {mode}"
        raise Unsupported(message, reason=Reason.JOB_MODE_FIXED if has_job_mode(stored.spec) else None)


def _storable(as_given: bytes) -> bytes:
    """Return `as_given`. Raises InvalidArgument if it is too large."""
    if len(as_given) > _LARGEST_AS_GIVEN:
        raise InvalidArgument.of("as_given", f"{len(as_given)} bytes", f"at most {_LARGEST_AS_GIVEN} are allowed")
    return as_given


def _note_explicit_monitors(service: Service, asked: ServiceSpec, known: Collection[str]) -> None:
    """Record the monitor times that equal the default but are the user's own, as those in `known` are."""
    given = [name for name in UPDATE_CONFIGS if name in known or omits_defaults(asked)]
    default = Duration(seconds=MONITOR_SECONDS)
    service.explicit_monitors[:] = [name for name in given if getattr(asked, name).monitor == default]


def _note_release_command(service: Service, before: ServiceSpec) -> None:
    """Set `earlier_release` when the release command is first added or changed."""
    if service.spec.release.command != before.release.command and not service.HasField("earlier_release"):
        service.earlier_release.CopyFrom(ReleaseConfig(command=before.release.command))


def _note_follower(tx: Transaction, op: Operation, service: Service, stored: Service | None) -> None:
    """Make the caller the owner of automatic image updates if the service starts to follow a new tag."""
    if not service.spec.HasField("follow_image"):
        return
    tag = service.spec.task.container.image.partition("@")[0]
    was_followed = stored is not None and stored.spec.HasField("follow_image")
    if stored is None or not was_followed or stored.spec.task.container.image.partition("@")[0] != tag:
        service.followed_image.owner.CopyFrom(owner_of(op.caller_in(tx)))


def _with_update_status(changed: Service, stored: Service, now: float) -> Service:
    """Set the update status. A new task spec supersedes an unfinished update, while other changes let it continue."""
    new, old = changed.spec, stored.spec
    # Retry a failed update if the new task spec differs only in its credentials or in a client's encoding.
    is_same_version = not is_another(old.task, new.task) and new.task.placement == old.task.placement
    same_tasks = is_same_version if update_status.has_failed(stored) else new.task == old.task
    same_tasks &= (new.endpoint, new.stopped) == (old.endpoint, old.stopped)
    if not same_tasks or not (update_status.is_under_way(stored) or update_status.is_paused(stored)):
        changed.ClearField("update_status")
    elif new == old or (update_status.has_failed(stored) and not _only_scales(old, new)):
        return update_status.resumed(changed, now)
    elif new.wait_for_ports != old.wait_for_ports and update_status.is_under_way(stored):
        return update_status.with_new_ports(changed, now)
    return changed


def _only_scales(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether the specs differ only in their replica count or autoscaling settings."""
    first, second = ServiceSpec(), ServiceSpec()
    for copy, spec in ((first, old), (second, new)):
        copy.CopyFrom(spec)
        copy.ClearField("autoscale")
    return is_scaling(first, second)


def _only_changes_awaited_ports(old: ServiceSpec, new: ServiceSpec) -> bool:
    adjusted = ServiceSpec()
    adjusted.CopyFrom(old)
    adjusted.wait_for_ports = new.wait_for_ports
    return adjusted == new


def _begin_update(tx: Transaction, op: Operation, changed: Service, stored: Service) -> None:
    # Wake a sleeping service, so that the user sees immediately whether the change works.
    changed.ClearField("asleep_since")
    changed.ClearField("repeated_spec_version")
    keep_scale(changed, stored)
    if _keeps_rollback_target(tx, op, changed.spec, stored):
        scale_rollback_target(changed, stored)
        # The rollback of this update must not open a port that was restricted before it.
        inherit_allow(changed.previous_spec.endpoint.ports, stored.spec.endpoint.ports)
        if _only_changes_awaited_ports(stored.spec, changed.spec):
            # The user has settled a wait of the update, and a rollback would meet the same wait.
            keep_choice(changed.previous_spec, changed.spec)
    else:
        _set_rollback_target(changed, None if has_failed_in_replicas(tx, stored, op.now()) else stored)
    if has_unsigned_target(tx, op, changed):
        _set_rollback_target(changed, None)
    changed.spec_version.index = op.next_version()
    runs.follow_spec(tx, op, changed, stored)
    if becomes_job(stored.spec, changed.spec):
        for field in ("update_status", "gate", "previous_spec", "previous_spec_version"):
            changed.ClearField(field)
        _begin_run(changed, op.now())
    elif is_job(changed) and _without_login(changed.spec.task) != _without_login(stored.spec.task):
        _begin_run(changed, op.now())


def _set_rollback_target(changed: Service, target: Service | None) -> None:
    changed.ClearField("previous_standing")
    if target is None:
        changed.ClearField("previous_spec")
        changed.ClearField("previous_spec_version")
    else:
        changed.previous_spec.CopyFrom(target.spec)
        changed.previous_spec_version.CopyFrom(target.spec_version)


def _without_login(spec: TaskSpec) -> TaskSpec:
    """A copy without registry credentials, which a pipeline may renew for every deploy."""
    plain = TaskSpec()
    plain.CopyFrom(spec)
    plain.container.registry_auth = ""
    return plain


def _keeps_rollback_target(tx: Transaction, op: Operation, spec: ServiceSpec, stored: Service) -> bool:
    """Whether `previous_spec` stays the rollback target, because the stored spec is not proven.

    A failed update rolls back automatically. A caller whose change could fail the update must therefore be allowed to
    deploy `previous_spec`.
    """
    if not stored.HasField("previous_spec") or (is_proven(tx, stored) and not is_first_run(stored, spec)):
        return False
    if spec.update == stored.spec.update and not first_difference(spec, stored.spec):
        return True
    return may_change_service(tx, op.caller_in(tx), stored.previous_spec, stored.spec)


def roll_back_service(
    tx: Transaction, op: Operation, reference: str, revision: int = 0, version: Version | None = None
) -> Service:
    """Roll back to the previous spec, or to a numbered revision. The checks and errors are those of an update.

    If the target has not passed its release command or canary, this is a regular update.
    """
    stored = service_to_change(tx, op, "UpdateService", reference)
    name = stored.spec.annotations.name
    check_version(f"service {name}", runs.based_on(stored, version), stored.meta.version)
    changed = Service()
    changed.CopyFrom(stored)
    if revision:
        target = revision_of(tx, stored, revision)
        go_to(changed, target.spec, target.spec_version)
    elif stored.HasField("previous_spec"):
        go_to(changed, stored.previous_spec, stored.previous_spec_version)
    elif stored.HasField("repeated_spec_version"):
        # After an unchanged update, Docker's PreviousSpec equals the current spec.
        return stored
    else:
        raise FailedPrecondition(f"service {name} has no previous spec to go back to")
    check_images_exist(tx, op, changed.spec)
    return _go_back(tx, op, changed, stored, revision, is_release=False)


def restore_service(
    tx: Transaction, op: Operation, id: str, spec: ServiceSpec, version: Version | None, *, is_by_hand: bool
) -> Service:
    """Roll back to `spec` under its old `version`, or a new version if None. Raises like `roll_back_service`.

    An automatic rollback keeps the update's failure, because no user has seen it yet.
    """
    stored = service_to_change(tx, op, "UpdateService", id)
    check_service(spec)
    changed = Service()
    changed.CopyFrom(stored)
    go_to(changed, spec, version or Version(index=op.next_version()))
    changed = _go_back(tx, op, changed, stored, 0, is_release=True)
    record(tx, changed, "updated", op.now())
    if update_status.is_under_way(changed):
        changed.update_status.message = "rolled back with the release of its stack"
        if not is_by_hand:
            changed.update_status.failure = stored.update_status.failure
            changed.update_status.failed_task_id = stored.update_status.failed_task_id
        tx.update(changed)
    return changed


def _go_back(
    tx: Transaction, op: Operation, changed: Service, stored: Service, revision: int, *, is_release: bool
) -> Service:
    _check_same_mode(changed.spec, stored)
    earlier = changed.spec.SerializeToString(deterministic=True)
    # A release decides that itself.
    if not is_release:
        keep_one_replica(tx, stored, changed.spec)
    complete(tx, op, changed.spec, stored.spec)
    if gate_status.has_not_passed(stored, changed.spec):
        return update_service(tx, op, stored.id, changed.spec, origin=Origin.UNPASSED_VERSION)
    changed.defers_ports = defers_ports(stored) and changed.spec.stopped
    changed.went_back = True
    admit(tx, op, changed, stored, goes_back=True)
    if changed.spec.SerializeToString(deterministic=True) != earlier:
        # The spec resolves differently now, as when a secret was recreated, so the revision's old tasks are outdated.
        changed.spec_version.index = op.next_version()
        record(tx, changed, "updated", op.now())
    runs.follow_spec(tx, op, changed, stored)
    _begin_rollback(tx, op, changed, stored, revision)
    _note_follower(tx, op, changed, stored)
    record_rollback(changed, stored)
    tx.update(changed)
    return changed


def _begin_rollback(tx: Transaction, op: Operation, changed: Service, stored: Service, revision: int) -> None:
    changed.ClearField("asleep_since")
    changed.ClearField("update_status")
    changed.ClearField("repeated_spec_version")
    keep_scale(changed, stored)
    update_status.leave_gate(changed)
    # A second rollback must not return to a bad version. `rollback --to` still can.
    _set_rollback_target(changed, stored if may_be_restored(tx, stored, op.now()) else None)
    # A user may name any revision, whereas a stack returns only to one that has succeeded.
    assumed = Service.STANDING_UNPROVEN if revision else Service.STANDING_PROVEN
    is_previous = changed.spec_version == stored.previous_spec_version
    changed.standing = stored.previous_standing if is_previous else assumed
    changed.previous_standing = standing_of(tx, stored)
    if is_job(changed):
        _begin_run(changed, op.now())
        return
    changed.update_status.state = UpdateStatus.STATE_ROLLBACK_STARTED
    changed.update_status.started_at.CopyFrom(timestamp(op.now()))
    changed.update_status.message = "manually requested rollback" + (f" to revision {revision}" if revision else "")


def remove_service(tx: Transaction, op: Operation, reference: str, *, prunes: bool = False) -> None:
    """Remove a service, its history and webhook; its tasks are then stopped.

    Raises NotFound, PermissionDenied, and FilesAtRisk if a deploy `prunes` it.
    """
    service = service_to_change(tx, op, "RemoveService", reference)
    if prunes:
        check_may_prune(tx, service)
    tx.remove(service)
    remove_webhooks(tx, HOOK_SERVICE, service.id)
    if (history := tx.histories.get(service.id)) is not None:
        tx.remove(history)


def _begin_run(service: Service, now: float) -> None:
    if is_scheduled(service):
        return
    service.job_status.iteration.index += 1
    service.job_status.last_execution.CopyFrom(timestamp(now))
