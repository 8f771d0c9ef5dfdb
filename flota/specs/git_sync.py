"""The state of a followed stack in words: for lists, events, metrics and notifications. Pure."""

from flota.v1.following_pb2 import FollowStatus


def state_of(status: FollowStatus) -> tuple[str, str]:
    """One word, and what is wrong if anything is."""
    failure = f"commit {short(status.failed_commit)} failed: {status.failure}" if status.failed_commit else ""
    if status.run.id:
        return ("rolling back", failure) if status.run.goes_back else ("deploying", "")
    if status.error:
        return "error", status.error
    if failure:
        return "failed", failure
    if status.drift:
        return "drifted", "; ".join(filter(None, [*status.drift, status.failure]))
    return "synced" if status.commit and not status.outdated else "pending", ""


def short(commit: str) -> str:
    """A commit as tables show it."""
    return commit[:10]
