"""Rolls back each service of a release to its last successfully deployed spec, unless that is unsafe."""

from flota.manager.controllers.stacks import members, rotations
from flota.manager.controllers.stacks.first_host_access import drop_later_changes
from flota.manager.controllers.stacks.running_jobs import interrupted_by, runs_once
from flota.manager.operations import Operation
from flota.manager.operations.admission.image_volumes import keep_one_replica, paths_with_own_files
from flota.manager.operations.admission.proposal import Intent, Origin
from flota.manager.operations.images.signatures import Unproven
from flota.manager.operations.services import services
from flota.manager.operations.updates import gate_status, rollback_volumes
from flota.manager.store import Transaction, tasks_of
from flota.rpc.errors import FlotaError
from flota.specs.messages.diagnostics import Wording, diagnostic_of, joined, quoting, write_field
from flota.specs.rollout import updates
from flota.specs.rollout.port_setting import keep_choice, keep_choice_after_failure
from flota.specs.stacks.stack_releases import has_way_back
from flota.specs.task_states import REPLICAS
from flota.specs.volumes.claims import claims_of
from flota.stacks.changes import log_entry
from flota.stacks.difference import differing_fields, merged
from flota.stacks.one_shots import run_once
from flota.stacks.plan import RUNS_AGAIN
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import Release, StackRun
from flota.v1.types_pb2 import Version

_WROTE_DATA = "its new version has written to a volume"


class _Left(Exception):
    """The service is not rolled back; the message says why."""


def is_possible(tx: Transaction, run: StackRun) -> bool:
    """Whether there is anything to roll back to. False for a stack's first release."""
    return has_way_back(run.release, (service.id for service in tx.services.by("stack", run.stack)))


def undecided(release: Release) -> list[Release.Member]:
    """Return the members that the rollback has not handled yet, most recently changed first."""
    return [member for member in reversed(release.members) if not member.restored and not member.left]


def roll_back(tx: Transaction, op: Operation, run: StackRun, member: Release.Member) -> None:
    """Restore one member, or record why it is skipped. Mutates `run` and `member`."""
    service = tx.services.get(member.id)
    try:
        with op.unrecorded_on_error():
            if not member.version:
                text: Wording = _recreate(tx, op, run, member)
            elif service is None:
                text = ""
            elif not member.before:
                text = _remove(tx, op, run.release, service)
            else:
                text = _restore(tx, op, run.release, member, service)
    except Unproven:
        raise
    except (_Left, FlotaError) as reason:
        member.left = str(reason)
        why = quoting(f"service {member.name}: {reason}", diagnostic_of(reason))
        if isinstance(reason, FlotaError) and not run.release.rollback_failure:
            write_field(run.release, "rollback_failure", why)
        run.events.append(log_entry("Not rolling back " + why))
        return
    member.restored = True
    if (restored := tx.services.get(member.id)) is not None:
        member.version = restored.spec_version.index
    if text:
        run.events.append(log_entry(text))


def _restore(tx: Transaction, op: Operation, release: Release, member: Release.Member, service: Service) -> Wording:
    before, written = (members.spec_at(tx, service, version) for version in (member.before, member.version))
    if before is None:
        raise _Left("its earlier spec is no longer kept")
    fields = set(member.fields)
    is_reverted = members.is_reverted(member, service)
    if not is_reverted:
        if members.has_another_version(tx, service, member.version):
            raise _Left("it has been given another version since")
        if written is not None:
            fields -= differing_fields(written, service.spec)
    target = merged(service.spec, before, fields)
    dropped = drop_later_changes(tx, target, before, service)
    # A user may abort a held release after its single replica has served for days.
    kept = keep_one_replica(tx, service, target) if release.is_aborted else []
    remark: Wording = ""
    if is_reverted or _has_own_port_choice(member, service, before, written):
        keep_choice(target, service.spec)
    else:
        remark = keep_choice_after_failure(target, service.spec, tasks_of(tx, service.id, REPLICAS))
    is_unfinished = service.gate.stage or (updates.is_paused(service) and updates.is_unfinished(service))
    if not differing_fields(target, service.spec) and not is_unfinished:
        return "; ".join(kept)
    if runs_once(tx, service):
        raise _Left(RUNS_AGAIN)
    if gate_status.is_new_version(service.spec, target) and members.has_written_data(tx, service):
        raise _Left(_WROTE_DATA)
    if gate_status.has_not_passed(service, target):
        raise _Left("a rollback would run the release command or canary of its earlier version")
    if differing_fields(target, before) or target.task.force_update != before.task.force_update:
        services.restore_service(tx, op, service.id, target, None, is_by_hand=release.is_aborted)
    else:
        services.restore_service(
            tx, op, service.id, before, Version(index=member.before), is_by_hand=release.is_aborted
        )
    restored = rotations.reactivate(tx, service.spec, target)
    text = ", with ".join(filter(None, (f"Rolling back service {member.name}", ", ".join(restored))))
    replaced = rollback_volumes.replaced_by(service, tasks_of(tx, service.id, REPLICAS))
    return joined(filter(None, (text, remark, dropped, *kept, *replaced)))


def _has_own_port_choice(
    member: Release.Member, service: Service, before: ServiceSpec, written: ServiceSpec | None
) -> bool:
    """Whether the user has changed `wait_for_ports` by itself, after the release or with a deploy of its own."""
    if written is not None and written.wait_for_ports != service.spec.wait_for_ports:
        return True
    # Such a change during an update is copied to the service's previous spec.
    is_previous = service.previous_spec_version.index == member.before
    return is_previous and service.previous_spec.wait_for_ports != before.wait_for_ports


def _remove(tx: Transaction, op: Operation, release: Release, service: Service) -> str:
    if interrupted_by(tx, service, None):
        raise _Left("its job or release command is still running")
    if service.id != release.failed_service_id and members.has_written_data(tx, service):
        raise _Left(_WROTE_DATA)
    if service.id != release.failed_service_id and (paths := paths_with_own_files(tx, service)):
        raise _Left(f"it has files in its image's VOLUME {', '.join(paths)}")
    services.remove_service(tx, op, service.id)
    return f"Removing service {service.spec.annotations.name}"


def _recreate(tx: Transaction, op: Operation, run: StackRun, member: Release.Member) -> str:
    spec = member.removed
    if not member.HasField("removed"):
        raise _Left("it was removed, and its spec is not kept")
    if member.name in run_once([spec, *(one.spec for one in tx.services.by("stack", run.stack))]):
        raise _Left(f"it was removed, and {RUNS_AGAIN}")
    for other in run.release.members:
        service = tx.services.get(other.id) if other.left else None
        if service is not None and claims_of(service.spec).written.sources & claims_of(spec).written.sources:
            raise _Left(f"it was removed, and {other.name} has written to its volume")
    member.id = services.create_service(tx, op, spec, origin=Origin(Intent.RELEASE_ROLLBACK, has_passed=True)).id
    return f"Creating service {member.name} again"
