"""Chooses the revision that a stack rolls back to if the user names none. Pure."""

from collections.abc import Callable, Sequence

from flota.client.errors import ClientError
from flota.client.stacks.inventory import Revision
from flota.stacks.records import CONVERGED, is_failure
from flota.v1.stack_pb2 import StackRevision


def rollback_target(name: str, revisions: Sequence[Revision], warn: Callable[[str], None]) -> StackRevision:
    """Return the newest earlier revision that has worked. `revisions` has the newest first. Raises ClientError.

    If no revision has worked, not even the current one, nothing is lost by trying the newest that has not failed.
    """
    objections = [_objection(revisions[index], revisions[index + 1 :]) for index in range(len(revisions))]
    has_one_worked = not all(objections)
    for earlier, objection in zip(revisions[1:], objections[1:], strict=True):
        if not objection or not (has_one_worked or is_failure(earlier.outcome)):
            return earlier.revision
        warn(f"revision {earlier.revision.revision} is skipped: {objection}")
    raise ClientError(f"all earlier revisions of stack {name} have failed: choose one with --to")


def _objection(candidate: Revision, older: Sequence[Revision]) -> str:
    """Return why the revision does not count as one that has worked, or ""."""
    if is_failure(candidate.outcome):
        return candidate.outcome
    # As in a deploy's verdict, a service that the revision has not changed since the last success does not count.
    base = next((each.revision for each in older if each.outcome == CONVERGED), StackRevision())
    unchanged = {spec.annotations.name: spec for spec in base.services}
    names = [
        spec.annotations.name
        for spec in candidate.revision.services
        if spec.annotations.name in candidate.unproven_services and spec != unchanged.get(spec.annotations.name)
    ]
    return f"{', '.join(names)} never became ready" if names and candidate.outcome != CONVERGED else ""
