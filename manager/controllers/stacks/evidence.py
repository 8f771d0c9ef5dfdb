"""Finds the services that never worked in a stack's newest revision, so that `stack rollback` can avoid it.

A deploy that waits records its outcome. A detached or superseded one has none, so its services are examined when the
next deploy is accepted: the last moment at which they still run that revision.
"""

import copy

from flota.manager.controllers.stacks import members
from flota.manager.operations.services.rollback_targets import (
    asks_for_tasks,
    has_failed_in_replicas,
    has_passed_replica,
    standing_of,
)
from flota.manager.store import Store, Transaction
from flota.specs.rollout import updates
from flota.specs.rollout.status import is_about, is_monitoring
from flota.specs.services.service_tasks import is_job
from flota.stacks.records import CONVERGED
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import Release, Stack, StoredRevision


def record(tx: Transaction, name: str, now: float) -> None:
    """Store `unproven_services` in the stack's newest revision."""
    newest = max(tx.stack_revisions.by("stack", name), key=lambda revision: revision.number, default=None)
    if newest is not None and (unproven := unproven_services(tx, newest, now)) != list(newest.unproven_services):
        changed = copy.deepcopy(newest)
        changed.unproven_services[:] = unproven
        tx.update(changed)


def unproven_services(tables: Store | Transaction, newest: StoredRevision, now: float) -> list[str]:
    """Return the names of the services that have not become ready with their version of the newest revision."""
    if newest.outcome == CONVERGED:
        return []
    release = (tables.stacks.by_name(newest.stack) or Stack()).release
    written = {member.id: member for member in release.members if member.version and not member.left}
    services = tables.services.by("stack", newest.stack)
    unproven = (service for service in services if not _has_worked(tables, service, written.get(service.id), now))
    return sorted(service.spec.annotations.name for service in unproven)


def _has_worked(tables: Store | Transaction, service: Service, member: Release.Member | None, now: float) -> bool:
    if is_job(service):
        # A rollback runs no job again.
        return True
    if member is not None and members.is_reverted(member, service):
        return False
    if member is not None and _has_other_tasks(tables, service, member.version):
        # It was updated by hand since. Only a version that has worked becomes a service's previous spec.
        return service.previous_spec_version.index >= member.version
    standing = standing_of(tables, service)
    if standing == Service.STANDING_FAILED:
        return False
    if updates.is_completed(service):
        return True
    written = service.spec
    if member is not None and member.version != service.spec_version.index:
        # It was scaled or stopped since, so its rollout describes that change. No update judges a first version.
        is_judged = bool(member.before) or not asks_for_tasks(service.spec)
        if standing == Service.STANDING_PROVEN and (is_judged or has_passed_replica(tables, service, now)):
            return True
        written = members.spec_at(tables, service, member.version) or written
    if not asks_for_tasks(service.spec):
        return not asks_for_tasks(written)
    rollout = tables.rollouts.get(service.id)
    if rollout is None or not is_about(rollout, service):
        return False
    is_ready = is_monitoring(rollout) or 0 < rollout.desired <= rollout.ready
    return rollout.HasField("succeeded_at") or (is_ready and not has_failed_in_replicas(tables, service, now))


def _has_other_tasks(tables: Store | Transaction, service: Service, version: int) -> bool:
    spec = members.spec_at(tables, service, version)
    if spec is None:
        return members.has_another_version(tables, service, version)
    return spec.task != service.spec.task
