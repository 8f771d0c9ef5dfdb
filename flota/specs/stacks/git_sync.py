"""Describes the state of a stack that follows a git repository, for lists, events, metrics and notifications. Pure."""

from flota.specs.stacks.stack_releases import state_name
from flota.v1.following_pb2 import FollowSpec, FollowStatus

Preparation = FollowStatus.Preparation
_STAGES = {
    Preparation.STAGE_WAITING_TO_FETCH: ("waiting", "waits for its turn to be fetched"),
    Preparation.STAGE_FETCHING: ("pending", "is being fetched"),
    Preparation.STAGE_WAITING_TO_BUILD: ("waiting", "waits for its turn to be built"),
    Preparation.STAGE_WAITING_FOR_NODE: ("waiting", "waits for a node with unreserved memory for its build"),
    Preparation.STAGE_BUILDING: ("pending", "is being built on {node}"),
}
# In a plan, the digest of an image that the deploy would build.
NOT_BUILT = "sha256:" + "0" * 64


def state_of(status: FollowStatus) -> tuple[str, str]:
    """Return the state as a short word, and a note on any error or pending work."""
    state, note = stored_state_of(status)
    if status.preparation.stage not in _STAGES:
        return state, note
    preparing, activity = preparation_of(status.preparation)
    # Keep the stored state during preparation: an error is shown until an attempt succeeds.
    if status.run.id or status.suspended or status.error:
        return state, "; ".join(filter(None, [note, activity]))
    return preparing, "; ".join(filter(None, [activity, note]))


def preparation_of(preparation: Preparation) -> tuple[str, str]:
    """Return the state and note for the commit being fetched or built; both are empty if there is no such commit."""
    state, activity = _STAGES.get(preparation.stage, ("", ""))
    return state, activity and f"commit {short(preparation.commit)} {activity.format(node=preparation.node)}"


def stored_state_of(status: FollowStatus) -> tuple[str, str]:
    """Like `state_of`, but ignores the commit being prepared. This is the outcome of the last completed poll."""
    failure = f"commit {short(status.failed_commit)} failed: {status.failure}" if status.failed_commit else ""
    # `status.failure` names only the services that the last failed commit did not roll back. Also list those left over
    # from earlier failed commits.
    mixed = [name for name in status.mixed if name not in status.not_rolled_back]
    if failure and mixed and not status.run.id:
        failure += f"; a mix of versions remains from failed commits: {', '.join(mixed)}"
    if status.run.state:
        commit = f"commit {short(status.run.commit)}: " if status.run.commit else ""
        return state_name(status.run.state), "; ".join(filter(None, [commit + status.run.reason, failure]))
    if status.run.id:
        return ("rolling back", failure) if status.run.goes_back else ("deploying", "")
    if status.suspended:
        return "suspended", failure
    if status.error:
        return "error", status.error
    if failure:
        return "failed", failure
    rolled_back = f"a user has rolled back {', '.join(sorted(status.rolled_back))}" if status.rolled_back else ""
    if status.drift:
        return "drifted", "; ".join(filter(None, [*status.drift, rolled_back, status.failure]))
    if rolled_back:
        return "rolled back", rolled_back
    return "synced" if status.commit and not status.outdated else "pending", ""


def secrets_of(spec: FollowSpec) -> list[str]:
    """Return the names of the secrets that the spec refers to."""
    names = (spec.git_secret, spec.age_secret, spec.webhook_secret, spec.registry_secret, spec.variables_secret)
    return [name for name in names if name]


def short(commit: str) -> str:
    """Abbreviate a commit id for display."""
    return commit[:10]
