"""What follows a backup: the check of its repository, and the retention."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from flota.integrations.restic import retention
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.outcome import Outcome
from flota.integrations.restic.repository import APPEND_ONLY, LONG_TIMEOUT, STALL_TIMEOUT, Repository
from flota.integrations.restic.snapshots import from_listed
from flota.v1.backups_pb2 import BackUpResponse, BackupSnapshot, SaveVolumeRequest
from flota.v1.specs_pb2 import BackupPlan

CHECK_FAILED = "the check of its repository failed"


@dataclass(frozen=True)
class Spared:
    """The backups that retention keeps, whatever the plan's counts are."""

    # Their ids, such as that of the last backup that passed a restore test.
    protected: Collection[str] = ()
    # Whether a backup is from before a possible loss of data.
    precedes_loss: Callable[[BackupSnapshot], bool] = lambda backup: False
    # Whether a backup has a state that the volume or swarm lacks.
    has_diverged: Callable[[BackupSnapshot], bool] = lambda backup: False
    # Whether a backup is of a swarm that the new backup's has replaced. It stays only for a while (retention.py).
    is_of_former: Callable[[BackupSnapshot, BackupSnapshot], bool] = lambda backup, new: False


async def tend(repository: Repository, request: SaveVolumeRequest, made: BackUpResponse, spared: Spared) -> None:
    """After a backup: list the repository, check it if `request` asks for that, and apply the retention.

    Records the outcome in `made`. A step that fails or finds damage is the last, so that nothing is removed from a
    repository that is in doubt.
    """
    is_scheduled = bool(request.scheduled_by)
    expires = is_scheduled and bool(_counts(request.plan))
    if is_scheduled and not expires:
        if repository.access.volume:
            made.expiry_refused = False
        # Listing a repository that keeps every scheduled backup may take minutes, so leave that to the weekly check.
        if not request.check:
            return
    made.check_postponed = request.check
    listed = await _list_all(repository, made)
    if listed is None:
        return
    if request.check and not await check_data(repository, made, request.full_check):
        return
    if expires:
        with noted(made, "the removal of old ones failed"):
            await expire(repository, _expired(repository, request, made, listed, spared), made)


def _counts(plan: BackupPlan) -> dict[str, int]:
    """Return the plan's `keep-*` counts that are set, by period."""
    return {period: count for period in retention.PERIODS if (count := getattr(plan, f"keep_{period}"))}


async def _list_all(repository: Repository, made: BackUpResponse) -> Sequence[Any] | None:
    """Return restic's list of snapshots, or None if any cannot be read. Records the outcome in `made`."""
    with noted(made, "the earlier ones could not be listed"):
        # The cache may still have a snapshot that the target has lost.
        listed, unreadable = await Repository(repository.access).listed()
        made.listed.SetInParent()
        made.listed.unreadable.extend(unreadable)
        if not unreadable:
            return listed
    return None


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
    repository: Repository, request: SaveVolumeRequest, made: BackUpResponse, listed: Sequence[Any], spared: Spared
) -> list[str]:
    """Return the ids of the `listed` snapshots that have expired, now that the backup `made` is written."""
    new = made.snapshot
    kept = {*spared.protected, *(backup.id for backup in map(from_listed, listed) if spared.precedes_loss(backup))}
    series = [one for one in listed if _is_in_series(one, new, request.scheduled_by)]
    times = {one["id"]: datetime.fromisoformat(one["time"]) for one in series}
    backups = list(map(from_listed, series))
    if diverged := [backup.id for backup in backups if spared.has_diverged(backup)]:
        lacking = "writes that the volume may lack" if repository.access.volume else "a state that the managers lack"
        _add_warning(made, f"retention keeps backups with {lacking}: {len(diverged)}, up to {diverged[-1][:8]}")
    former = {backup.id for backup in backups if spared.is_of_former(backup, new)}
    return sorted(retention.expired(times, new.id, _counts(request.plan), diverged, former) - kept)


def _is_in_series(listed: Any, new: BackupSnapshot, scheduled_by: str) -> bool:
    """Whether retention applies to a snapshot: it is of the new backup's swarm, service, and origin or a former one."""
    tags = set(listed.get("tags") or ())
    is_of_origin = any(f"origin={origin}" in tags for origin in (new.origin, *new.former_origins))
    return listed.get("hostname") == new.cluster_id and f"plan={scheduled_by}" in tags and is_of_origin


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
