"""What a followed stack needs next, and how its status changes with what came of that. Pure."""

import copy
import hashlib
from collections.abc import Iterable
from enum import Enum, auto

from flota.base.backoff import doubled
from flota.manager.clock import timestamp
from flota.stacks.plan import Plan
from flota.stacks.records import CONVERGED
from flota.stacks.translation.names import IMAGE
from flota.v1.following_pb2 import FollowSpec, FollowStatus
from flota.v1.image_references import ImageReference
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackRun, StoredRevision

EVERY = 60.0
# Upper limit, in seconds, of the backoff after failed polls. A longer configured interval takes precedence.
_MAX_BACKOFF = 600.0
_MAX_DRIFT, _MAX_TEXT = 20, 1000


class Step(Enum):
    """What to do for a stack."""

    WAIT = auto()
    POLL = auto()
    # Its rollback was decided, and has no run yet.
    ROLL_BACK = auto()
    # Its run is over, or was never accepted.
    CONCLUDE = auto()


def decide(status: FollowStatus, run: StackRun | None, is_due: bool) -> Step:
    """`run` is that of the status, if it exists."""
    if not status.run.id:
        return Step.POLL if is_due or status.asked != status.answered else Step.WAIT
    if run is None:
        return Step.ROLL_BACK if status.run.goes_back else Step.CONCLUDE
    return Step.CONCLUDE if run.finished else Step.WAIT


def pause(spec: FollowSpec, errors: int) -> float:
    """Seconds until the next poll, given the number of consecutive failed polls."""
    every = spec.every.ToNanoseconds() / 1e9 or EVERY
    return max(every, doubled(every, _MAX_BACKOFF, errors))


def is_to_deploy(status: FollowStatus, head: str, *, has_lost_image: bool = False) -> bool:
    """Whether to deploy the branch's commit. The running one is deployed again after a failure or a lost image."""
    again = status.outdated or bool(status.failed_commit) or has_lost_image
    return head != status.failed_commit and (head != status.commit or again)


def good_revision(past: Iterable[StoredRevision]) -> int:
    """The newest revision that is not known to have failed; 0 = none."""
    return max((one.number for one in past if one.outcome in ("", CONVERGED) and not one.incomplete), default=0)


def failed(status: FollowStatus, commit: str, why: str, build_output: Iterable[str] = ()) -> FollowStatus:
    """The commit is not tried again."""
    changed = copy.deepcopy(status)
    changed.ClearField("run")
    changed.failed_commit, changed.failure, changed.error = commit, why[:_MAX_TEXT], ""
    changed.build_output[:] = build_output
    return changed


def concluded(status: FollowStatus, run: StackRun | None, revision: int, rollback_id: str, now: float) -> FollowStatus:
    """After the status' run, which made `revision`. `rollback_id` is empty if somebody else has the stack in hand."""
    own, changed = status.run, copy.deepcopy(status)
    changed.ClearField("run")
    if run is None:
        # A leader failed between the decision and the run: the commit is read again.
        changed.asked, changed.outdated = status.asked + 1, True
    elif own.goes_back:
        changed.drift_checked = ""
        if run.failure:
            changed.failure = f"{status.failure}; going back failed: {run.failure}".lstrip("; ")[:_MAX_TEXT]
        elif own.revision == status.revision:
            changed.revision = revision or status.revision
    elif run.failure:
        changed = failed(status, own.commit, run.failure)
        if own.revision and rollback_id:
            changed.run.CopyFrom(FollowStatus.Run(id=rollback_id, revision=own.revision, goes_back=True, kept=own.kept))
    else:
        changed = FollowStatus(looked_at=status.looked_at, asked=status.asked, answered=status.answered)
        changed.commit, changed.revision, changed.outdated = own.commit, revision, status.outdated
        changed.built.update(own.built)
        changed.kept.extend(own.kept)
    if run is not None and changed.failed_commit:
        changed.failed_at.CopyFrom(timestamp(now))
    elif status.HasField("failed_at"):
        changed.failed_at.CopyFrom(status.failed_at)
    return changed


def versions(services: Iterable[Service]) -> str:
    """Differs when any of the services has got another spec, has come or has gone."""
    return hashlib.sha256(repr(sorted((one.id, one.spec_version.index) for one in services)).encode()).hexdigest()[:16]


def drift_of(plan: Plan) -> list[str]:
    """What differs from a revision, by the plan that would restore it."""
    lines = []
    for step in plan.changes:
        if step.action != "change":
            word = {"create": "was removed", "remove": "was added"}.get(step.action, f"differs: {step.note}")
            lines.append(f"{step.kind} {step.name} {word}"[:_MAX_TEXT])
        elif keys := [one.key for one in step.changes if one.is_of_compose]:
            lines.append(f"{step.kind} {step.name} has another {', '.join(keys)}"[:_MAX_TEXT])
    return lines[:_MAX_DRIFT]


def keeps_digest(image: str, stored: ServiceSpec) -> bool:
    """Whether a service has a digest of the tag that the file names: no commit and no hand has changed the name."""
    name, _, digest = stored.task.container.image.partition("@")
    try:
        is_same = ImageReference.parse(name).tagged() == ImageReference.parse(image).tagged()
    except ValueError:
        return False
    return is_same and bool(digest) and stored.annotations.labels.get(IMAGE) == image
