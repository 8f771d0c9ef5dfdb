"""A service's spec history: written at every spec change, and read by `service history`, `diff` and `rollback`.

A revision is a spec together with the version that its tasks carry. A manual or automatic rollback creates no revision.
The service gets the older revision's spec and version back, so that revision's remaining tasks count as current.
"""

import copy
from collections.abc import Sequence

from flota.manager.clocks.clock import timestamp
from flota.manager.store import ReadTables, Transaction
from flota.rpc.errors import NotFound
from flota.specs.messages.command_lines import shell_words
from flota.v1.objects_pb2 import Service, ServiceHistory, ServiceRevision
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Version

# Revisions kept for each service.
KEPT = 10
# The size limit for a service's history. With large specs, fewer than KEPT revisions are kept.
MAX_BYTES = 400_000


def record(tx: Transaction, service: Service, why: str, now: float) -> None:
    """Add the service's spec to its history, unless that spec version is recorded. `now` is Unix time."""
    stored = tx.histories.get(service.id)
    if stored is not None and any(each.spec_version == service.spec_version for each in stored.revisions):
        return
    history = ServiceHistory(id=service.id)
    if stored is not None:
        history.CopyFrom(stored)
    append(history, service, why, now)
    while len(history.revisions) > KEPT or (len(history.revisions) > 2 and history.ByteSize() > MAX_BYTES):
        # Never evict the last revision before a real spec change, however many scaling revisions follow it.
        is_needed = _version_before(history.revisions, service.spec) == history.revisions[0].number
        del history.revisions[1 if is_needed else 0]
    if stored is None:
        tx.create(history)
    else:
        tx.update(history)


def append(history: ServiceHistory, service: Service, why: str, now: float) -> None:
    number = history.revisions[-1].number + 1 if history.revisions else 1
    history.revisions.append(
        ServiceRevision(
            number=number, spec=service.spec, spec_version=service.spec_version, since=timestamp(now), why=why
        )
    )


def revision_of(tx: Transaction, service: Service, number: int) -> ServiceRevision:
    """Return the service's revision with this number. Raises NotFound, listing the kept numbers."""
    history = tx.histories.get(service.id)
    kept = list(history.revisions) if history is not None else []
    for revision in kept:
        if revision.number == number:
            return revision
    available = f"kept are {_numbers(kept)}" if kept else "none is kept"
    raise NotFound(f"service {service.spec.annotations.name} has no revision {number}: {available}")


def go_to(service: Service, spec: ServiceSpec, version: Version) -> None:
    """Set the service's spec and spec version."""
    service.spec.CopyFrom(spec)
    service.spec_version.CopyFrom(version)


def _numbers(kept: Sequence[ServiceRevision]) -> str:
    if len(kept) > 1 and kept[1].number > kept[0].number + 1:
        return f"{kept[0].number}, and {_numbers(kept[1:])}"
    return f"{kept[0].number} to {kept[-1].number}"


def is_scaling(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether two specs differ in nothing but their number of replicas, if at all."""
    scaled = copy.deepcopy(old)
    if new.HasField("replicated"):
        scaled.replicated.CopyFrom(new.replicated)
    return scaled == new


def _version_before(revisions: Sequence[ServiceRevision], spec: ServiceSpec) -> int:
    """Return the number of the newest revision with a different task spec.

    Fall back to the newest revision that differs in more than its replica count, and then to 0.
    """
    others = [each for each in revisions if not is_scaling(each.spec, spec)]
    return max(((each.spec.task != spec.task, each.number) for each in others), default=(False, 0))[1]


def rollback_warnings(tables: ReadTables, service: Service) -> list[str]:
    """Return a warning if the service's rollback has stopped it, or only reverted a change of the replica count."""
    # The rollback of a failed update leaves no previous spec, which reads as not stopped.
    if service.spec.stopped and not service.previous_spec.stopped:
        warning = "this rollback leaves the service stopped (flota service start starts it)"
    elif service.HasField("previous_spec") and is_scaling(service.previous_spec, service.spec):
        counts = f"{service.previous_spec.replicated.replicas} to {service.spec.replicated.replicas} replicas"
        warning = f"this rollback only undoes a scaling (back from {counts})"
    else:
        return []
    history = tables.histories.get(service.id)
    revisions = history.revisions if history is not None else ()
    earlier = [each for each in revisions if each.spec_version.index < service.spec_version.index]
    earlier = [each for each in earlier if not each.spec.stopped]
    if number := _version_before(earlier, service.spec):
        replicas = next(each.spec.replicated.replicas for each in earlier if each.number == number)
        is_smaller = not service.spec.stopped and replicas < service.spec.replicated.replicas
        cost = f", which scales down to {replicas} and stops ready tasks" * is_smaller
        command = f"flota service rollback --to {shell_words(number, service.spec.annotations.name)}"
        return [f"{warning}; for the version before{cost}: {command}"]
    return [f"{warning}; no earlier version is kept"]
