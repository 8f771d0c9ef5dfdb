"""The state machine of a stack's release, and display texts for its state. Pure.

The leader observes the release's services (manager/controllers/stacks/verdict.py), and stores the state that
`next_state` returns. docs/internals/orchestration.md has the same table.
"""

from collections.abc import Iterable
from enum import Enum

from flota.specs.findings import Finding
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, offer, quoting, read_field
from flota.v1.following_pb2 import FollowStatus
from flota.v1.stack_pb2 import Release

type State = Release.State.ValueType


class Event(Enum):
    """The events that change a release's state."""

    PROGRESS = "the services make progress"
    COMMAND = "a release command or job runs"
    CANARY = "a canary runs"
    NO_PROGRESS = "the services make no progress"
    HOLD = "a user has to decide"
    PROMOTE = "a user promotes it"
    ROLL_BACK = "it fails or is aborted, and rolls back"
    FAIL = "it fails, and does not roll back"
    CONVERGE = "the services are stable"
    DETACH = "a detached deploy has made all changes"
    NEW_COMMIT = "a newer commit arrives"
    NEW_DEPLOY = "a user deploys, rolls back or removes the stack"


_WHILE_ACTIVE = {
    Event.PROGRESS: Release.STATE_DEPLOYING,
    Event.COMMAND: Release.STATE_COMMAND,
    Event.CANARY: Release.STATE_CANARY,
    Event.NO_PROGRESS: Release.STATE_STUCK,
    Event.HOLD: Release.STATE_HELD,
    Event.ROLL_BACK: Release.STATE_ROLLING_BACK,
    Event.FAIL: Release.STATE_FAILED,
    Event.CONVERGE: Release.STATE_COMPLETED,
    Event.DETACH: Release.STATE_DETACHED,
    Event.NEW_DEPLOY: Release.STATE_SUPERSEDED,
}
_SUPERSEDE = {Event.NEW_COMMIT: Release.STATE_SUPERSEDED}
_PROMOTE = {Event.PROMOTE: Release.STATE_DEPLOYING}

# A state without an entry is final. An event that is not listed for a state is deferred or rejected.
TRANSITIONS: dict[State, dict[Event, State]] = {
    Release.STATE_DEPLOYING: _WHILE_ACTIVE,
    Release.STATE_COMMAND: _WHILE_ACTIVE,
    Release.STATE_CANARY: _WHILE_ACTIVE | _SUPERSEDE | _PROMOTE,
    Release.STATE_STUCK: _WHILE_ACTIVE | _SUPERSEDE,
    Release.STATE_HELD: _WHILE_ACTIVE | _SUPERSEDE | _PROMOTE,
    Release.STATE_ROLLING_BACK: {
        Event.CONVERGE: Release.STATE_ROLLED_BACK,
        Event.FAIL: Release.STATE_ROLLBACK_FAILED,
        Event.NEW_COMMIT: Release.STATE_SUPERSEDED,
        Event.NEW_DEPLOY: Release.STATE_SUPERSEDED,
    },
}


def next_state(state: State, event: Event) -> State | None:
    """The state after `event`; None if the event is not possible in `state`."""
    return TRANSITIONS.get(state, {}).get(event)


def is_active(release: Release) -> bool:
    """Whether the release has begun and has not ended."""
    return release.state in TRANSITIONS


def yields_to_commit(release: Release) -> bool:
    """Whether a newer commit can be deployed now, because the release has ended or may be superseded."""
    return not is_active(release) or next_state(release.state, Event.NEW_COMMIT) is not None


def has_way_back(release: Release, service_ids: Iterable[str]) -> bool:
    """Whether a rollback would change one of the stack's services. False for a stack's first release."""
    created = {member.id for member in release.members if not member.before}
    has_older_services = not created.issuperset(service_ids) or len(created) < len(release.members)
    return has_older_services and any(not member.restored and not member.left for member in release.members)


def no_way_back(stack: str) -> Finding:
    """Return the warning for the abort of a release that has no way back."""
    return Finding(
        f"stack {stack} has no earlier version to go back to: "
        "an abort only ends the release, and a failing service keeps failing",
        remedy="deploy a corrected file, or remove the stack: " + offer(f"flota stack rm {shell_words(stack)}"),
    )


def state_name(state: State) -> str:
    """A state as users see it, such as "rolling back"."""
    return Release.State.Name(state).removeprefix("STATE_").lower().replace("_", " ")


def way_back(stack: str, *, can_go_back: bool) -> Diagnostic:
    """Return the step that rolls an unfinished release back, or what is left to do without an earlier version."""
    if not can_go_back:
        return Diagnostic("there is no earlier version to go back to: correct the stack's file, or remove the stack")
    return "to go back: " + offer(f"flota stack abort {shell_words(stack)}")


def sync_remedy(stack: str) -> Diagnostic:
    """Return the end of a remedy that needs `stack sync`: what the command costs, and the command."""
    return "which overwrites rollbacks and other changes by hand: " + offer(f"flota stack sync {shell_words(stack)}")


def ways_out(stack: str, *, can_go_back: bool) -> list[Diagnostic]:
    """Return the way on and the way back from a release whose update is paused."""
    way_on = "to go on, which stops old tasks: " + offer(f"flota stack promote {shell_words(stack)}")
    return [way_on, way_back(stack, can_go_back=can_go_back)]


def ways_out_of_failed_job(stack: str, *, is_followed: bool, can_go_back: bool) -> list[Diagnostic]:
    """Return the ways out of a release that a failed job holds. A promotion would not run the job again."""
    if is_followed:
        return ["to run the job again, " + sync_remedy(stack), way_back(stack, can_go_back=can_go_back)]
    return [Diagnostic("to run the job again: deploy the stack again"), way_back(stack, can_go_back=can_go_back)]


def ways_out_of_hold(
    stack: str, held: Release | FollowStatus.Run, *, is_followed: bool, can_go_back: bool
) -> list[Diagnostic]:
    """Return the way on and the way back from a release that is held for any reason."""
    if held.has_failed_job:
        return ways_out_of_failed_job(stack, is_followed=is_followed, can_go_back=can_go_back)
    if held.refuses_promotion:
        return [Diagnostic("to go on: remove the cause"), way_back(stack, can_go_back=can_go_back)]
    return ways_out(stack, can_go_back=can_go_back)


def mix_of(release: Release) -> str:
    """Describe which services keep the version of a failed release, and why. Empty if none does."""
    left = [f"{member.name} ({member.left})" for member in release.members if member.left]
    return f"the stack runs a mix of versions; not rolled back: {', '.join(left)}" if left else ""


def shown(release: Release) -> tuple[str, str]:
    """The state and a note for lists; both are empty if the release needs no attention."""
    if not (is_active(release) or release.failed_detached or release.rollback_failure or mix_of(release)):
        return "", ""
    state = release.state
    is_named = state in (Release.STATE_HELD, Release.STATE_ROLLING_BACK) or not is_active(release)
    return state_name(state) if is_named else "deploying", summary(release)


def summary(release: Release) -> str:
    """Describe why a release is held or has failed, and the outcome of its rollback."""
    rollback = f"the rollback failed: {release.rollback_failure}" if release.rollback_failure else ""
    if release.state == Release.STATE_ROLLED_BACK and any(member.restored for member in release.members):
        rollback = "the release was rolled back"
    return "; ".join(filter(None, [release.reason, rollback, mix_of(release)]))


def with_steps(release: Release, text: str) -> Diagnostic:
    """Return the record of a text that may quote why the release or its rollback has failed."""
    return quoting(text, read_field(release, "reason"), read_field(release, "rollback_failure"))
