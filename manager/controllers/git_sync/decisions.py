"""Decides the next step for a followed stack, and computes its status from each step's result. Pure."""

import copy
import hashlib
from collections.abc import Collection, Iterable
from enum import Enum, auto

from flota.base.backoff import doubled
from flota.manager.clocks.clock import timestamp
from flota.specs.images.image_references import ImageReference
from flota.specs.messages.diagnostics import Wording, quoting, read_field, write_field
from flota.specs.services.hooks import has_release_task
from flota.specs.stacks.stack_releases import is_active, yields_to_commit
from flota.stacks.plan import DeployPlan
from flota.stacks.translation.names import IMAGE
from flota.v1.following_pb2 import FollowSpec, FollowStatus
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import Release, StackRun

EVERY = 60.0
# Upper limit, in seconds, of the backoff after failed polls. A longer configured interval takes precedence.
_MAX_BACKOFF = 600.0
_ENDED_AT_ONCE = 3
_MAX_DRIFT, _MAX_TEXT = 20, 1000


class Step(Enum):
    """The next action for a followed stack."""

    WAIT = auto()
    POLL = auto()
    # A rollback of drift was decided, but its run does not exist yet.
    ROLL_BACK = auto()
    # The release has entered or left the held or rolling-back state.
    REPORT = auto()
    # The run has finished, or was never accepted.
    CONCLUDE = auto()


def decide(status: FollowStatus, run: StackRun | None, is_due: bool) -> Step:
    """Return the next step. `run` is the stack run that `status` refers to, if it exists."""
    if status.run.id:
        if run is None:
            return Step.ROLL_BACK if status.run.goes_back else Step.CONCLUDE
        if run.finished:
            return Step.CONCLUDE
        if reported(status, run) != status:
            return Step.REPORT
    return Step.POLL if polls(status, run) and (is_due or status.asked != status.answered) else Step.WAIT


def polls(status: FollowStatus, run: StackRun | None) -> bool:
    """Whether a newer commit could be deployed now."""
    return not status.suspended and (run is None or (is_active(run.release) and yields_to_commit(run.release)))


def reported(status: FollowStatus, run: StackRun) -> FollowStatus:
    """Return a copy of the status, updated with the state of the unfinished release."""
    changed = copy.deepcopy(status)
    is_shown = run.release.state in (Release.STATE_HELD, Release.STATE_ROLLING_BACK)
    changed.run.state = run.release.state if is_shown else Release.STATE_UNSPECIFIED
    write_field(changed.run, "reason", _shortened(read_field(run.release, "reason")) if is_shown else "")
    changed.run.refuses_promotion = run.release.refuses_promotion
    changed.run.has_failed_job = run.release.has_failed_job
    return changed


def _shortened(text: Wording) -> Wording:
    return quoting(str(text)[:_MAX_TEXT], text)


def pause(spec: FollowSpec, errors: int) -> float:
    """Seconds until the next poll, given the number of consecutive failed polls."""
    every = spec.every.ToNanoseconds() / 1e9 or EVERY
    return max(every, doubled(every, _MAX_BACKOFF, errors))


def build_grace(ended_builds: int) -> float:
    """Return the seconds during which a newer commit does not cancel a build.

    `ended_builds` counts consecutive cancelled builds. Without this grace period, a branch whose commits arrive faster
    than they are built would never be deployed.
    """
    return 0.0 if ended_builds < _ENDED_AT_ONCE else doubled(60.0, 3600.0, ended_builds - _ENDED_AT_ONCE)


def is_to_deploy(status: FollowStatus, head: str, *, has_lost_image: bool = False) -> bool:
    """Whether to deploy the commit `head`. The running commit is redeployed after a failure or if an image is lost."""
    again = status.outdated or status.applies_all or bool(status.failed_commit) or has_lost_image
    if status.run.commit:
        return head != status.failed_commit and (head != status.run.commit or status.outdated)
    return head != status.failed_commit and (head != status.commit or again)


def may_rebuild(status: FollowStatus, head: str) -> bool:
    """Whether a lost image may be rebuilt from the running commit, because the branch's newest commit has failed.

    False while services still have settings from failed commits: redeploying the running commit could downgrade a
    database.
    """
    is_whole = bool(status.commit and status.drift_checked) and not status.mixed
    return head == status.failed_commit and is_whole and not (status.run.id or status.outdated or status.applies_all)


def failed(status: FollowStatus, commit: str, why: Wording, build_output: Iterable[str] = ()) -> FollowStatus:
    """Return the status after a commit has failed. The commit is not retried."""
    changed = copy.deepcopy(status)
    changed.ClearField("run")
    changed.failed_commit, changed.error = commit, ""
    write_field(changed, "failure", _shortened(why))
    changed.build_output[:] = build_output
    # The failure that named these services is gone, so the state must list them itself.
    changed.ClearField("not_rolled_back")
    return changed


def refused(status: FollowStatus, commit: str, why: Wording, build_output: Iterable[str] = ()) -> FollowStatus:
    """The status after a commit has failed before any service was changed. An earlier commit's run continues."""
    changed = failed(status, commit, why, build_output)
    changed.content, changed.applies_all = "", False
    if status.run.id:
        changed.run.CopyFrom(status.run)
    return changed


def completed(status: FollowStatus, revision: int) -> FollowStatus:
    """The status after the run of a commit has succeeded and recorded `revision`."""
    changed = copy.deepcopy(status)
    for field in ("run", "built", "unfinished", "mixed", "drift"):
        changed.ClearField(field)
    changed.commit, changed.revision = status.run.commit, revision
    changed.error = changed.drift_checked = ""
    if not status.run.rebuilds:
        changed.failed_commit = ""
        write_field(changed, "failure", "")
        changed.ClearField("build_output")
    changed.built.update(status.run.built)
    changed.kept[:] = status.run.kept
    return changed


def concluded(status: FollowStatus, run: StackRun | None, revision: int, now: float) -> FollowStatus:
    """Return the status after its run has finished. `revision` is the revision that the run recorded."""
    own, changed = status.run, copy.deepcopy(status)
    changed.ClearField("run")
    if own.rebuilds and (run is None or run.failure):
        changed.drift_checked = ""
        if run is not None:
            _add_failure(changed, f"{status.failure}; deploying a rebuilt image failed: {run.failure}", run)
    elif run is None:
        # The leader failed between deciding on the deploy and submitting the run, so read the commit again.
        changed.asked, changed.content = status.asked + 1, ""
        changed.outdated = True
    elif own.goes_back:
        changed.drift_checked = ""
        if run.failure:
            _add_failure(changed, f"{status.failure}; going back failed: {run.failure}".lstrip("; "), run)
    elif run.failure:
        changed = failed(status, own.commit, read_field(run, "failure"))
        changed.mixed[:], changed.drift_checked = [], ""
        changed.not_rolled_back[:] = [member.name for member in run.release.members if member.left]
    else:
        changed = completed(status, revision)
        changed.left_rolled_back[:] = _left_rolled_back(status, run)
    if run is not None and changed.failed_commit:
        changed.failed_at.CopyFrom(timestamp(now))
    elif status.HasField("failed_at"):
        changed.failed_at.CopyFrom(status.failed_at)
    return changed


def _add_failure(status: FollowStatus, text: str, run: StackRun) -> None:
    """Replace the status's failure with a text that quotes it and the run's."""
    write_field(status, "failure", quoting(text[:_MAX_TEXT], read_field(status, "failure"), read_field(run, "failure")))


def _left_rolled_back(status: FollowStatus, run: StackRun) -> list[str]:
    """Return the services that a completed run has left old. Reading the running commit again makes no new mix."""
    has_changes = any(service.created or service.changed for service in run.deployed)
    if has_changes or status.run.commit != status.commit:
        return list(run.left_rolled_back)
    return [name for name in run.left_rolled_back if name in status.left_rolled_back]


def versions(services: Iterable[Service]) -> str:
    """A digest that changes when a service is created, changed, removed, paused or resumed."""
    states = sorted((one.id, one.spec_version.index, one.update_status.paused_by_user) for one in services)
    return hashlib.sha256(repr(states).encode()).hexdigest()[:16]


def drift_of(plan: DeployPlan, paused: Collection[str] = ()) -> list[str]:
    """Describe the drift from a revision, given the plan that would restore it and the services with paused updates."""
    lines = []
    for step in plan.changes:
        if step.action != "change":
            word = {"create": "was removed", "remove": "was added"}.get(step.action, f"differs: {step.note}")
            lines.append(f"{step.kind} {step.name} {word}"[:_MAX_TEXT])
        elif keys := [one.key for one in step.changes if one.is_of_compose]:
            note = " (its update is paused)" if step.name in paused else ""
            lines.append(f"{step.kind} {step.name} has another {', '.join(keys)}{note}"[:_MAX_TEXT])
    return lines[:_MAX_DRIFT]


def released_spec(image: str, services: Iterable[Service]) -> ServiceSpec | None:
    """Return a spec that pins `image` to a digest and has passed its release command or canary, or None."""
    for service in sorted(services, key=lambda one: (not has_release_task(one.spec), one.spec.annotations.name)):
        spec = service.previous_spec if service.gate.stage else service.spec
        if (has_release_task(spec) or spec.canary.steps) and keeps_digest(image, spec):
            return spec
    return None


def keeps_digest(image: str, stored: ServiceSpec) -> bool:
    """Whether the service is pinned to a digest of `image`, and neither a commit nor a user has changed
    the image name.
    """
    name, _, digest = stored.task.container.image.partition("@")
    try:
        is_same = ImageReference.parse(name).tagged() == ImageReference.parse(image).tagged()
    except ValueError:
        return False
    return is_same and bool(digest) and stored.annotations.labels.get(IMAGE) == image
