"""What follows a backup: the check of its repository, and the retention."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any

from flota.integrations.restic import retention
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.outcome import Outcome
from flota.integrations.restic.repository import APPEND_ONLY, LONG_TIMEOUT, STALL_TIMEOUT, Repository
from flota.integrations.restic.snapshots import from_listed
from flota.v1.backups_pb2 import BackUpResponse, BackupSnapshot
from flota.v1.specs_pb2 import BackupPlan

CHECK_FAILED = "the check of its repository failed"


async def tend(
    repository: Repository,
    plan: BackupPlan,
    made: BackUpResponse,
    scheduled_by: str,
    check: bool,
    full_check: bool = False,
    protected: Collection[str] = (),
    has_diverged: Callable[[BackupSnapshot], bool] = lambda backup: False,
    is_of_former: Callable[[BackupSnapshot, BackupSnapshot], bool] = lambda backup, new: False,
    precedes_loss: Callable[[BackupSnapshot], bool] = lambda backup: False,
) -> None:
    """After a backup: if `check`, verify a tenth of the data, or all with `full_check`. Then apply the retention.

    Records the outcome in `made`. Retention applies only to backups of the same swarm and service, and of
    the new backup's origin or `former_origins`. It keeps the backups whose ids are `protected`, those
    from before a possible loss of data, and those that have diverged from the volume or swarm. `is_of_former` finds
    those of a swarm that has been replaced.
    """
    counts = {period: count for period in retention.PERIODS if (count := getattr(plan, f"keep_{period}"))}
    expires = bool(counts and scheduled_by)
    if scheduled_by and repository.access.volume and not counts:
        made.expiry_refused = False
    # Listing a repository that keeps every scheduled backup may take minutes, so leave that to the weekly check.
    if scheduled_by and not (check or expires):
        return
    made.check_postponed = check
    with noted(made, "the earlier ones could not be listed"):
        # The cache may still have a snapshot that the target has lost.
        listed, unreadable = await Repository(repository.access).listed()
        made.listed.SetInParent()
        made.listed.unreadable.extend(unreadable)
        if unreadable or (check and not await check_data(repository, made, full_check)) or not expires:
            return
        with noted(made, "the removal of old ones failed"):
            kept = {*protected, *(backup.id for backup in map(from_listed, listed) if precedes_loss(backup))}
            expired = _expired(repository, made, listed, scheduled_by, counts, kept, has_diverged, is_of_former)
            await expire(repository, expired, made)


async def check_data(repository: Repository, made: BackUpResponse, is_full: bool) -> bool:
    """Verify a tenth of the data, or all of it. Records the outcome in `made`, and returns whether it is intact."""
    made.check_postponed = True
    with noted(made, "its repository could not be checked"):
        # Nobody prunes an append-only bucket, and it might not delete the lock.
        lock = ["--no-lock"] if await repository.target.is_append_only(f"{repository.path}/locks") else []
        damage = await _damage(repository, *lock, "check", "--read-data" if is_full else "--read-data-subset=10%")
        made.check_postponed = False
        if not damage:
            made.fully_checked = is_full
            return True
        made.check_failed = True
        add_error(made, damage)
    return False


async def find_damage(repository: Repository) -> str:
    """Verify all data and return the damage, or "" if none is found. The caller must prevent concurrent jobs."""
    with suppress(ResticError):
        # Check the structure first: that detects a missing file immediately, whereas reading the data retries for
        # almost a minute.
        return await _damage(repository, "--no-lock", "check") or await _damage(
            repository, "--no-lock", "check", "--read-data"
        )
    return ""


async def _damage(repository: Repository, *command: str) -> str:
    try:
        await repository.run([*command, "--quiet"], LONG_TIMEOUT)
    except ResticError as error:
        # A share that was unmounted during the check seems to have lost its files.
        if error.outcome is not Outcome.DAMAGED or not await repository.id():
            raise
        return f"{CHECK_FAILED}: {error}"
    return ""


def _expired(
    repository: Repository,
    made: BackUpResponse,
    listed: Sequence[Any],
    scheduled_by: str,
    counts: Mapping[str, int],
    protected: Collection[str],
    has_diverged: Callable[[BackupSnapshot], bool],
    is_of_former: Callable[[BackupSnapshot, BackupSnapshot], bool],
) -> list[str]:
    """Return the ids of the `listed` snapshots that have expired, now that the backup `made` is written."""
    new = made.snapshot
    groups = [(f"plan={scheduled_by}", f"origin={origin}") for origin in (new.origin, *new.former_origins)]
    own = (one for one in listed if one.get("hostname") == new.cluster_id)
    listed = [one for one in own if any(set(one.get("tags") or ()).issuperset(tags) for tags in groups)]
    times = {one["id"]: datetime.fromisoformat(one["time"]) for one in listed}
    if diverged := [backup.id for backup in map(from_listed, listed) if has_diverged(backup)]:
        lacking = "writes that the volume may lack" if repository.access.volume else "a state that the managers lack"
        _add_warning(made, f"retention keeps backups with {lacking}: {len(diverged)}, up to {diverged[-1][:8]}")
    former = {backup.id for backup in map(from_listed, listed) if is_of_former(backup, new)}
    return sorted(retention.expired(times, new.id, counts, diverged, former) - {*protected})


async def expire(repository: Repository, ids: Sequence[str], made: BackUpResponse) -> None:
    """Remove snapshots after the backup `made`. If the target refuses, record that in `made`, as it is no error."""
    if not ids:
        return
    try:
        await repository.check_deletable("snapshots")
        await repository.run(["forget", "--quiet", "--", *ids], STALL_TIMEOUT)
        await repository.prune()
        # Set the field, but keep a refusal in another repository of this backup.
        made.expiry_refused |= False
    except ResticError as error:
        if error.outcome is not Outcome.REFUSED or not _is_about_deleting(error):
            raise
        made.expiry_refused = True


def add_error(made: BackUpResponse, text: str) -> None:
    """Record that a step after the backup has failed."""
    made.error = "; ".join(filter(None, [f"the backup is written, but {text}", made.error]))


def _add_warning(made: BackUpResponse, text: str) -> None:
    made.warning = "; ".join(filter(None, [made.warning, text]))


@contextmanager
def noted(made: BackUpResponse, failure: str) -> Iterator[None]:
    """Record a ResticError of a step after the backup. A lock only postpones the step: swarms may share a target."""
    try:
        yield
    except ResticError as error:
        if error.outcome is Outcome.LOCKED:
            _add_warning(made, f"{failure}, and the next backup tries again: {error}")
        else:
            add_error(made, f"{failure}: {error}")


def _is_about_deleting(error: ResticError) -> bool:
    return str(error) == APPEND_ONLY or error.report.failed_to_delete
