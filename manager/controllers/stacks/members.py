"""Records a release's members: the services that it has changed, each with the spec to roll back to."""

import copy
from collections.abc import Iterable

from flota.manager.operations.services.rollback_targets import asks_for_tasks, is_proven
from flota.manager.operations.updates.gate_status import is_new_version
from flota.manager.store import ReadTables, tasks_of
from flota.specs.rollout import updates
from flota.specs.services.service_tasks import is_outdated
from flota.specs.stacks.stack_releases import is_active
from flota.specs.task_states import REPLICAS, is_replica, is_wanted
from flota.specs.volumes.claims import claims_of
from flota.stacks.difference import differing_fields, is_set_by_hand, merged
from flota.stacks.records import without_credentials
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import Release
from flota.v1.types_pb2 import TaskState

# A release keeps the specs of removed services only while it stays within this size in bytes. One Raft entry contains
# the release twice: in the run and in the stack.
_MAX_BYTES = 200_000
# Changes of these fields affect no task.
_WITHOUT_EFFECT = ("annotations", "update", "rollback")
_WITHOUT_COMPLETED_ROLLBACK = (Release.STATE_ROLLING_BACK, Release.STATE_ROLLBACK_FAILED)


def inherited(tables: ReadTables, previous: Release) -> list[Release.Member]:
    """Return the members of `previous` that the next release takes over, because their rollout never completed."""
    members = []
    for member in previous.members:
        never_ran = previous.state == Release.STATE_FAILED and member.id == previous.failed_service_id
        service = tables.services.get(member.id)
        is_as_written = service is not None and service.spec_version.index == member.version
        is_open = is_active(previous) and not member.restored and not member.left
        if is_open or (never_ran and is_as_written):
            members.append(copy.deepcopy(member))
            members[-1].judged, members[-1].left = False, ""
        elif member.restored and member.judged and is_as_written and previous.state in _WITHOUT_COMPLETED_ROLLBACK:
            # Deploying the restored spec changes nothing, but the release must still verify that the service runs.
            members.append(Release.Member(id=member.id, name=member.name, version=member.version))
            members[-1].before = member.version
    return members


def left_by(tables: ReadTables, previous: Release, taken_over: Iterable[Release.Member]) -> list[Release.Member]:
    """Return the members that an earlier rollback skipped. The stack runs mixed versions until a release completes."""
    known = {member.id for member in taken_over}
    left = (one for one in as_of_now(tables, previous).members if one.left and one.id not in known)
    return [
        Release.Member(id=one.id, name=one.name, version=one.version, before=one.before, left=one.left) for one in left
    ]


def as_of_now(tables: ReadTables, release: Release) -> Release:
    """Return a copy of the release in which services updated since are no longer marked as skipped by its rollback."""
    current = copy.deepcopy(release)
    for member in current.members:
        service = tables.services.by_name(member.name)
        if member.left and service is not None and has_another_version(tables, service, member.version):
            member.left = ""
    return current


def has_another_version(tables: ReadTables, service: Service, version: int) -> bool:
    """Whether the service's tasks differ from those of spec version `version`.

    Scaling may have pushed that version out of the service's history.
    """
    if (spec := spec_at(tables, service, version)) is not None:
        return is_new_version(spec, service.spec)
    # The history always keeps the newest revision whose tasks differ from the current ones.
    later = [spec for at, spec in _kept_specs(tables, service) if at > version]
    is_older = service.spec_version.index < version
    return not version or is_older or any(is_new_version(spec, service.spec) for spec in later)


def add_written(tables: ReadTables, release: Release, old: Service | None, new: Service) -> None:
    """Record that the release has updated a service from `old` to `new`, or created it if `old` is None."""
    name = new.spec.annotations.name
    if old is None:
        release.members.add(id=new.id, name=name, version=new.spec_version.index, judged=True)
        return
    id = new.id
    member = next((one for one in release.members if one.id == id), None)
    fields = differing_fields(old.spec, new.spec)
    is_unfinished = updates.is_unfinished(old) or bool(old.gate.stage)
    if member is not None and member.left:
        if not fields and not is_unfinished:
            return
        release.members.remove(member)
        member = None
    has_effect = any(not path.startswith(_WITHOUT_EFFECT) for path in fields)
    # Deploying a failed job reruns it even if its spec is unchanged.
    has_effect = has_effect or old.job_status.iteration != new.job_status.iteration
    is_judged = member is not None or is_unfinished or has_effect or _is_partly_rolled_back(tables, old)
    if not fields and not is_judged:
        return
    if member is None:
        member = release.members.add(id=new.id, name=name, before=old.spec_version.index)
        if not is_proven(tables, old) and not updates.is_rolling_back(old) and old.HasField("previous_spec"):
            member.before = old.previous_spec_version.index
            member.fields[:] = [one for one in differing_fields(old.previous_spec, old.spec) if not is_set_by_hand(one)]
    if member.before and has_written_data(tables, old):
        # A rollback must not go back past a version that has written to the volume.
        member.before, member.fields[:] = old.spec_version.index, []
    member.fields[:] = sorted({*member.fields, *fields})
    member.version, member.judged = new.spec_version.index, is_judged


def _is_partly_rolled_back(tables: ReadTables, service: Service) -> bool:
    """Whether replicas still run the version that a rollback replaces."""
    replicas = (task for task in tasks_of(tables, service.id, REPLICAS) if is_wanted(task))
    return updates.is_rolling_back(service) and any(is_outdated(service, task, None) for task in replicas)


def add_removed(tables: ReadTables, release: Release, service: Service) -> None:
    """Record that the release has removed the service, together with its last successfully deployed spec."""
    member = next((one for one in release.members if one.id == service.id), None)
    if member is not None and not member.before:
        release.members.remove(member)
        return
    if member is None:
        member = release.members.add(id=service.id, name=service.spec.annotations.name)
    is_completed = not updates.is_unfinished(service)
    spec = service.spec if is_completed else service.previous_spec
    before = None if member.left else spec_at(tables, service, member.before)
    if before is not None and not has_written_data(tables, service):
        # A superseded release had changed the service, so undo that change in the saved spec.
        spec = merged(service.spec, before, member.fields)
    (spec,) = without_credentials([spec])
    member.version, member.before, member.judged, member.left = 0, service.spec_version.index, False, ""
    if spec.annotations.name and release.ByteSize() + spec.ByteSize() <= _MAX_BYTES:
        member.removed.CopyFrom(spec)


def has_written_data(tables: ReadTables, service: Service) -> bool:
    """Whether the service's current version may have migrated the data in a volume.

    A version whose update failed does not count, unless one of its tasks passed the monitor time.
    """
    if not claims_of(service.spec).written:
        return False
    if updates.is_completed(service):
        return True
    if not asks_for_tasks(service.spec) and not service.gate.stage:
        # The service is stopped or scaled to zero, so its tasks may have been removed. Use the spec history instead.
        same_tasks = (spec for _, spec in _kept_specs(tables, service) if not is_new_version(spec, service.spec))
        return any(map(asks_for_tasks, same_tasks))
    tasks = tables.tasks.by("service", service.id)
    current = [task for task in tasks if is_replica(task) and not is_outdated(service, task, None)]
    if updates.has_failed(service):
        return any(task.proven for task in current)
    # A task with desired state RUNNING may have started before its status reaches the leader.
    return any(task.desired_state == TaskState.TASK_STATE_RUNNING and task.node_id for task in current) or any(
        task.HasField("running_since") for task in current
    )


def is_reverted(member: Release.Member, service: Service) -> bool:
    """Whether the service has been rolled back, by its failure action or by a user, since the release wrote it."""
    version = service.spec_version.index
    goes_back = updates.is_rolling_back(service) or updates.is_rolled_back(service)
    return version < member.version or (version != member.version and goes_back)


def spec_at(tables: ReadTables, service: Service, version: int) -> ServiceSpec | None:
    """The spec that the service had at a version; None if that is no longer kept."""
    return next((spec for at, spec in _kept_specs(tables, service) if at == version), None)


def _kept_specs(tables: ReadTables, service: Service) -> list[tuple[int, ServiceSpec]]:
    history = tables.histories.get(service.id)
    kept = [(service.spec_version, service.spec), (service.previous_spec_version, service.previous_spec)]
    kept += [(one.spec_version, one.spec) for one in history.revisions] if history is not None else []
    return [(at.index, spec) for at, spec in kept if at.index]
